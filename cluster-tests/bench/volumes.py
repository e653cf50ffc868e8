#!/usr/bin/env python3
"""Copies and moves an SQLite database under steady writes, in network namespaces of its own.

Needs root, iproute2, an idle machine, and room for 5 times --size in /var/tmp.
"""

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median
from typing import Any
from urllib.request import Request, urlopen

from agent import free_port, serving
from bundles import MB, NEAR, Host, Node, far_host, node, until
from tables import print_table

APP = Path(__file__).with_name("volume_app.py").resolve()
WRITES_PER_S = 100
ROWS_PER_MB = 1000
TIMES = 5


def get(port: int, path: str) -> float:
    with urlopen(Request(f"http://127.0.0.1:{port}{path}", headers={"Host": "notes.guest.localhost"})) as answer:
        return float(answer.read())


def grow(port: int, size_mb: int) -> None:
    for _ in range(size_mb // 16):
        get(port, f"/1/{16 * ROWS_PER_MB}")
    get(port, "/count")


def command(at: Node, *words: str) -> Any:
    line = [at.program, *words, "--api", at.api, "-o", "json"]
    return json.loads(subprocess.check_output(line, stderr=subprocess.DEVNULL))


def await_copy(at: Node, after_s: float = 0) -> None:
    """Returns when the copy has all that is written within that time."""
    until_ms = (time.time() + after_s) * 1000

    def is_copied() -> bool:
        time.sleep(0.5)
        (volume,) = json.loads(at.ask("GET", "/mesh/v1/namespaces/guest/volumes"))["volumes"]
        return bool(volume.get("copy", {}).get("as_of_ms", 0) > until_ms)

    until("the peer has a copy", is_copied)


def sent_bytes() -> int:
    return int(json.loads(subprocess.check_output("ip -j -s link show wire".split()))[0]["stats64"]["tx"]["bytes"])


def longest_wait_ms(port: int, event: Callable[[], object]) -> float:
    """A request that fails ends the benchmark, and so does a lost write."""
    before = get(port, "/count")
    waits = []
    with ThreadPoolExecutor(1) as threads:
        happened = threads.submit(event)
        while not happened.done():
            asked = time.monotonic()
            get(port, "/1/1")
            waits.append(time.monotonic() - asked)
            time.sleep(max(0, asked + 1 / WRITES_PER_S - time.monotonic()))
        happened.result()
    if get(port, "/count") != before + len(waits):
        raise SystemExit("error: an acknowledged write is missing")
    return 1000 * max(waits)


def spread(values: list[float]) -> str:
    return f"{median(values):.0f}; {max(values):.0f}"


def measure(program: str, far: Host, folder: Path, journal: str, size_mb: int) -> dict[str, str]:
    port = free_port()
    figures = {}
    with node(program, Host(NEAR), f"--ingress=127.0.0.1:{port}") as first:
        run = f"exec {sys.executable} {APP.name} {journal}"
        command(first, "deploy", str(folder), "--name=notes", f"--run={run}", "--volume")
        grow(port, size_mb)
        figures["commits a second, in the volume; in a plain folder"] = write_rates(port, journal, size_mb)
        figures["longest wait without an event"] = spread(
            [longest_wait_ms(port, lambda: time.sleep(5)) for _ in range(TIMES)]
        )
        with node(program, far, f"--join={first.mesh}") as second:
            await_copy(first)
            before = sent_bytes()
            get(port, "/100/1")
            get(port, "/count")
            await_copy(first)
            figures["sent after 100 inserts, in % of the file"] = f"{100 * (sent_bytes() - before) / size_mb / MB:.2f}"
            figures["during a copy"] = spread(
                [longest_wait_ms(port, lambda: await_copy(first, after_s=1)) for _ in range(TIMES)]
            )
            restarts = [
                longest_wait_ms(port, lambda: command(first, "action", "restart", "notes")) for _ in range(TIMES)
            ]
            figures["during a restart"] = spread(restarts)
            figures["during a drain"] = spread([drain(port, [first, second][nth % 2]) for nth in range(TIMES)])
    return figures


def drain(port: int, at: Node) -> float:
    wait_ms = longest_wait_ms(port, lambda: command(at, "drain"))
    subprocess.check_output([at.program, "undrain", "--api", at.api])
    # The copy ages, and gossip tells the peer.
    longest_wait_ms(port, lambda: time.sleep(10))
    return wait_ms


def write_rates(port: int, journal: str, size_mb: int) -> str:
    plain = free_port()
    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder:
        with serving(["env", f"PORT={plain}", f"EMBERMESH_VOLUME={folder}", sys.executable, str(APP), journal], plain):
            grow(plain, size_mb)
            rounds = [[1000 / get(at, "/1000/1") for at in (port, plain)] for _ in range(3 * TIMES)]
    return "; ".join(f"{median(rates):.0f}" for rates in zip(*rounds, strict=True))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=os.path.abspath, help="a release build of embermesh")
    parser.add_argument("--size", type=int, default=1024, help="MB, from 16")
    parser.add_argument("--rate", default="1gbit", help="of the link, as tc writes it")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if not given.inside:
        clean = {name: value for name, value in os.environ.items() if not name.startswith("EMBERMESH_")}
        os.execvpe("unshare", ["unshare", "--net", sys.executable, *sys.argv, "--inside"], clean)
    with far_host(given.rate) as far, tempfile.TemporaryDirectory() as folder:
        shutil.copy(APP, folder)
        wal, rollback = (
            measure(given.program, far, Path(folder), journal, given.size) for journal in ("wal", "delete")
        )
    print_table(
        ["waits in ms: median; worst", "WAL", "rollback journal"], [[name, wal[name], rollback[name]] for name in wal]
    )


if __name__ == "__main__":
    main()
