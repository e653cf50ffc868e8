#!/usr/bin/env python3
"""Measures one busy app on three agents at default settings, beside enough servers always on behind HAProxy.

Needs haproxy, gunicorn, uvicorn and an idle machine, and for the quotas root and cgroup v1.
docs/internals/benchmarks.md explains the cases.
"""

import argparse
import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from random import Random
from typing import NamedTuple

from agent import PATIENCE_S, accepts
from always_on import failures, on_interrupt
from hosting import HAPROXY, App, Hosting, Mesh, deployed, environment, unused_ports
from slow_starts import ask
from tables import print_table
from visitors import Call, Outcome, arrivals, play

APP = App("app", held_mb=0, start_s=0)
CODE = Path(__file__).resolve().with_name("busy_app.py")
GUNICORN = "exec gunicorn --log-level error --bind 127.0.0.1:$PORT busy_app:wsgi"
UVICORN = "exec /usr/bin/python3 -m uvicorn --log-level error --lifespan off --port $PORT busy_app:asgi"
NODE_MIB = 4096
SETTLES_S = 15


class Case(NamedTuple):
    command: str
    per_s: float
    # Each request takes one of these.
    work_s: Sequence[float]
    servers: int
    options: Sequence[str] = ()
    # In percent of a processor, for each agent with its containers, and for each server behind HAProxy.
    quotas: Sequence[int] = ()
    entrances: int = 3

    def calls(self, seed: int, seconds: float) -> list[Call]:
        random = Random(seed)
        return [
            call._replace(work_s=random.choice(self.work_s), where=call.where * self.entrances / 3, give_up_s=60)
            for call in arrivals(random, [APP], self.per_s, 0, seconds)
        ]


CASES = {
    "3x": Case(GUNICORN, 15, [0.2], servers=5),
    "10x": Case(GUNICORN, 50, [0.2], servers=13),
    "mix": Case(UVICORN, 50, [0.005] * 9 + [2], servers=1),
    "slow": Case("SLOW_MARK={folder}/slow " + GUNICORN, 6, [0.2], servers=3, options=["--min-warm=3"]),
    "saturated": Case("COMPUTES=1 " + GUNICORN, 12, [0.02], servers=3, quotas=[20, 20, 20], entrances=1),
    "unequal": Case("COMPUTES=1 " + GUNICORN, 20, [0.02], servers=3, quotas=[10, 50, 50]),
}
RUSH = Case("sleep 2; " + GUNICORN, 4, [1], servers=0, options=["--concurrency=1"])


class Balanced(Hosting):
    def __init__(self, parent: Path, case: Case) -> None:
        super().__init__("HAProxy", parent, [APP])
        self.case = case
        self.entrances = [next(unused_ports)]
        self.ports = [next(unused_ports) for _ in range(case.servers)]

    def start(self) -> None:
        for port in self.ports:
            self.spawn(["sh", "-c", self.case.command.format(folder=self.folder)], PORT=str(port))
        self.expect("all servers listened", lambda: all(map(accepts, self.ports)))

    def deploy(self) -> None:
        config = self.folder / "haproxy.cfg"
        servers = "".join(f"    server s{port} 127.0.0.1:{port}\n" for port in self.ports)
        config.write_text(HAPROXY.format(port=self.entrances[0]) + f"backend {APP.name}\n{servers}")
        self.spawn(["haproxy", "-q", "-db", "-f", str(config)])
        self.expect("HAProxy listened", lambda: accepts(self.entrances[0]))

    def servers(self) -> int:
        return len(self.ports)


class BusyMesh(Mesh):
    def __init__(self, program: str, parent: Path, case: Case, nodes: int = 3) -> None:
        super().__init__(program, parent, [APP], [3 * NODE_MIB // nodes] * nodes)
        self.case = case

    def deploy(self) -> None:
        self.await_members()
        code = self.folder / APP.name
        code.mkdir()
        shutil.copy(CODE, code)
        command = [self.program, f"--api=127.0.0.1:{self.nodes[0].api}", "deploy", str(code), *self.case.options]
        command += ["--run", self.case.command.format(folder=self.folder)]
        subprocess.run(command, env=environment(), capture_output=True, check=True, timeout=PATIENCE_S)
        for node in self.nodes:
            self.expect("all nodes knew the app", partial(self.knows_apps, node))

    def servers(self) -> int:
        return sum(len(ask(node.api, "GET", "/mesh/v1/containers")["containers"]) for node in self.nodes)


@contextmanager
def quotas(hosting: Hosting, percents: Sequence[int]) -> Iterator[None]:
    """Gives the hosting's first processes a cgroup each."""
    groups = [Path(tempfile.mkdtemp(prefix="bench-", dir="/sys/fs/cgroup/cpu")) for _ in percents]
    try:
        for group, percent in zip(groups, percents, strict=True):
            (group / "cpu.cfs_quota_us").write_text(str(1000 * percent))
        hosting.cgroups = groups
        yield
    finally:
        for group in groups:
            for folder, _, _ in os.walk(group, topdown=False):
                os.rmdir(folder)


def measure(hosting: Balanced | BusyMesh, calls: Sequence[Call]) -> tuple[list[Outcome], int]:
    with quotas(hosting, hosting.case.quotas), deployed(hosting):
        return play(hosting, calls), hosting.servers()


def case_rows(program: str, folder: Path, name: str, seed: int, seconds: int) -> Iterator[list[str]]:
    case = CASES[name]
    pair: list[Balanced | BusyMesh] = [BusyMesh(program, folder, case), Balanced(folder, case)]
    # Servers that compute would disturb each other.
    with ThreadPoolExecutor(1 if case.quotas else 2) as threads:
        results = list(threads.map(partial(measure, calls=case.calls(seed, SETTLES_S + seconds)), pair))
    for hosting, (outcomes, servers) in zip(pair, results, strict=True):
        took_s = sorted(outcome.took_s for outcome in outcomes if outcome.call.at_s >= SETTLES_S)
        percentiles = [f"{took_s[len(took_s) * percent // 100] * 1000:,.0f}" for percent in (50, 90, 99)]
        yield [f"{name}: {hosting.label}", *percentiles, str(servers), failures(outcomes)]


def rush_rows(program: str, folder: Path, seed: int, seconds: int) -> Iterator[list[str]]:
    """One rush varies widely, so this adds three up."""
    for nodes in (3, 1):
        meshes = [BusyMesh(program, folder, RUSH, nodes) for _ in range(3)]
        with ThreadPoolExecutor() as threads:
            results = list(threads.map(measure, meshes, [RUSH.calls(seed + nth, seconds) for nth in range(3)]))
        waited_s = sum(outcome.waited_s for outcomes, _ in results for outcome in outcomes)
        yield [str(nodes), f"{waited_s:.0f}", str(sum(servers for _, servers in results))]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=os.path.abspath, help="a release build of embermesh")
    parser.add_argument("--only", nargs="+", choices=[*CASES, "rush"], default=[*CASES, "rush"])
    parser.add_argument("--seed", type=int, default=1, help="of the load (default: 1)")
    parser.add_argument("--seconds", type=int, default=30, help="that are measured of each load (default: 30)")
    args = parser.parse_args()
    if args.seconds < 2:
        parser.error(f"--seconds must be at least 2, not {args.seconds}")
    for needed in ("haproxy", "gunicorn", args.program):
        if not shutil.which(needed):
            parser.error(f"`{needed}` was not found: install or build it")
    for interrupt in (signal.SIGINT, signal.SIGTERM):
        signal.signal(interrupt, on_interrupt)
    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder:
        names = [name for name in args.only if name in CASES]
        rows = (row for name in names for row in case_rows(args.program, Path(folder), name, args.seed, args.seconds))
        print_table(["case", "p50 in ms", "p90", "p99", "servers", "failed"], rows)
        if "rush" in args.only:
            heads = ["nodes in a rush", "waiting in s", "containers"]
            print_table(heads, rush_rows(args.program, Path(folder), args.seed, args.seconds))


if __name__ == "__main__":
    main()
