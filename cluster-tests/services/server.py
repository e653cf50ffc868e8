"""An ordinary HTTP server for the tests of services.

/events?count=N&every=S  server-sent events, without an end if there is no count, or of another ?type
/upgrade                 answers 101, then sends back every byte
/echo                    sends the body back, piece by piece
/bytes?count=N           that many bytes
/broken                  a chunked body that breaks off
/trailer                 sends back the one trailer of an empty body
/moved                   a redirect with cookies and hop-by-hop headers
/held                    answers once /release has been requested
/take?mb=N               takes that much memory for good
/denied                  answers 401, and only then reads the body
/refused                 answers 413, and closes without reading the body
/break?how=HOW           from then on, answers only `503`, lets all requests `hang`, or will `drop` them
/job                     is busy from then on, until it is told its deadline
/count                   adds a byte to a file in the volume, or ?bytes=N, and answers its size
/repo/…                  takes pushes of git
/volume                  the path of the volume
any other path           JSON about the request and this process, after ?sleep=S or ?alone=S, with ?header=LINE
"""

import itertools
import json
import os
import socket
import subprocess
import tempfile
import time
import uuid
from collections import Counter
from collections.abc import Iterable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Lock, Thread
from urllib.parse import parse_qsl

PIECE = 65536
INSTANCE = uuid.uuid4().hex
seen: list[str] = []
hung_up: list[str] = []
taken: list[bytes] = []
broken: list[str] = []
sent: Counter[str] = Counter()
one_worker = Lock()


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def answer(self) -> None:
        seen.append(self.path)
        path, _, query = self.path.partition("?")
        try:
            if broken:
                self.fail(broken[0])
            else:
                self.route(path, dict(parse_qsl(query)))
        except (OSError, ValueError):
            hung_up.append(self.path)
            self.close_connection = True

    do_GET = do_POST = do_PUT = do_OPTIONS = answer

    def fail(self, how: str) -> None:
        if how == "503":
            self.head(503, "Content-Length: 0")
        else:
            time.sleep(600 if how == "hang" else 0)
            self.close_connection = True

    def route(self, path: str, query: dict[str, str]) -> None:
        if path == "/events":
            self.stream(query.get("type", "text/event-stream"), events(query))
        elif path == "/upgrade":
            self.head(101, "Connection: Upgrade", f"Upgrade: {self.headers['Upgrade']}")
            while piece := self.rfile.read1(PIECE):
                self.wfile.write(piece)
            raise ConnectionResetError
        elif path == "/echo":
            self.stream("application/octet-stream", self.body())
        elif path == "/bytes":
            sizes = range(int(query["count"]), 0, -PIECE)
            self.stream("application/octet-stream", (b"x" * min(left, PIECE) for left in sizes))
        elif path == "/broken":
            self.head(200, "Transfer-Encoding: chunked")
            self.wfile.write(b"4\r\nhalf\r\n")
            self.close_connection = True
        elif path == "/trailer":
            self.head(200, "Transfer-Encoding: chunked", f"Trailer: {self.headers['Trailer']}")
            self.wfile.write(b"".join(self.rfile.readline() for _ in range(3)))
        elif path == "/moved":
            hop = ["Connection: X-Hop", "X-Hop: 1", "Keep-Alive: timeout=5"]
            self.head(302, "Location: /there", "Set-Cookie: a=1", "Set-Cookie: b=2", "Content-Length: 0", *hop)
        elif path == "/take":
            taken.append(b"x" * (int(query["mb"]) << 20))
            self.describe()
        elif path == "/denied":
            self.head(401, "Content-Length: 0")
            sum(map(len, self.body()))
        elif path == "/refused":
            self.head(413, "Content-Length: 0", "Connection: close")
        elif path == "/break":
            broken.append(query["how"])
            self.describe()
        elif path == "/job":
            busy = socket.socket(socket.AF_UNIX)
            busy.connect(os.environ["EMBERMESH_BUSY"])
            busy.recv(1)
            Thread(target=job, args=[busy]).start()
            self.describe()
        elif path == "/count":
            with open(os.environ["EMBERMESH_VOLUME"] + "/count", "ab", buffering=0) as file:
                file.write(b"x" * int(query.get("bytes", 1)))
                os.fsync(file)
                self.stream("text/plain", [b"%d" % file.tell()])
        elif path == "/repo/info/refs":
            refs = b"001f# service=git-receive-pack\n0000" + receive_pack(b"", "--advertise-refs")
            self.stream("application/x-git-receive-pack-advertisement", [refs])
        elif path == "/repo/git-receive-pack":
            self.stream("application/x-git-receive-pack-result", filter(None, [receive_pack(b"".join(self.body()))]))
        elif path == "/volume":
            self.stream("text/plain", [os.environ["EMBERMESH_VOLUME"].encode()])
        elif path == "/held":
            while "/release" not in seen:
                time.sleep(0.02)
            self.describe()
        else:
            time.sleep(float(query.get("sleep", 0)))
            with one_worker:
                time.sleep(float(query.get("alone", 0)))
            self.describe(*query.get("header", "").splitlines())

    def describe(self, *headers: str) -> None:
        about = {
            "line": self.requestline,
            "headers": {name.lower(): value for name, value in self.headers.items()},
            "bytes": sum(map(len, self.body())),
            "instance": INSTANCE,
            "client": self.client_address[0],
            "greeting": os.environ.get("GREETING"),
            "sent": dict(sent),
            "seen": seen[-100:],
            "hung_up": hung_up[-100:],
        }
        text = json.dumps(about).encode()
        self.head(200, "Content-Type: application/json", f"Content-Length: {len(text)}", *headers)
        self.wfile.write(text)

    def body(self) -> Iterator[bytes]:
        if self.headers["Transfer-Encoding"]:
            while size := int(self.rfile.readline(), 16):
                yield self.rfile.read(size + 2)[:-2]
            self.rfile.readline()
        for left in range(int(self.headers["Content-Length"] or 0), 0, -PIECE):
            yield self.rfile.read(min(left, PIECE))

    def head(self, status: int, *headers: str) -> None:
        self.send_response(status)
        for header in headers:
            self.send_header(*header.split(": "))
        self.end_headers()

    def stream(self, kind: str, pieces: Iterable[bytes]) -> None:
        self.head(200, f"Content-Type: {kind}", "Transfer-Encoding: chunked")
        for piece in itertools.chain(pieces, [b""]):
            self.wfile.write(b"%x\r\n%s\r\n" % (len(piece), piece))
            sent[self.path] += len(piece)


def job(busy: socket.socket) -> None:
    with busy, busy.makefile() as lines:
        print(f"the job ends with {int(lines.readline())} s left")


def receive_pack(request: bytes, *options: str) -> bytes:
    """Each request meets an empty repository."""
    with tempfile.TemporaryDirectory() as repository:
        subprocess.check_call(["/usr/bin/git", "init", "-q", "--bare", repository])
        command = ["/usr/bin/git", "receive-pack", "--stateless-rpc", *options, repository]
        return subprocess.check_output(command, input=request)


def events(query: dict[str, str]) -> Iterator[bytes]:
    for number in range(int(query.get("count", 10**9))):
        yield b"data: %d\n\n" % number
        time.sleep(float(query.get("every", 0.05)))


class Server(ThreadingHTTPServer):
    request_queue_size = 256

    def server_bind(self) -> None:
        # The usual one also looks the host's name up.
        self.socket.bind(self.server_address)


Server(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
