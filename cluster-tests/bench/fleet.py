#!/usr/bin/env python3
"""Measures more real apps than memory: always on with the kernel's swap, against the mesh.

Run fleet-apps.sh first. Needs root, cgroup v1, haproxy, iproute2, and an idle machine without swap. All runs in a
network namespace without a way out. EMBERMESH_SECTION_KEY variables reach the agents.

Each arm of a row gets the same visits, one hard memory limit around all (apps, cached files, compressed pages, proxy
or agent), and one freshly mounted disk with all files and a swap of eight times the memory, or 5 GiB if that is less.
It starts and visits each app, slows the disk to 3,000 IOPS and 125 MB/s, warms up, and then measures.

rows:
  fits         24 apps, in a quarter more memory than they need
  2x, 4x       24 apps, in a half or a quarter of the memory that they need
  8x           48 apps or as many as the folder has, in an eighth, with all 5 GiB of swap
  no-swap      like 2x, without swap. "The six" are the most popular apps
  three-nodes  24 apps that need 1.5 times the memory of three hosts together, and the 12 most popular ones begin at
               the first, which gets all requests. The hosts are cgroups, and share one disk, its cached files and its
               swap. The warm-up always takes 300 s

arms:
  on           always on behind HAProxy, with plain swap
  on-zswap     the same, with zswap for about a third of the memory
  on-eager     the same, with zswap and a high swappiness, as `embermesh swap on` tunes a host
  mesh         an open mesh with only engine.swap set, on a host as `embermesh swap on` tunes it, but without encryption
  mesh-plain   the same, with plain swap
  secured      like mesh, but made by `embermesh init`, so that its services are confined
  half-off     in no-swap: only the more popular half of the apps is on
  fixed        in three-nodes: always on where each app begins, on hosts like the mesh's
  no-vetoes    in three-nodes: like mesh, with protocol.vetoes = false

The kernel sizes zswap in whole percents of the real machine's memory, so its size is rough on a large machine.
"""

import argparse
import json
import math
import os
import shlex
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from random import Random
from statistics import mean
from typing import NamedTuple

from fleet_arms import ARMS, DOOR, GIVE_UP_S, MOST_VISITED, App, fleet, get
from fleet_chart import draw
from fleet_host import Figures, Folder, Machine, is_attached, mount_disk, sh
from tables import print_table

VISITS_PER_S = 1
THINK_S = 0.5
USUAL_ARMS = ("on", "on-zswap", "on-eager", "mesh")
RARE_ARMS = ("mesh-plain", "secured")
COLUMNS = ("p50 ms", "p99 ms", "starts", "swap written MB", "disk requests")


class Row(NamedTuple):
    title: str
    # The fleet's size over the memory of all hosts.
    ratio: float
    arms: tuple[str, ...] = USUAL_ARMS
    # These run only if --arms names them.
    further_arms: tuple[str, ...] = RARE_ARMS
    further_columns: tuple[str, ...] = ()
    copies: int = 4
    hosts: int = 1
    # The swap's size over the memory, as far as its file allows. Eight is the default of `embermesh swap on`.
    swap_times: float = 8
    warm_up_s: float | None = None


ROWS = {
    "fits": Row("the apps fit in memory", 0.8),
    "2x": Row("twice the memory", 2),
    "4x": Row("four times the memory", 4, USUAL_ARMS + RARE_ARMS, ()),
    "8x": Row("eight times the memory", 8, copies=8, swap_times=math.inf),
    "no-swap": Row(
        "twice, without swap", 2, ("half-off", "mesh"), (), ("failed of the six", "starts of the six"), swap_times=0
    ),
    "three-nodes": Row(
        "1.5 times, on three nodes",
        1.5,
        ("fixed", "mesh", "no-vetoes"),
        (),
        ("at the end: on n1", "at the end: on n2", "at the end: on n3"),
        hosts=3,
        warm_up_s=300,
    ),
}


class Answer(NamedTuple):
    app: str
    at_s: float
    # Within its visit.
    nth: int
    # 0 if none came.
    status: int
    took_s: float


def run_row(name: str, args: argparse.Namespace, measured: dict[str, dict[str, Figures]]) -> bool:
    """Prints its table, adds its figures for the chart, and returns whether all arms were measured."""
    row = ROWS[name]
    arms = [arm for arm in args.arms or row.arms if arm in row.arms + row.further_arms]
    if not arms:
        return True
    apps = fleet(min(row.copies, copies_in(args.folder)), row.hosts)
    size_mb = sum(app.kind.size_mb for app in apps)
    memory_mb = round(size_mb / row.ratio / row.hosts)
    columns = COLUMNS + row.further_columns
    lines = []
    is_complete = True
    for arm in arms:
        try:
            figures = measure(name, arm, apps, memory_mb, args)
        except (RuntimeError, OSError, subprocess.CalledProcessError) as error:
            print(f"{name}, {arm}: not measured: {error}. See {args.folder.logs(name, arm)}", file=sys.stderr)
            lines.append([arm, "not measured", *[""] * len(columns)])
            is_complete = False
            continue
        print(f"{name}, {arm}:", "; ".join(f"{key} {shown(figures, key)}" for key in figures), file=sys.stderr)
        measured.setdefault(row.title, {})[arm] = figures
        failed = f"{shown(figures, 'failed')} of {shown(figures, 'requests')}"
        lines.append([arm, failed, *(shown(figures, key) for key in columns)])
    memory = f"{row.hosts} × {memory_mb:,}" if row.hosts > 1 else f"{memory_mb:,}"
    print_table([f"{name}: {len(apps)} apps of {size_mb:,} MB in {memory} MB", "failed", *columns], lines)
    return is_complete


def measure(row_name: str, arm_name: str, apps: list[App], memory_mb: int, args: argparse.Namespace) -> Figures:
    row = ROWS[row_name]
    recipe = ARMS[arm_name]
    random = Random(args.seed)
    began = time.monotonic()
    with ExitStack() as stack:
        machine = Machine(stack, args.folder, args.folder.logs(row_name, arm_name), row.hosts, memory_mb)
        if row.swap_times:
            machine.add_swap(row.swap_times * row.hosts * memory_mb, recipe.tuning())
        arm = recipe.start(machine, apps, args.program)
        arm.set_up()
        set_up_s = time.monotonic() - began
        print(f"{row_name}, {arm_name}: set up in {set_up_s:.0f} s, with {arm.placement()} servers", file=sys.stderr)
        machine.throttle()
        play(apps, random, row.warm_up_s or args.warm_up)
        machine.used_bytes.clear()
        before = machine.counters() | arm.counters()
        answers = play(apps, random, args.seconds)
        after = machine.counters() | arm.counters()
        containers = arm.containers()
        the_six = {app.name for app in apps[:MOST_VISITED]}
        figures = {
            **waits(answers),
            "failed of the six": sum(answer.status != 200 for answer in answers if answer.app in the_six),
            **{key: after[key] - before[key] for key in after},
            **machine.memory_figures(),
            **Counter("at the end: " + ("asleep" if each.get("asleep") else each["state"]) for each in containers),
            **{f"at the end: on {host.name}": n for host, n in zip(machine.hosts, arm.placement(), strict=True)},
            "set-up s": set_up_s,
            "host's load": os.getloadavg()[0],
        }
        if args.json:
            record = {"row": row_name, "arm": arm_name, "args": vars(args), "figures": figures}
            with open(args.json, "a") as file:
                print(json.dumps(record | {"containers": containers, "answers": answers}, default=str), file=file)
        return figures


def play(apps: list[App], random: Random, seconds: float) -> list[Answer]:
    """Visits come at random, however slow the earlier ones are. The n-th app gets 1/n of the first one's."""
    answers: list[Answer] = []
    visits = []
    began = time.monotonic()
    at_s = 0.0

    def visit(app: App, pages: list[str]) -> None:
        for nth, page in enumerate(pages):
            asked = time.monotonic()
            status, text = get(DOOR, page, app.headers())
            answers.append(Answer(app.name, asked - began, nth, status, time.monotonic() - asked))
            if status != 200:
                print(f"{app.name}{page}: {status} {text[:200]!r}", file=sys.stderr)
                return
            time.sleep(THINK_S)

    with ThreadPoolExecutor(256) as visitors:
        while (at_s := at_s + random.expovariate(VISITS_PER_S)) < seconds:
            [app] = random.choices(apps, [1 / n for n in range(1, len(apps) + 1)])
            time.sleep(max(0, began + at_s - time.monotonic()))
            visits.append(visitors.submit(visit, app, pages_of_visit(random, app)))
    for ended in visits:
        ended.result()
    return answers


def pages_of_visit(random: Random, app: App) -> list[str]:
    return [random.choice(app.kind.pages).format(random.randint(1, 20)) for _ in range(random.randint(2, 6))]


def waits(answers: list[Answer]) -> Figures:
    """A failed request ends its visit, and counts as if it had taken until the visitor gave up."""
    if not answers:
        raise RuntimeError("no visit came: give more --seconds")

    def times_ms(chosen: Iterable[Answer]) -> list[float]:
        return sorted(1000 * (answer.took_s if answer.status == 200 else GIVE_UP_S) for answer in chosen)

    every = times_ms(answers)
    firsts = times_ms(answer for answer in answers if answer.nth == 0)
    return {
        "requests": len(every),
        "failed": sum(answer.status != 200 for answer in answers),
        **{f"p{p} ms": every[len(every) * p // 100] for p in (50, 95, 99)},
        "mean ms": mean(every),
        "p90 of a visit's first, ms": firsts[len(firsts) * 9 // 10],
        **{f"% over {ms} ms": 100 * mean(took > ms for took in every) for ms in (250, 1000)},
    }


def shown(figures: Figures, key: str) -> str:
    digits = 1 if key.startswith(("%", "host")) else 0
    return f"{figures[key]:,.{digits}f}"


def copies_in(folder: Folder) -> int:
    with ExitStack() as stack:
        mount_disk(stack, folder)
        return len(list(folder.disk.glob("gitea*")))


def isolate(args: argparse.Namespace) -> None:
    """Runs this program again, with a network and mounts of its own."""
    if not args.inside:
        os.execvp("unshare", ["unshare", "--net", "--mount", sys.executable, *sys.argv, "--inside"])
    if len(Path("/proc/swaps").read_text().splitlines()) > 1 or is_attached(args.folder):
        raise SystemExit("error: the host has swap already, or another run has the disk")
    sh("ip", "link", "set", "lo", "up")
    # An exit undoes the swap, the cgroups and the kernel's settings.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program", type=os.path.abspath, help="a release build of embermesh")
    parser.add_argument("folder", type=lambda path: Folder(Path(path).resolve()), help="that of fleet-apps.sh")
    parser.add_argument("--only", nargs="+", choices=ROWS, default=list(ROWS), metavar="ROW", help="default: all")
    parser.add_argument("--arms", nargs="+", choices=ARMS, metavar="ARM", help="each runs in the rows that it suits")
    parser.add_argument("--seconds", type=float, default=150, help="that are measured (default: 150)")
    parser.add_argument("--warm-up", type=float, default=20, help="in seconds (default: 20)")
    parser.add_argument("--seed", type=int, default=1, help="default: 1")
    parser.add_argument("--json", metavar="FILE", help="gets a line for each arm, with every figure and request")
    parser.add_argument("--chart", type=Path, metavar="FILE", help="gets the response times, drawn as SVG")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    top = str(args.folder.top)
    if not os.access(args.program, os.X_OK):
        parser.error(f"{args.program} is no program: build it")
    if not Path(top, "disk.done").exists():
        parser.error(f"{top} has no apps: run fleet-apps.sh")
    if shlex.quote(top) != top:
        parser.error(f"the apps' scripts can't take a path like {top!r}: rename the folder")
    for arm in args.arms or []:
        if not any(arm in ROWS[name].arms + ROWS[name].further_arms for name in args.only):
            parser.error(f"the arm {arm} suits none of these rows: {', '.join(args.only)}")
    isolate(args)
    measured: dict[str, dict[str, Figures]] = {}
    are_complete = [run_row(name, args, measured) for name in args.only]
    if args.chart and measured:
        args.chart.write_text(draw(measured))
    sys.exit(0 if all(are_complete) else 1)


if __name__ == "__main__":
    main()
