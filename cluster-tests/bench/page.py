#!/usr/bin/env python3
"""Measures what an open page costs warm calls: page.py PROGRAM. Needs wrk, and an otherwise idle machine.

A thread asks as the page does, since a browser would take its time from the same cores.
"""

import json
import sys
import tempfile
import time
from collections.abc import Callable
from http.client import HTTPConnection
from pathlib import Path
from statistics import quantiles
from threading import Event, Thread

from agent import ACTIONS, BLOCKING, builtin, call, warm_agent, warm_function
from tables import print_table, wrk

PAIRS = 20
CONTAINERS = 100


def watch(port: int, closed: Event, answers_ms: list[float]) -> None:
    api, pause = HTTPConnection("127.0.0.1", port), 0.5
    while not closed.wait(pause):
        began = time.monotonic()
        api.request("GET", "/mesh/v1/overview?limit=20")
        pause = json.load(api.getresponse())["refresh_ms"] / 1000
        answers_ms.append(1000 * (time.monotonic() - began))


def core_share() -> float:
    """What the agent, this program's only child, uses of a core during ten seconds."""
    pid = int(Path("/proc/thread-self/children").read_text())
    clock = ~pid << 3 | 2  # As clock_getcpuclockid makes it.
    before = time.clock_gettime(clock)
    time.sleep(10)
    return (time.clock_gettime(clock) - before) / 10


def row(folder: Path, port: int) -> list[str]:
    answers_ms: list[float] = []

    def measure(figure: Callable[[], float], is_open: bool) -> float:
        closed = Event()
        if is_open:
            Thread(target=watch, args=(port, closed, answers_ms), daemon=True).start()
        value = figure()
        closed.set()
        return value

    def rate() -> float:
        return wrk(folder, (port, [BLOCKING], {}), 64, 2).rate

    share = measure(core_share, True) - measure(core_share, False)
    pairs = [{is_open: measure(rate, is_open) for is_open in (n % 2 == 0, n % 2 == 1)} for n in range(PAIRS)]
    low, middle, high = quantiles(pair[True] / pair[False] for pair in pairs)
    return [f"{100 * share:.2f} %", f"{middle:.2f} ({low:.2f} to {high:.2f})", f"{quantiles(answers_ms)[1]:.0f}"]


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as name, warm_agent(sys.argv[1:], Path(name) / "data", 2 * CONTAINERS) as api:
        for n in range(1, CONTAINERS):
            warm_function(api, f"f{n}", builtin("echo"))
        few = row(Path(name), api.port)
        # The agent has closed the idle connection. The next call opens another.
        api.close()
        for n in range(CONTAINERS, 10_000):
            call(api, "PUT", f"{ACTIONS}f{n}", {"exec": builtin("echo")})
        rows = [[str(CONTAINERS), *few], ["10,000", *row(Path(name), api.port)]]
        print_table(["functions", "share of a core", "rate with / without (quartiles)", "an overview in ms"], rows)
