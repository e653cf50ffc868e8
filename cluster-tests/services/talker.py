"""A TCP server that speaks first and then answers lines. With the argument `client`, a web app that talks to it."""

import http.server
import os
import select
import signal
import socket
import socketserver
import sys
import threading
import time
import urllib.parse

INSTANCE = os.urandom(4).hex()
LOCK = threading.Lock()


class Talk(socketserver.StreamRequestHandler):
    def say(self, text):
        self.wfile.write(f"{text}\n".encode())

    def expire(self, seconds):
        # Linux would not count a pause for this kind of wait.
        select.select([], [], [], seconds)
        self.request.shutdown(socket.SHUT_RDWR)

    def handle(self):
        self.say(f"hello {INSTANCE}")
        for line in self.rfile:
            verb, _, rest = line.decode().strip().partition(" ")
            if verb == "count":
                self.say(len(self.rfile.read()))
                return
            if verb == "sleep":
                print("sleeping")
                time.sleep(float(rest))
            elif verb == "drip":
                print("dripping", rest)
                for _ in range(int(rest)):
                    self.say("drop")
                    time.sleep(0.1)
            elif verb == "later":
                threading.Timer(float(rest), self.say, ["news"]).start()
            elif verb == "expire":
                threading.Thread(target=self.expire, args=[float(rest)]).start()
            elif verb == "lock":
                LOCK.acquire()
            elif verb == "unlock":
                LOCK.release()
            self.say(f"{verb} done by {INSTANCE}")
        print("a client has closed")


class Connection:
    def __init__(self):
        self.socket = socket.create_connection(("db.internal", 7000))
        self.file = self.socket.makefile("rw")
        self.greeting = self.hear()

    def hear(self):
        return self.file.readline().strip() or "closed"

    def ask(self, line):
        print(line, file=self.file, flush=True)
        return self.hear()


class App(http.server.BaseHTTPRequestHandler):
    pooled = None

    def do_GET(self):
        _, route, *rest = urllib.parse.unquote(self.path).split("/")
        try:
            answer = getattr(self, route)(*rest) if route else ""
        except OSError as error:
            answer = type(error).__name__
        self.send_response(200)
        self.end_headers()
        self.wfile.write(answer.encode())

    def ask(self, line):
        App.pooled = App.pooled or Connection()
        return App.pooled.ask(line)

    def hear(self):
        return App.pooled.hear()

    def peek(self):
        """As a pool looks at a connection before it lends that."""
        return "closed" if select.select([App.pooled.socket], [], [], 1)[0] else "sound"

    def once(self, line):
        return Connection().ask(line)

    def collect(self, drops):
        connection = Connection()
        line = connection.ask(f"drip {drops}")
        while line == "drop":
            line = connection.hear()
        return line

    def upload(self, size):
        connection = Connection()
        connection.socket.sendall(b"count\n" + bytes(int(size)))
        connection.socket.shutdown(socket.SHUT_WR)
        return f"{connection.hear()} {connection.hear()}"

    def listen(self, seconds):
        connection = Connection()
        connection.ask(f"later {seconds}")
        threading.Thread(target=lambda: print("heard", connection.hear())).start()
        return "listening"

    def job(self, seconds):
        connection = Connection()
        connection.ask("lock")
        threading.Timer(float(seconds), connection.ask, ["unlock"]).start()
        return "locked"


def finish(*_):
    """A client's last job may take a while."""
    if seconds := os.environ.get("LAST_JOB"):
        print("the last job:", App.pooled.ask(f"sleep {seconds}"), flush=True)
    os._exit(0)


signal.signal(signal.SIGTERM, finish)
if sys.argv[1:] == ["client"]:
    http.server.ThreadingHTTPServer(("", int(os.environ["PORT"])), App).serve_forever()
time.sleep(float(os.environ.get("DELAY", "0")))
socketserver.ThreadingTCPServer(("", int(os.environ["PORT"])), Talk).serve_forever()
