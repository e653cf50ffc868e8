#!/usr/bin/env python3
"""Measures the calls and connections of a confined function, in network namespaces of its own.

Needs root, iproute2, and an idle machine.
"""

import argparse
import base64
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.client import HTTPConnection
from pathlib import Path
from statistics import median, quantiles
from typing import Any, NamedTuple

from agent import ACTIONS, WAIT, builtin, free_port, serving
from bundles import FAR, far_host, running, until
from tables import print_table

ROUNDS = 30
# Answers each number with so many bytes.
DATABASE = """
import socket
listener, zeros = socket.create_server(("", 5432)), memoryview(bytes(1 << 28))
while True:
    with listener.accept()[0] as client:
        while asked := client.recv(16):
            client.sendall(zeros[:int(asked)])
"""
CLIENT = f"""
import socket
def main(args):
    buffer = bytearray(1 << 18) if args else None
    for _ in range(args.get("connections", 0)):
        with socket.create_connection(("{FAR}", 5432)) as database:
            for _ in range(args["queries"]):
                database.send(b"%d" % (left := args["bytes"]))
                while left:
                    left -= database.recv_into(buffer)
    return {{}}
"""
PYTHON = {"kind": "python:3", "code": CLIENT}
SERVE = "exec python3 -m http.server $PORT"


class Secured(NamedTuple):
    program: str
    api: int
    ingress: int
    key: str

    def ask(self, method: str, name: str, body: object) -> float:
        headers = {"Authorization": "Basic " + base64.b64encode(self.key.encode()).decode()}
        return request_ms(self.api, method, ACTIONS + name, body=json.dumps(body).encode(), headers=headers)

    def first_call(self, code: dict[str, str]) -> float:
        self.ask("PUT", "new?overwrite=true", {"exec": code})
        # The old container goes, and the next stem cell starts.
        time.sleep(0.5)
        return self.ask("POST", "new" + WAIT, {})

    def warm_call(self, **parameters: int) -> float:
        return self.ask("POST", "client" + WAIT, parameters)

    def deploy(self, folder: Path, name: str, line: str) -> None:
        options = ["--name", name, "--run", line, "--public", "--api", f"127.0.0.1:{self.api}"]
        subprocess.run([self.program, "deploy", folder, *options], check=True, capture_output=True)


def request_ms(port: int, method: str, path: str, **more: Any) -> float:
    server = HTTPConnection("127.0.0.1", port)
    server.connect()
    began = time.perf_counter()
    server.request(method, path, **more)
    answer = server.getresponse()
    text = answer.read()
    if answer.status != 200:
        raise SystemExit(f"error: {method} {path} was answered with {answer.status}: {text!r}")
    return 1000 * (time.perf_counter() - began)


@contextmanager
def secured(program: str, data: Path) -> Iterator[Secured]:
    ports = {"--mesh": free_port(), "--api": free_port(), "--ingress": free_port()}
    options = [f"{name}=127.0.0.1:{port}" for name, port in ports.items()]
    options += ["--foreground", f"--data-dir={data}", f"--cluster={data.name}", "--memory=4GiB"]
    command = ["env", "EMBERMESH_LOG=error", program, "init", *options]
    with serving(command, ports["--api"]):
        key = data / "trust/host.key"
        until("the node has a key", key.exists)
        node = Secured(program, ports["--api"], ports["--ingress"], key.read_text().strip())
        node.ask("PUT", "client", {"exec": PYTHON})
        yield node


def measure_calls(agent: Secured) -> None:
    measures: dict[str, Callable[[Secured], float]] = {
        "a warm call": lambda node: median(node.warm_call() for _ in range(50)),
        "a first call, from a stem cell": lambda node: node.first_call(PYTHON),
        "a first call of a built-in action, which has no cell": lambda node: node.first_call(builtin("echo")),
        "1,000 queries on one connection": lambda node: node.warm_call(connections=1, queries=1000, bytes=100),
        "100 connections with one query each": lambda node: node.warm_call(connections=100, queries=1, bytes=100),
        "a download of 256 MiB": lambda node: node.warm_call(connections=1, queries=1, bytes=1 << 28),
    }
    rows = [[name, f"{median(measure(agent) for _ in range(ROUNDS)):.2f}"] for name, measure in measures.items()]
    print_table(["a confined function", "median in ms"], rows)


def beside_output(node: Secured, folder: Path) -> None:
    folder.mkdir()
    (folder / "index.html").write_text("Hello")
    node.deploy(folder, "/quiet/site", SERVE)
    times: dict[str, list[float]] = {"/dev/null": [], "/dev/stderr": []}
    for target in 3 * list(times):
        node.deploy(folder, "/loud/loop", f"seq 1 inf > {target} & {SERVE}")
        for _ in range(500):
            times[target].append(request_ms(node.ingress, "GET", "/", headers={"Host": "site.quiet.localhost"}))
            time.sleep(0.01)
    rows = [[target, f"{quantiles(each, n=100)[-1]:.2f}"] for target, each in times.items()]
    print_table(["beside a service that counts into", "a visitor's p99 in ms"], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=os.path.abspath, help="a release build of embermesh")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if not given.inside:
        clean = {name: value for name, value in os.environ.items() if not name.startswith("EMBERMESH_")}
        os.execvpe("unshare", ["unshare", "--net", sys.executable, *sys.argv, "--inside"], clean)
    with far_host("100gbit") as far, running([*far.enter, sys.executable, "-c", DATABASE]):
        subprocess.check_call(f"ip route add default via {FAR}".split())
        with tempfile.TemporaryDirectory() as folder, secured(given.program, Path(folder, "guards")) as node:
            measure_calls(node)
            beside_output(node, Path(folder, "site"))


if __name__ == "__main__":
    main()
