#!/usr/bin/env python3
"""Measures a stack of three beside the same file under Compose: its start, a repeat, an update, and queries.

Needs root, Docker, `docker-compose` 2 or later, and images like Docker's own `postgres`, `redis` and `python`. The
node has 8 GiB, and otherwise its default settings. A figure is the median of its rounds, in which the arms take turns.
Each start is that of a new project with an empty database. Both arms have the images by then, and the command remembers
their upload. The first deployment, which uploads them, has a row of its own.
"""

import argparse
import subprocess
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from statistics import median

from agent import accepts, free_port, serving
from hosting import environment
from slow_starts import until
from tables import print_table

FILE = """
services:
  web:
    image: {python}
    command: python3 -m http.server 8000
    init: true
    environment: {{RELEASE: first}}
    ports: ["127.0.0.1:{port}:8000"]
    depends_on: {{db: {{condition: service_healthy}}, cache: {{condition: service_started}}}}
  db:
    image: {postgres}
    environment: {{POSTGRES_HOST_AUTH_METHOD: trust}}
    healthcheck: {{test: pg_isready -h db, interval: 1s, retries: 100}}
    volumes: [data:/var/lib/postgresql/data]
  cache:
    image: {redis}
volumes: {{data: {{}}}}
"""
SMALL_FILE = """
services:
  web: {{image: {redis}, command: redis-server --replicaof cache 6379, ports: [6379]}}
  cache: {{image: {redis}}}
"""
# From one member to another.
QUERIES = """
import socket, time
cache, began = socket.create_connection(("cache", 6379)), time.monotonic()
for _ in range(50_000):
    cache.send(b"PING\\r\\n")
    assert cache.recv(100) == b"+PONG\\r\\n"
print(50_000 / (time.monotonic() - began))
"""
COMMAND_TIMEOUT_S = 900
IMAGES = ["postgres", "redis", "python"]


def run(*command: str) -> str:
    done = subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=COMMAND_TIMEOUT_S)
    if done.returncode:
        raise SystemExit(f"error: `{' '.join(command)}` failed: {done.stderr}")
    return done.stdout


def seconds(work: Callable[[], object]) -> float:
    began = time.monotonic()
    work()
    return time.monotonic() - began


class Arm:
    """One project."""

    def __init__(self, file: Path, port: int, up: list[str], shell: list[str], down: list[str]) -> None:
        self.file = file
        self.host, self.port = f"{file.parent.name}.guest.localhost", port
        self.up, self.shell, self.down = up, shell, down

    def serves(self) -> bool:
        connection = HTTPConnection("127.0.0.1", self.port, timeout=COMMAND_TIMEOUT_S)
        try:
            connection.request("GET", "/", headers={"Host": self.host})
            return connection.getresponse().status == 200
        except (OSError, HTTPException):
            return False
        finally:
            connection.close()

    def start(self) -> None:
        run(*self.up)
        if not until(self.serves, 0.02):
            raise SystemExit(f"error: {self.host} does not serve")

    def measure(self) -> tuple[float, float, float, float]:
        """The start, a repeat and an update of `web` in seconds, and queries a second."""
        try:
            start, repeat = seconds(self.start), seconds(self.start)
            self.file.write_text(self.file.read_text().replace("RELEASE: first", "RELEASE: second"))
            return start, repeat, seconds(self.start), float(run(*self.shell, "python3", "-c", QUERIES))
        finally:
            run(*self.down)


def project(folder: Path, name: str, text: str) -> Path:
    (folder / name).mkdir()
    file = folder / name / "compose.yml"
    file.write_text(text)
    return file


def compare(folder: Path, mesh: list[str], ingress: int, images: dict[str, str], rounds: int) -> None:
    def ours(name: str) -> Arm:
        file = project(folder, name, FILE.format(port=free_port(), **images))
        up, down = [*mesh, "deploy", str(file)], [*mesh, "action", "delete", name]
        return Arm(file, ingress, up, [*mesh, "exec", f"{name}/web", "--"], down)

    def theirs(name: str) -> Arm:
        port = free_port()
        file = project(folder, name, FILE.format(port=port, **images))
        compose = ["docker-compose", "--file", str(file)]
        return Arm(file, port, [*compose, "up", "--detach"], [*compose, "exec", "web"], [*compose, "down", "--volumes"])

    # It stays, so that the node keeps the images.
    first = seconds(ours("first").start)
    figures = [(ours(f"ours{nth}").measure(), theirs(f"{folder.name}{nth}").measure()) for nth in range(rounds)]
    rows = [["the first start, with the upload, s", f"{first:.2f}", "", ""]]
    for at, title in enumerate(["a start, s", "a repeat, s", "an update, s", "queries a second"]):
        own, other = (median(arms[arm][at] for arms in figures) for arm in (0, 1))
        rows.append([title, f"{own:,.2f}", f"{other:,.2f}", f"{own / other:.2f}"])
    print_table(["", "mesh", "Compose", "ratio"], rows)


def crowd(folder: Path, mesh: list[str], images: dict[str, str], count: int) -> None:
    names = [f"small{nth}" for nth in range(count)]
    for name in names:
        took = seconds(partial(run, *mesh, "deploy", str(project(folder, name, SMALL_FILE.format(**images)))))
        print(f"{name} is deployed after {took:.1f} s", flush=True)
    answers = [run(*mesh, "exec", f"{name}/web", "--", "redis-cli", "-h", "cache", "ping") for name in names]
    print(f"in {sum('PONG' in answer for answer in answers)} of {count} stacks, one member reaches the other")


def await_end(api: int) -> None:
    deadline = time.monotonic() + COMMAND_TIMEOUT_S
    while accepts(api) and time.monotonic() < deadline:
        time.sleep(0.5)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program", help="a release build of embermesh")
    for image in IMAGES:
        parser.add_argument(f"--{image}", default=image, help=f"that image; default: {image}")
    parser.add_argument("--rounds", type=int, default=3, help="default: 3")
    parser.add_argument("--count", type=int, help="instead, run so many small stacks at once")
    args = parser.parse_args()
    images = {image: getattr(args, image) for image in IMAGES}
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="stacks", dir="/var/tmp")))
        api, ingress = free_port(), free_port()
        options = [f"--data-dir={folder / 'node'}", f"--api=127.0.0.1:{api}", f"--mesh=127.0.0.1:{free_port()}"]
        agent = ["env", "EMBERMESH_LOG=error", args.program, "agent", "--engine=docker", "--memory=8GiB", *options]
        stack.enter_context(serving([*agent, f"--ingress=127.0.0.1:{ingress}"], ingress))
        mesh = [args.program, f"--api=127.0.0.1:{api}"]
        # Removing many stacks takes longer than `serving` waits for an agent.
        stack.callback(await_end, api)
        stack.callback(run, *mesh, "leave", "--force")
        if args.count:
            crowd(folder, mesh, images, args.count)
        else:
            compare(folder, mesh, ingress, images, args.rounds)


if __name__ == "__main__":
    main()
