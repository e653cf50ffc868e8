"""A guest book in SQLite. POST signs it, and GET reads it."""

import os
import sqlite3
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

DATABASE = Path(os.environ["EMBERMESH_VOLUME"], "book.db")


def query(sql: str, *values: str) -> list[tuple[str]]:
    with closing(sqlite3.connect(DATABASE)) as database, database:
        return database.execute(sql, values).fetchall()


class GuestBook(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.send_header("Content-Type", "text/plain; charset=utf-8")
        self.end_headers()
        self.wfile.writelines(f"{text}\n".encode() for (text,) in query("select text from entries"))

    def do_POST(self) -> None:
        text = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        query("insert into entries values (?)", text.decode(errors="replace"))
        self.do_GET()


query("create table if not exists entries (text)")
ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), GuestBook).serve_forever()
