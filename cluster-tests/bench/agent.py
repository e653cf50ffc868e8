"""Agents and warm functions for the benchmarks in this folder."""

import json
import os
import socket
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from http.client import HTTPConnection
from pathlib import Path

ACTIONS = "/api/v1/namespaces/_/actions/"
ACTION = ACTIONS + "noop"
WAIT = "?blocking=true&result=true"
BLOCKING = ACTION + WAIT
PATIENCE_S = 120


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])


@contextmanager
def serving(command: Sequence[str], port: int) -> Iterator[None]:
    """Runs a server, from the moment that it accepts connections."""
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as server:
        try:
            deadline = time.monotonic() + PATIENCE_S
            while not accepts(port):
                if server.poll() is not None or time.monotonic() > deadline:
                    raise SystemExit(f"error: `{' '.join(command)}` does not listen on port {port}")
                time.sleep(0.05)
            yield
        finally:
            server.terminate()
            try:
                server.wait(PATIENCE_S)
            finally:
                server.kill()


def accepts(port: int) -> bool:
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0


def call(api: HTTPConnection, method: str, path: str, body: object) -> str:
    """Sends head and body in one write, so that the server reads every call in the same way."""
    text = json.dumps(body)
    head = f"{method} {path} HTTP/1.1\r\nHost: 127.0.0.1:{api.port}\r\nContent-Length: {len(text)}\r\n\r\n"
    api.send((head + text).encode())
    response = api.response_class(api.sock)
    response.begin()
    answer = response.read().decode()
    if response.status != 200:
        raise SystemExit(f"error: {method} {path} was answered with {response.status}: {answer}")
    return answer


def builtin(name: str) -> dict[str, str]:
    return {"kind": "builtin:1", "main": name}


def warm_function(api: HTTPConnection, name: str, code: dict[str, str]) -> None:
    """Creates a function and starts its container."""
    call(api, "PUT", ACTIONS + name, {"exec": code, "limits": {"concurrency": 500}})
    call(api, "POST", ACTIONS + name + WAIT, {})


@contextmanager
def agent(program: Sequence[str], data: Path, memory_mib: int, options: Sequence[str]) -> Iterator[HTTPConnection]:
    port = free_port()
    node = ["--node-id", f"bench-{port}", "--data-dir", str(data), "--memory", f"{memory_mib}MiB"]
    inherited = [f"--unset={name}" for name in os.environ if name.startswith("EMBERMESH_")]
    # One thread, as the proxies have.
    environment = ["env", *inherited, "EMBERMESH_LOG=error", "EMBERMESH_NODE_THREADS=1"]
    # The agent does not see calls through a proxy, and would pause their containers.
    environment.append("EMBERMESH_PROTOCOL_CONCURRENT_GRACE=24h")
    with serving([*environment, *program, "agent", *node, "--api", f"127.0.0.1:{port}", *options], port):
        yield HTTPConnection("127.0.0.1", port, timeout=PATIENCE_S)


@contextmanager
def warm_agent(program: Sequence[str], data: Path, containers: int = 1, mesh_port: int = 0) -> Iterator[HTTPConnection]:
    with agent(program, data, 256 * containers, ["--mesh", f"127.0.0.1:{mesh_port or free_port()}"]) as api:
        warm_function(api, "noop", builtin("echo"))
        yield api


@contextmanager
def holder(program: Sequence[str], data: Path, owners_mesh_port: int) -> Iterator[HTTPConnection]:
    """An agent with too little memory for a container, so that all its calls go through leases."""
    addresses = ["--mesh", f"127.0.0.1:{free_port()}", "--join", f"127.0.0.1:{owners_mesh_port}"]
    with agent(program, data, 128, addresses) as api:
        call(api, "POST", BLOCKING, {})
        yield api
