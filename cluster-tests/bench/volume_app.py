"""The app of volumes.py: an SQLite table with a random index. Each path answers with one number."""

import os
import sqlite3
import sys
import time
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

INSERT = """with recursive n(i) as (select 1 union all select i + 1 from n where i < ?)
            insert into notes select randomblob(16), randomblob(950) from n"""

database = sqlite3.connect(Path(os.environ["EMBERMESH_VOLUME"], "notes.db"), isolation_level=None)
database.execute(f"pragma journal_mode = {sys.argv[1]}")
database.execute("create table if not exists notes (key unique, text)")


class Notes(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        """/count, or /COMMITS/ROWS for the seconds that they take."""
        if self.path.count("/") == 2:
            commits, rows = map(int, self.path.split("/")[1:])
            began = time.monotonic()
            for _ in range(commits):
                database.execute(INSERT, [rows])
            answer = time.monotonic() - began
        else:
            # The inserts reach the large file, as they would a little later.
            database.execute("pragma wal_checkpoint(truncate)")
            (answer,) = database.execute("select coalesce(max(rowid), 0) from notes").fetchone()
        self.send_response_only(200)
        self.end_headers()
        self.wfile.write(str(answer).encode())


HTTPServer(("127.0.0.1", int(os.environ["PORT"])), Notes).serve_forever()
