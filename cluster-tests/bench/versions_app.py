"""The apps of versions.py. The argument chooses one. Each process draws an id, by which a restart shows."""

import os
import socket
import sqlite3
import sys
import time
import uuid
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

BORN = uuid.uuid4().hex
DATABASE_PORT = 5432
SUMMARY = "select group_concat(distinct born) filter (where kind = 'job'), sum(kind = 'visit') from rows"


def database() -> None:
    """Stores each line as a row. Answers with its own id, the ids of all workers so far, and the rows of visits."""
    rows = sqlite3.connect(Path(os.environ["EMBERMESH_VOLUME"], "rows.db"), isolation_level=None)
    rows.execute("pragma journal_mode = wal")
    rows.execute("create table if not exists rows (kind, born)")
    with socket.create_server(("", DATABASE_PORT)) as listener:
        while True:
            with suppress(OSError), listener.accept()[0] as client, client.makefile(errors="replace") as lines:
                row = lines.readline().split()
                # The node's health checks send other lines.
                if row[:1] in (["job"], ["visit"]):
                    rows.execute("insert into rows values (?, ?)", row)
                    workers, visits = rows.execute(SUMMARY).fetchone()
                    client.sendall(f"{BORN} {workers} {visits}".encode())


def insert(kind: str) -> str:
    with socket.create_connection(("db.internal", DATABASE_PORT)) as client, client.makefile() as answer:
        client.sendall(f"{kind} {BORN}\n".encode())
        return answer.read()


def worker() -> None:
    while True:
        with suppress(OSError):
            insert("job")
        time.sleep(0.2)


class Web(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        answer = f"{BORN} {insert('visit')}" if self.path == "/visit" else BORN
        self.send_response_only(200)
        self.end_headers()
        self.wfile.write(answer.encode())


def web() -> None:
    ThreadingHTTPServer(("", int(os.environ["PORT"])), Web).serve_forever()


if __name__ == "__main__":
    {"db": database, "worker": worker, "web": web}[sys.argv[1]]()
