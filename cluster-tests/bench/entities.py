#!/usr/bin/env python3
"""Measures what a create costs three agents during a bulk load, among 1,000 actions and among 10,000.

    cluster-tests/bench/entities.py PROGRAM…

It counts all bytes on loopback, so run it on an idle machine or in a network namespace of its own.
"""

import sys
import tempfile
import time
from http.client import HTTPConnection
from pathlib import Path

from agent import ACTIONS, agents_cpu_s, call, three_agents

SIZES = (1_000, 10_000)
MEASURED = 1_000


def create(api: HTTPConnection, numbers: range) -> None:
    for number in numbers:
        code = f"def main(args):\n    return {{'n': {number}}}\n"
        call(api, "PUT", f"{ACTIONS}action-{number}", {"exec": {"kind": "python:3", "code": code}})


def readings() -> tuple[float, float, float]:
    """The agents' processor time in ms, the kB sent, and the time in ms."""
    sent = int(Path("/proc/net/dev").read_text().split("lo:")[1].split()[0])
    return sum(agents_cpu_s()) * 1000, sent / 1000, time.monotonic() * 1000


def measure(api: HTTPConnection) -> None:
    made = 0
    for size in SIZES:
        first = size - MEASURED // 2
        create(api, range(made, first))
        before, made = readings(), first + MEASURED
        create(api, range(first, made))
        cpu, sent, took = ((now - then) / MEASURED for now, then in zip(readings(), before, strict=True))
        print(f"  among {size:6,}: {cpu:5.1f} ms of processor time, {sent:6.1f} kB, {took:5.1f} ms", flush=True)


if __name__ == "__main__":
    for program in sys.argv[1:]:
        print(program)
        with tempfile.TemporaryDirectory(dir=Path.cwd()) as place, three_agents(program, Path(place)) as first_api:
            measure(first_api)
