#!/usr/bin/env python3
"""Breaks one of three servers, in a mesh and behind HAProxy with health checks. Needs haproxy and gunicorn."""

import argparse
import os
import shutil
import signal
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

from always_on import failures, on_interrupt
from busy import APP, GUNICORN, Balanced, BusyMesh, Case
from hosting import deployed
from slow_starts import ask, until
from tables import print_table
from visitors import Call, connect, play, request

CASE = Case(
    GUNICORN + " --threads 32 --graceful-timeout 1 --log-file /dev/null",
    per_s=20,
    work_s=[0.02],
    servers=3,
    options=["--min-warm=3", "--ready=/"],
)
BREAKS_AT_S = 5
LASTS_S = 30
GIVE_UP_S = 5


def warm(mesh: BusyMesh) -> set[str]:
    containers = (it for node in mesh.nodes for it in ask(node.api, "GET", "/mesh/v1/containers")["containers"])
    return {it["container_id"] for it in containers if it["state"] == "warm"}


def break_one(hosting: Balanced | BusyMesh, how: str) -> str:
    """Returns the seconds until a fourth container is warm."""
    time.sleep(BREAKS_AT_S)
    before = warm(hosting) if isinstance(hosting, BusyMesh) else set()
    call = Call(APP.name)
    with closing(connect(hosting, call)) as client, request(client, call, f"/break/{how}"):
        began = time.monotonic()
    if isinstance(hosting, BusyMesh) and until(lambda: bool(warm(hosting) - before), 0.2):
        return f"{time.monotonic() - began:.0f}"
    return "never"


def row(hosting: Balanced | BusyMesh, how: str, seed: int) -> list[str]:
    calls = [call._replace(give_up_s=GIVE_UP_S) for call in CASE.calls(seed, LASTS_S)]
    with deployed(hosting), ThreadPoolExecutor(1) as threads:
        if isinstance(hosting, BusyMesh):
            hosting.expect("three containers were warm", lambda: len(warm(hosting)) == CASE.servers)
        healed_s = threads.submit(break_one, hosting, how)
        outcomes = play(hosting, calls)
        return [f"{how}: {hosting.label}", str(len(calls)), failures(outcomes), healed_s.result()]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=os.path.abspath, help="a release build of embermesh")
    parser.add_argument("--seed", type=int, default=1, help="of the load (default: 1)")
    args = parser.parse_args()
    for needed in ("haproxy", "gunicorn", args.program):
        if not shutil.which(needed):
            parser.error(f"`{needed}` was not found: install or build it")
    for interrupt in (signal.SIGINT, signal.SIGTERM):
        signal.signal(interrupt, on_interrupt)
    with tempfile.TemporaryDirectory(dir="/var/tmp") as name, ThreadPoolExecutor(2) as threads:
        rows = []
        for how in ("503", "hangs", "drops"):
            pair: list[Balanced | BusyMesh] = [BusyMesh(args.program, Path(name), CASE), Balanced(Path(name), CASE)]
            rows += list(threads.map(row, pair, [how, how], [args.seed, args.seed]))
        print_table(["one server", "requests", "failed", "s until three are healthy"], rows)


if __name__ == "__main__":
    main()
