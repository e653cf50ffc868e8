"""The members of the tests' stack. The first argument names one."""

import http.server
import os
import signal
import socket
import sys
import threading
import time
from pathlib import Path
from urllib.request import urlopen

NOTES = Path("/data/notes")
BORN = time.time_ns()
DUMP = Path("/dump/count")
counted = int(DUMP.read_text()) if DUMP.exists() else 0
WAS_CHECKED = Path("/data/checked").exists()


def answer(path: str, port: int) -> str:
    global counted
    if path.startswith("/at/"):
        with urlopen(f"http://{path.removeprefix('/at/')}") as other:
            return str(other.read().decode())
    if path == "/count":
        counted += 1
        return str(counted)
    if path == "/crash":
        os._exit(3)
    if path == "/born":
        return str(BORN)
    if path == "/waited":
        return str(WAS_CHECKED)
    if port == 9000:
        return "the second port"
    if port == 80:
        with urlopen(f"http://records:7000{path.removeprefix('/store')}") as store:
            return f"{Path('/etc/greeting').read_text()} {os.environ['PIN']} {store.read().decode()}"
    if path == "/add":
        NOTES.write_text(NOTES.read_text() + "x")
    return f"notes={len(NOTES.read_text())}"


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        text = answer(self.path, self.connection.getsockname()[1])
        self.send_response(200)
        self.end_headers()
        self.wfile.write(text.encode())


def serve(port: int) -> None:
    http.server.ThreadingHTTPServer(("", port), Handler).serve_forever()


def dump(*_: object) -> None:
    DUMP.write_text(str(counted))
    os._exit(0)


socket.getfqdn = str
member = sys.argv[1]
print(member, "begins", flush=True)
if member == "setup":
    NOTES.touch()
elif member == "store":
    serve(7000)
elif member == "postgres":
    Path("/proc/self/comm").write_text(member)
    os.chdir("/data")
    for folder in ["base", "pg_tblspc"]:
        Path(folder).mkdir(exist_ok=True)
    NOTES.touch()
    serve(7000)
elif member == "redis":
    signal.signal(signal.SIGTERM, dump)
    serve(7000)
elif member == "migration":
    urlopen("http://records:7000/add").close()
    sys.exit("it fails half-way")
elif member == "web":
    threading.Thread(target=serve, args=[9000], daemon=True).start()
    serve(80)
else:
    NOTES.write_text("spoiled")
    sys.exit(f"no such member, says {os.environ['PIN']}")
