"""The server that always_on.py runs both in the mesh and by itself. Arguments: NAME MB START_SECONDS STARTS_FILE.

`/stream` is an event stream. Any other path answers with the time at which the server became ready, after it has
grown for good to `keep_mb`, grown for this call to `peak_mb`, and slept for `work_s`.
"""

import mmap
import os
import sys
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Lock
from urllib.parse import parse_qsl, urlsplit

HEARTBEAT_S = 1


class Server(ThreadingHTTPServer):
    request_queue_size = 1024


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    ready_at = 0.0
    kept: list[mmap.mmap] = []
    growing = Lock()

    def handle(self) -> None:
        with suppress(ConnectionError):
            super().handle()

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        if url.path == "/stream":
            self.stream()
        else:
            self.work(**{key: float(value) for key, value in parse_qsl(url.query)})

    def work(self, work_s: float = 0, keep_mb: float = 0, peak_mb: float = 0) -> None:
        with self.growing:
            self.kept.extend(grow_to(keep_mb))
            borrowed = grow_to(peak_mb)
        time.sleep(work_s)
        borrowed.clear()
        body = str(self.ready_at).encode()
        self.send_response_only(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def stream(self) -> None:
        self.send_response_only(200)
        self.send_header("Content-Type", "text/event-stream")
        self.send_header("Connection", "close")
        self.end_headers()
        while True:
            self.wfile.write(b":\n\n")
            time.sleep(HEARTBEAT_S)


def grow_to(total_mb: float) -> list[mmap.mmap]:
    """Takes memory page by page, until the process holds `total_mb` apart from files."""
    if not total_mb:
        return []
    held_kb = int(Path("/proc/self/status").read_text().split("RssAnon:")[1].split()[0])
    pieces = [mmap.mmap(-1, 1 << 20, mmap.MAP_PRIVATE) for _ in range(round(total_mb - held_kb / 1024))]
    for piece in pieces:
        piece[:: mmap.PAGESIZE] = b"x" * (len(piece) // mmap.PAGESIZE)
    return pieces


def main() -> None:
    name, held_mb, start_s, starts_file = sys.argv[1:]
    with open(starts_file, "a") as starts:
        starts.write(name + "\n")
    # On the host's network, a client's connection could take the port during the start.
    server = Server(("127.0.0.1", int(os.environ["PORT"])), Handler, bind_and_activate=False)
    server.server_bind()
    Handler.kept.extend(grow_to(float(held_mb)))
    time.sleep(float(start_s))
    Handler.ready_at = time.time()
    server.server_activate()
    server.serve_forever()


if __name__ == "__main__":
    main()
