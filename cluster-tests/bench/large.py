#!/usr/bin/env python3
"""Measures small calls and an agent's memory while many clients send calls of 8 MiB. Needs an idle machine."""

import argparse
import json
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from statistics import median, quantiles

from agent import ACTIONS, BLOCKING, PATIENCE_S, WAIT, builtin, call, free_port, holder, warm_agent, warm_function
from tables import print_table

CLIENTS = 32
SECONDS = 8
PHOTO = json.dumps({"photo": "x" * ((8 << 20) // 3 * 4)}).encode()


def send_photos(port: int, until: float) -> list[int]:
    statuses = []
    with closing(HTTPConnection("127.0.0.1", port, timeout=PATIENCE_S)) as api:
        while time.monotonic() < until:
            api.request("POST", ACTIONS + "photo" + WAIT, PHOTO)
            response = api.getresponse()
            response.read()
            statuses.append(response.status)
    return statuses


def crowd(port: int, until: float) -> list[int]:
    with ThreadPoolExecutor(CLIENTS) as clients:
        return [status for sent in clients.map(send_photos, [port] * CLIENTS, [until] * CLIENTS) for status in sent]


def small_calls_ms(api: HTTPConnection, until: float) -> str:
    times = []
    while (began := time.monotonic()) < until:
        call(api, "POST", BLOCKING, {})
        times.append(1000 * (time.monotonic() - began))
        time.sleep(0.005)
    return f"{median(times):.1f}; {quantiles(times, n=100)[-1]:.1f}"


def peak_mb(data: Path) -> str:
    """The most that the agent with this data folder has held."""
    for process in Path("/proc").glob("[0-9]*"):
        if process.is_dir() and f"\0--data-dir\0{data}\0" in (process / "cmdline").read_text():
            return str(int((process / "status").read_text().split("VmHWM:")[1].split()[0]) >> 10)
    raise SystemExit(f"error: no agent runs on {data}")


def beside_crowd(api: HTTPConnection, crowded: HTTPConnection) -> tuple[str, str]:
    """The times of small calls at one agent, and the rate of large calls at the same or another."""
    began = time.monotonic()
    # In this process, small calls would wait for the interpreter's lock.
    with ProcessPoolExecutor(1) as apart:
        sent = apart.submit(crowd, crowded.port, began + SECONDS)
        times = small_calls_ms(api, began + SECONDS)
        statuses = sent.result()
    if set(statuses) != {200}:
        raise SystemExit(f"error: large calls were answered with {set(statuses)}")
    return times, f"{len(statuses) / (time.monotonic() - began):.0f}"


@contextmanager
def pair(program: list[str], folder: Path) -> Iterator[dict[str, HTTPConnection]]:
    mesh = free_port()
    with warm_agent(program, folder / "local", 4, mesh) as owner, holder(program, folder / "leased", mesh) as peer:
        warm_function(owner, "photo", builtin("echo"))
        yield {"local": owner, "leased": peer}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=Path)
    program, rows = [str(parser.parse_args().program.resolve(strict=True))], []
    with (
        tempfile.TemporaryDirectory(dir="/var/tmp") as folder,
        pair(program, Path(folder, "crowded")) as crowded,
        pair(program, Path(folder, "other")) as other,
    ):
        for way, api in crowded.items():
            alone = small_calls_ms(api, time.monotonic() + 2)
            limit, _ = beside_crowd(other[way], api)
            rows.append([way, alone, limit, *beside_crowd(api, api), peak_mb(Path(folder, "crowded", way))])
    small = ["small calls alone, p50; p99 in ms", "in another mesh on these cores", "beside large ones"]
    print_table(["", *small, "large calls a second", "agent's peak in MB"], rows)


if __name__ == "__main__":
    main()
