#!/usr/bin/env python3
"""Measures first and warm calls of Python and Node.js, on a machine that does nothing else.

Needs wrk, nginx, node, and for this Python uvicorn, uvloop and httptools.
"""

import argparse
import base64
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from http.client import HTTPConnection
from pathlib import Path
from statistics import median

from agent import ACTIONS, PATIENCE_S, WAIT, accepts, agent, call, free_port, serving, warm_function
from tables import Target, in_turns, middle, nginx, print_table, ratio

PYTHON = {"kind": "python:3", "code": "def main(args): return args"}
ASYNC = {"kind": "python:3", "code": "async def main(args): return args"}
NODEJS = {"kind": "nodejs:20", "code": "exports.main = (args) => args"}
UVICORN = """
import json, sys, uvicorn
async def app(scope, receive, send):
    body = json.dumps(json.loads((await receive())["body"])).encode()
    headers = [(b"content-type", b"application/json"), (b"content-length", b"%d" % len(body))]
    await send({"type": "http.response.start", "status": 200, "headers": headers})
    await send({"type": "http.response.body", "body": body})
uvicorn.run(app, port=int(sys.argv[1]), loop="uvloop", http="httptools", lifespan="off", log_level="error",
            access_log=False, timeout_keep_alive=600)
"""
NODE_SERVER = """
require('http').createServer({ keepAliveTimeout: 600000 }, (request, response) => {
  let body = '';
  request.on('data', (chunk) => { body += chunk; });
  request.on('end', () => response.setHeader('content-type', 'application/json').end(JSON.stringify(JSON.parse(body))));
}).listen(process.argv[1], '127.0.0.1');
"""
BURST = 50
BETWEEN_BURSTS_S = 10
Pairs = list[tuple[float, float]]


@contextmanager
def node(program: str, *options: str) -> Iterator[HTTPConnection]:
    mesh = ["--mesh", f"127.0.0.1:{free_port()}"]
    with (
        tempfile.TemporaryDirectory(dir="/var/tmp") as data,
        agent([program], Path(data), 16384, [*mesh, *options]) as api,
    ):
        try:
            yield api
        finally:
            # Docker's containers would outlive the agent.
            subprocess.run([program, "leave", "--api", f"127.0.0.1:{api.port}"], capture_output=True, check=False)
            deadline = time.monotonic() + PATIENCE_S
            while accepts(api.port) and time.monotonic() < deadline:
                time.sleep(0.2)


def await_cell(api: HTTPConnection) -> None:
    deadline = time.monotonic() + PATIENCE_S
    while not json.loads(call(api, "GET", "/mesh/v1/status", {}))["cells"]:
        if time.monotonic() > deadline:
            raise SystemExit("error: the agent gets no stem cell ready")
        time.sleep(0.2)


def first_calls(api: HTTPConnection, code: dict[str, str], peer: Sequence[str], rounds: int) -> Pairs:
    """The seconds of a new revision's first call, and of the peer's command. The first round only warms the caches."""
    pairs = []
    call(api, "PUT", ACTIONS + "f", {"exec": code})
    for n in range(1 + rounds):
        call(api, "PUT", ACTIONS + "f?overwrite=true", {"limits": {"timeout": 60_000 + n}})
        await_cell(api)
        # The old revision's container is removed meanwhile.
        time.sleep(0.5)
        began = time.monotonic()
        subprocess.run(peer, check=True)
        between = time.monotonic()
        call(api, "POST", ACTIONS + "f" + WAIT, {})
        pairs.append((time.monotonic() - between, between - began))
    return pairs[1:]


def burst(port: int, code: dict[str, str], pause_s: float) -> float:
    """The seconds until the last answer."""

    def to_all(method: str, query: str, body: object) -> None:
        def to_one(n: int) -> str:
            return call(HTTPConnection("127.0.0.1", port, timeout=PATIENCE_S), method, f"{ACTIONS}f{n}{query}", body)

        list(threads.map(to_one, range(BURST)))

    with ThreadPoolExecutor(BURST) as threads:
        to_all("PUT", "?overwrite=true", {"exec": code})
        time.sleep(pause_s)
        began = time.monotonic()
        to_all("POST", WAIT, {})
        return time.monotonic() - began


def row(what: str, beside: str, pairs: Pairs) -> list[str]:
    own_ms, peer_ms = (1e3 * median(times) for times in zip(*pairs, strict=True))
    return [what, f"{own_ms:,.1f}", beside, f"{peer_ms:,.1f}", f"{own_ms / peer_ms:.2f}"]


def first_rows(args: argparse.Namespace, folder: Path) -> Iterator[list[str]]:
    for name, code, image, bare in [
        ("Python", PYTHON, "embermesh-python", ["python3", "-c", "pass"]),
        ("Node.js", NODEJS, "embermesh-nodejs", ["node", "-e", "0"]),
    ]:
        with node(args.program) as api:
            yield row(name, f"`{' '.join(bare)}`", first_calls(api, code, bare, 3 * args.rounds))
        if args.docker:
            with node(args.program, "--engine", "docker") as api:
                run = ["docker", "run", "--rm", "--network=none", f"--entrypoint=/usr/bin/{bare[0]}", image, *bare[1:]]
                yield row(f"{name} with Docker", "`docker run`", first_calls(api, code, run, 2 * args.rounds))
        bursts: dict[str, Pairs] = defaultdict(list)
        for _ in range(args.rounds if args.older else 0):
            with node(args.older) as api:
                older = burst(api.port, code, 1)
            with node(args.program) as api:
                bursts["at once"].append((burst(api.port, code, 1), older))
                bursts[f"again, {BETWEEN_BURSTS_S} s later"].append((burst(api.port, code, BETWEEN_BURSTS_S), older))
        yield from (row(f"{name}, {BURST} {what}", "the older build", pairs) for what, pairs in bursts.items())
    if args.archive:
        packed = Path(shutil.make_archive(str(folder / "code"), "zip", args.archive)).read_bytes()
        with node(args.program) as api:
            bare = ["python3", "-c", "import os, runpy, sys; runpy.run_path(sys.argv[1]); os._exit(0)"]
            copy = shutil.copytree(args.archive, folder / "code")
            code = {**PYTHON, "code": base64.b64encode(packed).decode()}
            pairs = first_calls(api, code, [*bare, str(copy)], 3 * args.rounds)
            yield row("an archive's second container", "its imports", pairs)


def warm_rows(program: str, folder: Path, rounds: int) -> Iterator[list[str]]:
    uvicorn, http = ["python3", "-c", UVICORN], ["node", "-e", NODE_SERVER]
    for name, code, server in [("Python", PYTHON, uvicorn), ("`async`", ASYNC, uvicorn), ("Node.js", NODEJS, http)]:
        port = free_port()
        with node(program) as api, serving([*server, str(port)], port), nginx(folder, [f"127.0.0.1:{port}"]) as proxy:
            warm_function(api, "f", code)
            targets: dict[str, Target] = {"own": (api.port, [ACTIONS + "f" + WAIT], {}), "peer": (proxy, ["/f0"], {})}
            cells = [name]
            for connections, figure in [(64, "rate"), (1, "p50_us")]:
                own, peer = in_turns(folder, targets, connections, rounds, 1).values()
                cells += [f"{middle(own, figure)}; {middle(peer, figure)}", ratio(own, peer, figure)]
            yield cells


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", help="a release build of embermesh")
    parser.add_argument("--rounds", type=int, default=3, help="for a median; quick rows get more (default: 3)")
    parser.add_argument("--older", help="another build, for bursts of first calls")
    parser.add_argument("--docker", action="store_true", help="also with the images of deploy/images")
    parser.add_argument("--archive", help="the folder of a Python action with many modules")
    args = parser.parse_args()
    # Agents and peers get this interpreter, and no shim.
    os.environ["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    # These would slow only the peers, because containers don't inherit them.
    for name in [name for name in os.environ if name.startswith(("PYTHON", "NODE_"))]:
        del os.environ[name]
    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder:
        print_table(["first call", "ms", "beside", "ms", "ratio"], first_rows(args, Path(folder)))
        headings = ["warm no-op; its server", "calls a second at 64 connections", "ratio", "p50 at one, µs", "ratio"]
        print_table(headings, warm_rows(args.program, Path(folder), 3 * args.rounds))


if __name__ == "__main__":
    main()
