#!/usr/bin/env python3
"""Measures how long calls wait for slow starts, on three agents behind nginx, at default protocol settings.

`restart` calls a function with a start of 20 s twice a second, through a rolling restart.

`trace` plays the load of crates/sim/src/scale/script.rs to eight set-ups at once. It is scaled to fit in 10 GB:

- It takes the first minutes of every second function, without the busiest one, which alone would fill two nodes.
- Functions hold 15 to 45 MB, not 10 MB to 2 GB. A limit is a quarter more, and at least 32 MB, so the agents get a
  lower `limits.memory_min_mb`. With 12 minutes, a small node has room for about four running containers.
- The rush has 2 calls a second, not 8. It needs about the same share of a node as in the simulation.
- The rush begins after a third of the time, and the rolling restart after three quarters.
- Starts (10 ms to 60 s) and run times are not scaled.

A timer becomes a schedule with its mean period. Without a mesh, a schedule lives on one node and stays there.
A call waits from the time it is due until its function begins. A call that never ends counts only as failed.
"""

import argparse
import csv
import getpass
import json
import os
import shutil
import signal
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from datetime import datetime, timezone
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from random import Random
from threading import Event, Thread
from typing import Any, NamedTuple

from agent import ACTIONS, PATIENCE_S, WAIT, call, free_port, serving
from tables import NGINX, print_table

TRACE = Path(__file__).resolve().parents[2] / "crates/sim/traces/azure-2019-one-hour.csv"
NODES = 3
MIN_LIMIT_MB = 32
INTERPRETER_MB = 12
PARTS = ["clients", "ticks", "rush", "restart"]
LOCATION = """location / {
    proxy_pass http://agents; proxy_set_header Host 127.0.0.1; proxy_read_timeout 75s;
    proxy_next_upstream error timeout http_503 non_idempotent; error_log stderr crit;
}"""
# Functions take the notes, so that ticks and calls that became a 202 are measured like all others.
CODE = """
import os, time
from datetime import datetime

def note(file, *words):
    with open({folder!r} + "/" + file, "a") as notes:
        notes.write(" ".join(map(str, words)) + "\\n")

container = os.urandom(8).hex()
note("starts", container)
held = b"x" * ({ballast_mb} << 20)
time.sleep({start_s})

def main(args):
    began = time.time()
    due_ms = args.get("due_ms") or round(datetime.fromisoformat(args["__tick"]).timestamp() * 1000)
    time.sleep(args["runs_s"])
    note("runs", {name!r}, due_ms, began, container)
    return dict()
"""
stopping = Event()


class SetUp(NamedTuple):
    name: str
    meshed: bool
    balance: str = ""
    settings: tuple[str, ...] = ()


SET_UPS = [
    SetUp("mesh", True),
    SetUp("mesh without vetoes", True, settings=("EMBERMESH_PROTOCOL_VETOES=false",)),
    SetUp("consistent hash", False, "hash $uri consistent;"),
    SetUp("round robin", False),
]


class Function(NamedTuple):
    name: str
    start_s: float
    held_mb: int
    runs_s: float
    ticks_ms: range = range(0)


class Call(NamedTuple):
    at_ms: int
    function: str
    runs_s: float
    part: str


class Run(NamedTuple):
    began: float
    container: str


class Cluster:
    """Three agents behind nginx."""

    def __init__(self, program: str, folder: Path, set_up: SetUp, memory_mb: int) -> None:
        self.program, self.folder, self.set_up, self.memory_mb = program, folder, set_up, memory_mb
        self.apis: list[int] = []
        self.meshes: list[str] = []
        self.agents = [ExitStack() for _ in range(NODES)]
        self.proxy, self.port = ExitStack(), 0

    def start(self) -> None:
        self.folder.mkdir()
        for notes in ("starts", "runs"):
            (self.folder / notes).touch()
        for node in range(NODES):
            self.apis.append(free_port())
            self.meshes.append(f"127.0.0.1:{free_port()}")
            self.start_agent(node)
        self.await_ready()
        # One refused call must not move all of a node's functions elsewhere.
        servers = "".join(f"server 127.0.0.1:{api} max_fails=0;" for api in self.apis)
        routes = {"upstreams": f"upstream agents {{ {self.set_up.balance} {servers} }}", "locations": LOCATION}
        self.port, config = free_port(), self.folder / "nginx.conf"
        config.write_text(NGINX.format(user=getpass.getuser(), folder=self.folder, port=self.port, **routes))
        self.proxy.enter_context(serving(["nginx", "-c", str(config)], self.port))

    def start_agent(self, node: int) -> None:
        command = ["env", *(f"--unset={name}" for name in os.environ if name.startswith("EMBERMESH_"))]
        command += ["EMBERMESH_LOG=error", f"EMBERMESH_LIMITS_MEMORY_MIN_MB={MIN_LIMIT_MB}", *self.set_up.settings]
        command += [self.program, "agent", f"--node-id=bench-{self.apis[node]}", f"--data-dir={self.folder}/n{node}"]
        command += [f"--memory={self.memory_mb}MiB", f"--api=127.0.0.1:{self.apis[node]}", "--mesh", self.meshes[node]]
        command.append("--threads=1")
        if self.set_up.meshed:
            command += [f"--join={peer}" for peer in self.meshes if peer != self.meshes[node]]
        self.agents[node].enter_context(serving(command, self.apis[node]))

    def await_ready(self) -> None:
        def is_ready(api: int) -> bool:
            live = sum(member["state"] == "live" for member in ask(api, "GET", "/mesh/v1/members")["members"])
            return live == (NODES if self.set_up.meshed else 1) and status(api, "GET", "/readyz") == 200

        if not until(lambda: all(map(is_ready, self.apis))):
            raise SystemExit(f"error: the agents of `{self.set_up.name}` are not ready after {PATIENCE_S} s")

    def create(self, functions: Sequence[Function]) -> None:
        for function in functions:
            ballast_mb = function.held_mb - INTERPRETER_MB
            code = CODE.format(folder=str(self.folder), ballast_mb=ballast_mb, **function._asdict())
            limits = {"memory": max(MIN_LIMIT_MB, function.held_mb * 5 // 4), "timeout": PATIENCE_S * 1000}
            for api in self.apis[:1] if self.set_up.meshed else self.apis:
                ask(api, "PUT", ACTIONS + function.name, {"exec": {"kind": "python:3", "code": code}, "limits": limits})
        if not until(lambda: all(status(api, "GET", ACTIONS + f.name) == 200 for api in self.apis for f in functions)):
            raise SystemExit(f"error: an agent of `{self.set_up.name}` lacks a function after {PATIENCE_S} s")

    def schedule(self, functions: Sequence[Function], zero_ms: int) -> None:
        def date(at_ms: int) -> str:
            return datetime.fromtimestamp((zero_ms + at_ms) / 1000, timezone.utc).isoformat()

        for nth, timer in enumerate(function for function in functions if function.ticks_ms):
            ticks, parameters = timer.ticks_ms, [{"key": "runs_s", "value": timer.runs_s}]
            timing = {"every": f"{ticks.step}ms", "start": date(ticks.start), "stop": date(ticks.stop)}
            # A skipped tick would hide its wait.
            body = {"target": timer.name, "timing": timing, "parameters": parameters, "overlap": "run", "missed": "all"}
            ask(self.apis[nth % NODES], "PUT", f"/mesh/v1/namespaces/_/schedules/{timer.name}", body)

    def send(self, function: str, due_ms: int, runs_s: float) -> None:
        """Calls in the background, and repeats a refused call once a second."""

        def is_accepted() -> bool:
            body = {"due_ms": due_ms, "runs_s": runs_s}
            return status(self.port, "POST", ACTIONS + function + WAIT, body) not in (None, 429, 502, 503)

        Thread(target=until, args=(is_accepted, 1), daemon=True).start()

    def roll(self, first: float, gap_s: float) -> None:
        """Restarts each agent at its time, or later if the one before is not back."""
        for node, agent in enumerate(self.agents):
            if stopping.wait(first + node * gap_s - time.time()):
                return
            agent.close()
            self.start_agent(node)
            self.await_ready()

    def notes(self, file: str) -> list[str]:
        return (self.folder / file).read_text().split("\n")[:-1]

    def runs(self) -> dict[tuple[str, int], Run]:
        """The first finished run of each call, by function and due time."""
        notes = map(str.split, reversed(self.notes("runs")))
        return {(name, int(due_ms)): Run(float(began), container) for name, due_ms, began, container in notes}


def ask(port: int, method: str, path: str, body: object = None) -> Any:
    with closing(HTTPConnection("127.0.0.1", port, timeout=PATIENCE_S)) as api:
        return json.loads(call(api, method, path, body or {}))


def status(port: int, method: str, path: str, body: object = None) -> int | None:
    with suppress(OSError, HTTPException), closing(HTTPConnection("127.0.0.1", port, timeout=PATIENCE_S)) as api:
        api.request(method, path, json.dumps(body or {}))
        return api.getresponse().status
    return None


def until(condition: Callable[[], bool], pause_s: float = 0.2) -> bool:
    deadline = time.monotonic() + PATIENCE_S
    while not condition():
        if stopping.wait(pause_s) or time.monotonic() > deadline:
            return False
    return True


@contextmanager
def running(clusters: Sequence[Cluster], functions: Sequence[Function]) -> Iterator[ThreadPoolExecutor]:
    """Yields threads for the restarts. They end first, so that none starts an agent after the clean-up."""
    restarts = ThreadPoolExecutor(len(clusters))
    try:
        for cluster in clusters:
            cluster.start()
            cluster.create(functions)
        yield restarts
    finally:
        for interrupt in (signal.SIGINT, signal.SIGTERM):
            signal.signal(interrupt, lambda *_: None)
        stopping.set()
        restarts.shutdown()
        servers = [server for cluster in clusters for server in (cluster.proxy, *cluster.agents)]
        with ThreadPoolExecutor(len(servers)) as threads:
            list(threads.map(ExitStack.close, servers))


def load(minutes: int, seed: int) -> tuple[list[Function], list[Call]]:
    random, end_ms = Random(seed), minutes * 60_000
    functions, calls = [Function("rush", 2, 25, 1)], [Call(end_ms // 60, "rush", 1, "rush")]
    _, *rows = csv.reader(TRACE.read_text().splitlines())
    for name, trigger, mean_ms, *cells in rows[2::2]:
        counts, slowness = list(map(int, cells)), random.random()
        size = min(max(slowness + random.uniform(-0.25, 0.25), 0), 1)
        runs_s, ticks = min(max(int(mean_ms), 1), 40_000) / 1000, range(0)
        called = [minute for minute in range(minutes) if counts[minute]]
        if not called:
            continue
        if trigger == "timer":
            first_ms = called[0] * 60_000 + random.randrange(60_000 // counts[called[0]])
            ticks = range(first_ms, end_ms, 3_600_000 // sum(counts))
            calls += [Call(at_ms, name, runs_s, "ticks") for at_ms in ticks]
        else:
            times = [minute * 60_000 + ms for minute in called for ms in random.sample(range(60_000), counts[minute])]
            calls += [Call(at_ms, name, runs_s * random.uniform(0.5, 1.5), "clients") for at_ms in times]
        functions.append(Function(name, 0.01 * 6000**slowness, round(15 * 3**size), runs_s, ticks))
    calls += [Call(end_ms // 3 + ms, "rush", 1, "rush") for ms in random.sample(range(60_000), 120)]
    return functions, sorted(calls)


def figures(cluster: Cluster, calls: Sequence[Call], zero_ms: int, restart_ms: int) -> list[str]:
    runs, failed = cluster.runs(), 0
    first: dict[str, float] = {}
    for (name, _), (began, _) in runs.items():
        first[name] = min(began, first.get(name, began))
    waits: dict[str, list[float]] = {part: [] for part in PARTS}
    for at_ms, name, _, part in calls:
        run, due = runs.get((name, zero_ms + at_ms)), (zero_ms + at_ms) / 1000
        if run is None:
            failed += 1
        elif due > first[name]:
            waits["restart" if at_ms >= restart_ms else part].append(run.began - due)
    every = sorted(wait for part in waits.values() for wait in part) or [0.0]
    sums = [f"{sum(part):,.1f}" for part in (*waits.values(), every)]
    return [*sums, f"{every[len(every) * 99 // 100]:.2f}", str(len(cluster.notes("starts"))), str(failed)]


def trace(program: str, folder: Path, minutes: int, seed: int) -> None:
    functions, calls = load(minutes, seed)
    held_mb, restart_ms = sum(function.held_mb for function in functions), minutes * 45_000
    node_mb = {times: int(held_mb / times / NODES) for times in (0.5, 2)}
    pools = {
        times: [Cluster(program, folder / f"{mb}-{nth}", set_up, mb) for nth, set_up in enumerate(SET_UPS)]
        for times, mb in node_mb.items()
    }
    clusters = [cluster for pool in pools.values() for cluster in pool]
    print(f"{minutes} min, seed {seed}: {len(calls):,} calls of {len(functions)} functions that hold {held_mb} MB.")
    print("Times are the seconds waited after each function's first start.\n", flush=True)
    with running(clusters, functions) as threads:
        zero_ms, order = (int(time.time()) + 15) * 1000, Random(seed)
        for cluster in clusters:
            cluster.schedule(functions, zero_ms)
        if time.time() * 1000 > zero_ms:
            raise SystemExit("error: creating the schedules lasted until the load began; try again on an idle machine")
        rolls = [threads.submit(each.roll, (zero_ms + restart_ms) / 1000, min(60, 5 * minutes)) for each in clusters]
        for at_ms, name, runs_s, part in calls:
            stopping.wait((zero_ms + at_ms) / 1000 - time.time())
            if part != "ticks":
                # No set-up is always called first.
                for cluster in order.sample(clusters, len(clusters)):
                    cluster.send(name, zero_ms + at_ms, runs_s)
        for roll in rolls:
            roll.result()
        until(lambda: all(len(cluster.runs()) >= len(calls) for cluster in clusters), 1)
        for times, pool in pools.items():
            title = f"working set {times} × memory ({node_mb[times]} MB a node)"
            rows = ([cluster.set_up.name, *figures(cluster, calls, zero_ms, restart_ms)] for cluster in pool)
            print_table([title, *PARTS, "sum", "p99", "starts", "failed calls"], rows)


def restart(program: str, folder: Path) -> None:
    cluster, slow = Cluster(program, folder / "mesh", SET_UPS[0], 1024), Function("slow", 20, 16, 0.01)
    sent: list[int] = []

    def send_next() -> None:
        sent.append(int(time.time() * 1000))
        cluster.send(slow.name, sent[-1], slow.runs_s)
        time.sleep(0.5)

    with running([cluster], [slow]) as threads:
        # The first start does not count.
        ask(cluster.port, "POST", ACTIONS + slow.name + WAIT, {"due_ms": 1, "runs_s": 0})
        roll = threads.submit(cluster.roll, time.time() + 5, 0)
        while not roll.done():
            send_next()
        roll.result()
        # The calls outlast a start that the last restart caused.
        for _ in range(50):
            send_next()
        until(lambda: len(cluster.runs()) > len(sent))
        runs = {due_ms: run for (_, due_ms), run in cluster.runs().items() if due_ms in sent}
        waits = [run.began - due_ms / 1000 for due_ms, run in runs.items()]
        row = {
            "calls": len(sent),
            "failures": len(sent) - len(runs),
            "waited over 2 s": sum(wait > 2 for wait in waits),
            "longest wait in s": f"{max(waits, default=0):.2f}",
            "containers that answered": len({run.container for run in runs.values()}),
        }
        print_table(list(row), [list(map(str, row.values()))])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("mode", choices=["trace", "restart"])
    parser.add_argument("program", help="a release build of embermesh")
    parser.add_argument("--minutes", type=int, default=12, choices=range(2, 61), metavar="2..60", help="default: 12")
    parser.add_argument("--seed", type=int, default=1, help="of the trace's load (default: 1)")
    args = parser.parse_args()
    for needed in ("nginx", args.program):
        if not shutil.which(needed):
            parser.error(f"`{needed}` was not found: install or build it")
    for interrupt in (signal.SIGINT, signal.SIGTERM):
        signal.signal(interrupt, signal.default_int_handler)
    try:
        with tempfile.TemporaryDirectory(dir="/var/tmp") as folder:
            if args.mode == "trace":
                trace(args.program, Path(folder), args.minutes, args.seed)
            else:
                restart(args.program, Path(folder))
    except KeyboardInterrupt:
        raise SystemExit(130) from None


if __name__ == "__main__":
    main()
