#!/usr/bin/env python3
"""Measures schedules on three agents: the delay of one, 1,000 in the same second, and the idle cost of 10,000.

    cluster-tests/bench/schedules.py target/release/embermesh

It takes ten minutes. The data folders are made in the current folder, so that they are on a real disk.
"""

import json
import statistics
import sys
import tempfile
import time
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from agent import agents_cpu_s, builtin, call, three_agents, warm_function

TICKS = 200
IDLE_S = 30


def ask(api: HTTPConnection, method: str, path: str, body: object = None) -> Any:
    api.close()  # The agent closes idle connections.
    return json.loads(call(api, method, path, body or {}))


def put(api: HTTPConnection, name: str, body: dict[str, object]) -> None:
    ask(api, "PUT", f"/mesh/v1/namespaces/_/schedules/{name}?overwrite=true", body)


def delays_ms(notes: Path, ticks: int) -> list[float]:
    """From each tick's time until its action began, by the action's own notes."""
    begun = [note for note in map(json.loads, notes.read_text().splitlines()) if note["event"] == "begin"]
    if len(begun) < ticks:
        raise SystemExit(f"error: {len(begun)} of {ticks} ticks ran")
    return sorted(note["at_us"] / 1000 - int(note["activation_id"][:12], 16) for note in begun)


def noting(notes: Path, **timing: str) -> dict[str, object]:
    return {"target": "note", "timing": timing, "parameters": [{"key": "file", "value": str(notes)}]}


def idle_shares() -> str:
    time.sleep(10)
    before = agents_cpu_s()
    time.sleep(IDLE_S)
    return ", ".join(f"{(now - then) / IDLE_S:.2%}" for now, then in zip(agents_cpu_s(), before, strict=True))


def measure(api: HTTPConnection, folder: Path) -> None:
    warm_function(api, "note", builtin("note"))
    print("idle without schedules, share of a core at each node:", idle_shares(), flush=True)
    began = time.monotonic()
    for number in range(10_000):
        put(api, f"idle{number}", noting(folder / "idle", cron=f"{number % 60} 2 29 2 *", timezone="Europe/Berlin"))
    creation_s = time.monotonic() - began
    print(f"creating 10,000 took {creation_s:.0f} s")
    print("idle with 10,000:", idle_shares(), flush=True)

    put(api, "one", noting(folder / "one", every="1s"))
    time.sleep(TICKS + 1)
    put(api, "one", {"paused": True})
    delays = delays_ms(folder / "one", TICKS)
    print(f"one of them: p50 {statistics.median(delays):.1f} ms, p99 {delays[len(delays) * 99 // 100 - 1]:.1f} ms")

    due = time.time() + 10 + creation_s / 3
    for number in range(1_000):
        put(api, f"herd{number}", noting(folder / "herd", cron=time.strftime("%S %M %H * * *", time.gmtime(due))))
    if time.time() > due - 2:
        raise SystemExit("error: creating the 1,000 lasted until their tick; try again on an idle machine")
    time.sleep(due + 5 - time.time())
    print(f"1,000 in one second: the last began after {delays_ms(folder / 'herd', 1_000)[-1]:.0f} ms")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(dir=Path.cwd()) as place, three_agents(sys.argv[1], Path(place)) as first:
        measure(first, Path(place))
