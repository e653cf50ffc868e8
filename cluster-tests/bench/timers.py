#!/usr/bin/env python3
"""Counts the scrapes, saves and jobs that Prometheus, Redis and Celery miss without visitors, at default settings.

Needs root, prometheus, redis-server and uv. The app's web server queues a job from a thread, a worker runs it, and
Redis saves its result. With --paging, which needs a host with swap, busy neighbours need twice the node's memory.
"""

import argparse
import json
import shutil
import subprocess
import tempfile
import time
from contextlib import ExitStack
from datetime import datetime
from itertools import cycle, pairwise
from pathlib import Path

from agent import free_port, serving
from restarts import get
from tables import print_table

PERIOD_S = 10
PAGING_MB = 512
NEIGHBOURS = 8
NEIGHBOUR_MB = 2 * PAGING_MB // NEIGHBOURS

PROMETHEUS = f"""
global: {{scrape_interval: {PERIOD_S}s}}
scrape_configs: [{{job_name: itself, static_configs: [{{targets: ["localhost:8080"]}}]}}]
"""
APP = f"""
import http.server, itertools, json, os, threading, time, celery, redis

app = celery.Celery("jobs", broker="redis://queue.internal:6379")
results = redis.Redis("queue.internal")

@app.task(name="note")
def note():
    results.rpush("done", time.time())

def queue_jobs():
    began = time.monotonic()
    for nth in itertools.count():
        time.sleep(max(0, began + nth * {PERIOD_S} - time.monotonic()))
        note.delay()

class Results(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps([float(at) for at in results.lrange("done", 0, -1)]).encode())

if __name__ == "__main__":
    threading.Thread(target=queue_jobs, daemon=True).start()
    http.server.HTTPServer(("", int(os.environ["PORT"])), Results).serve_forever()
"""
NEIGHBOUR = f"""
import http.server, os
data = bytearray(os.urandom({NEIGHBOUR_MB} << 20))

class Sweep(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        sum(data[::4096])
        self.send_response(200)
        self.end_headers()

http.server.HTTPServer(("", int(os.environ["PORT"])), Sweep).serve_forever()
"""


def row(name: str, times: list[float], began: float, ended: float) -> list[str]:
    """A gap of two periods or more has missed one."""
    inside = sorted(at for at in times if began <= at <= ended)
    gaps = [later - earlier for earlier, later in pairwise([began, *inside, ended])]
    missed = sum(max(0, int(gap / PERIOD_S) - 1) for gap in gaps)
    return [name, str(len(inside)), str(missed), f"{max(gaps):.1f} s"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", help="a build of embermesh")
    parser.add_argument("--minutes", type=float, default=30, help="default: 30")
    parser.add_argument("--paging", action="store_true")
    args = parser.parse_args()
    api, ingress = free_port(), free_port()

    def command(*words: str) -> str:
        done = subprocess.run([args.program, f"--api=127.0.0.1:{api}", *words], capture_output=True, text=True)
        if done.returncode:
            raise SystemExit(f"error: `{' '.join(words)}` failed: {done.stderr}")
        return done.stdout

    def deploy(name: str, files: dict[str, str], *options: str) -> None:
        Path(folder, name).mkdir()
        for file, text in files.items():
            Path(folder, name, file).write_text(text)
        command("deploy", f"{folder}/{name}", *options)

    def visit(name: str, path: str = "/") -> bytes:
        status, _, body = get(ingress, path, {"Host": f"{name}.guest.localhost"})
        if status != 200:
            raise SystemExit(f"error: {name} has answered {status}")
        return body

    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(dir="/var/tmp"))
        ports = [f"--api=127.0.0.1:{api}", f"--ingress=127.0.0.1:{ingress}", f"--mesh=127.0.0.1:{free_port()}"]
        memory = [f"--memory={PAGING_MB}MiB"] if args.paging else []
        agent = [args.program, "agent", f"--node-id=timers-{api}", f"--data-dir={folder}/data", *ports, *memory]
        stack.enter_context(serving(["env", "-i", "PATH=/usr/bin:/bin", "EMBERMESH_LOG=error", *agent], api))
        prometheus = f"{shutil.which('prometheus')} --config.file=prometheus.yml --web.listen-address=:$PORT"
        prometheus += " --storage.tsdb.path=$EMBERMESH_VOLUME"
        deploy("metrics", {"prometheus.yml": PROMETHEUS}, "--volume", "--ready=/-/ready", f"--run={prometheus}")
        redis = f"redis-server --dir $EMBERMESH_VOLUME --save '{PERIOD_S // 2} 1'"
        deploy("queue", {"README": "Redis"}, "--volume", "--tcp", "--port=6379", f"--run={redis}")
        app = {"jobs.py": APP, "requirements.txt": "celery[redis]"}
        deploy("worker", app, "--install", "--worker", "--run=celery -A jobs worker --concurrency 1")
        deploy("web", app, "--install", "--run=python3 jobs.py")
        neighbours = [f"neighbour{nth}" for nth in range(NEIGHBOURS if args.paging else 0)]
        for name in neighbours:
            deploy(name, {"server.py": NEIGHBOUR}, "--memory=384", "--run=python3 server.py")

        began, visits = time.time(), cycle(neighbours)
        while time.time() < began + 60 * args.minutes:
            time.sleep(PERIOD_S / 2)
            if neighbours:
                visit(next(visits))
        ended = time.time()

        swap_mb = json.loads(command("status", "--output=json"))["sleep"]["swap_mb"]
        query = f"/api/v1/query?query=up%5B{int(args.minutes) + 2}m%5D"
        [series] = json.loads(visit("metrics", query))["data"]["result"]
        saves = [line for line in command("action", "logs", "queue").splitlines() if "DB saved on disk" in line]
        # Redis writes `PID:C 09 Jan 2027 03:40:00.123 * DB saved on disk`.
        stamps = [line.split(":C ")[1].split(" *")[0] for line in saves]
        rows = [
            ("scrapes", [float(at) for at, is_up in series["values"] if is_up == "1"]),
            ("saves", [datetime.strptime(stamp, "%d %b %Y %H:%M:%S.%f").timestamp() for stamp in stamps]),
            ("jobs", json.loads(visit("web"))),
        ]
        print(f"{args.minutes:g} minutes, with {swap_mb} MB in swap at the end")
        print_table(["", "done", "missed", "longest gap"], [row(*kind, began, ended) for kind in rows])


if __name__ == "__main__":
    main()
