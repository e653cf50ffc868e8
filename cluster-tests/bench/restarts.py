#!/usr/bin/env python3
"""Measures what a restart and a crash of an agent cost the visitors of its 100 services, who call at a peer.

Each service has one visitor with a session. Ten of them call five times a second, and the others only afterwards,
so that their services are paused.
"""

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from threading import Event

from agent import PATIENCE_S, free_port
from tables import print_table

SERVICES = 100
STEADY = 10
THINK_S = 0.2
SERVER = """import os, uuid
from http.server import BaseHTTPRequestHandler, HTTPServer
BORN = uuid.uuid4().hex.encode()
class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response_only(200)
        self.send_header("Set-Cookie", "login=1")
        self.end_headers()
        self.wfile.write(BORN)
HTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
"""


class Agent:
    def __init__(self, program: str, data: Path, memory: str, join: list[str]):
        self.api, self.ingress, self.mesh = free_port(), free_port(), free_port()
        self.command = [program, "agent", "--node-id", data.name, "--data-dir", str(data), "--memory", memory, *join]
        for option, port in (("--api", self.api), ("--ingress", self.ingress), ("--mesh", self.mesh)):
            self.command += [option, f"127.0.0.1:{port}"]
        self.start()

    def start(self) -> None:
        env = {"PATH": os.environ["PATH"], "EMBERMESH_LOG": "error", "EMBERMESH_PROTOCOL_CONCURRENT_GRACE": "2s"}
        self.process = subprocess.Popen(self.command, env=env)

    def restart(self) -> None:
        self.process.send_signal(signal.SIGUSR2)

    def crash(self) -> None:
        self.process.kill()
        self.process.wait()
        self.start()

    def stop(self) -> None:
        self.process.terminate()
        self.process.wait(PATIENCE_S)

    def ask(self, path: str) -> dict[str, object]:
        status, _, body = get(self.api, path, {})
        return dict(json.loads(body)) if status == 200 else {}

    def await_epoch_after(self, old: object) -> object:
        deadline = time.monotonic() + PATIENCE_S
        while (epoch := self.ask("/mesh/v1/status").get("epoch")) in (old, None):
            if time.monotonic() > deadline:
                raise SystemExit("error: the agent does not start")
            time.sleep(0.005)
        return epoch

    def time_return(self, end: Callable[[], None]) -> float:
        """Returns when `end` began, once the next agent answers."""
        epoch = self.await_epoch_after(None)
        began = time.monotonic()
        end()
        self.await_epoch_after(epoch)
        return began


class Visitor:
    def __init__(self, port: int, service: str):
        self.port = port
        self.headers = {"Host": f"{service}.guest.localhost"}
        self.failures = 0
        self.servers: set[bytes] = set()

    def call(self) -> None:
        status, cookies, body = get(self.port, "/", self.headers)
        self.headers |= {"Cookie": cookies} if "__sticky" in cookies else {}
        if status == 200:
            self.servers.add(body)
        else:
            self.failures += 1

    def call_until(self, is_over: Event) -> None:
        while not is_over.wait(THINK_S):
            self.call()


def get(port: int, path: str, headers: dict[str, str]) -> tuple[int, str, bytes]:
    """Returns the status or 0, the cookies, and the body."""
    with closing(HTTPConnection("127.0.0.1", port, timeout=PATIENCE_S)) as client:
        try:
            client.request("GET", path, headers=headers)
            response = client.getresponse()
            cookies = "; ".join(line.split(";")[0] for line in response.headers.get_all("Set-Cookie", []))
            return response.status, cookies, response.read()
        except (OSError, HTTPException):
            return 0, "", b""


def measure(owner: Agent, visitors: list[Visitor], end: Callable[[], None]) -> list[str]:
    for visitor in visitors:
        visitor.failures = 0
        visitor.servers.clear()
        visitor.call()
    is_over = Event()
    with ThreadPoolExecutor(2 * SERVICES) as threads, ExitStack() as stack:
        stack.callback(is_over.set)
        for visitor in visitors[:STEADY]:
            threads.submit(visitor.call_until, is_over)
        time.sleep(10)
        paused = json.dumps(owner.ask("/mesh/v1/containers")).count('"state": "paused"')
        began = owner.time_return(end)
        list(threads.map(Visitor.call, visitors))
        took_s = time.monotonic() - began
    lost = sum(len(visitor.servers) - 1 for visitor in visitors)
    return [str(paused), str(lost), str(sum(visitor.failures for visitor in visitors)), f"{took_s:.1f} s"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program", type=os.path.abspath, help="a release build of embermesh")
    program = parser.parse_args().program
    with tempfile.TemporaryDirectory() as top, ExitStack() as stack:
        owner = Agent(program, Path(top, "owner"), "4GiB", [])
        stack.callback(owner.stop)
        owner.await_epoch_after(None)
        # It has too little memory for a service.
        peer = Agent(program, Path(top, "peer"), "128MiB", ["--join", f"127.0.0.1:{owner.mesh}"])
        stack.callback(peer.stop)
        peer.await_epoch_after(None)
        ends = {"SIGUSR2": owner.restart, "kill -9": owner.crash}
        empty_s = {name: -owner.time_return(end) + time.monotonic() for name, end in ends.items()}

        Path(top, "app").mkdir()
        Path(top, "app/server.py").write_text(SERVER)
        names = [f"app{number}" for number in range(SERVICES)]
        for name in names:
            deploy = [program, "--api", f"127.0.0.1:{owner.api}", "deploy", f"{top}/app", "--name", name]
            subprocess.run([*deploy, "--run", f"exec {sys.executable} server.py"], check=True, capture_output=True)
        visitors = [Visitor(peer.ingress, name) for name in names]
        lines = [[name, *measure(owner, visitors, end), f"{empty_s[name]:.1f} s"] for name, end in ends.items()]
    print_table(["after", "paused", "lost sessions", "failed", "until all have answered", "an empty agent"], lines)


if __name__ == "__main__":
    main()
