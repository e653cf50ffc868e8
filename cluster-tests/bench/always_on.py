#!/usr/bin/env python3
"""Measures agents at default settings beside the same servers always on behind HAProxy.

Needs haproxy, 16 GB of memory, root, cgroup v1, and an idle machine without swap. It adds a swap file, and removes it.
docs/internals/benchmarks.md explains the phases and columns.
"""

import argparse
import os
import resource
import shutil
import signal
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from random import Random
from typing import NamedTuple

from agent import PATIENCE_S
from held_memory import containers_peak_mib, held_bytes, new_cgroup
from hosting import AlwaysOn, App, Hosting, Mesh, deployed
from sleep import SWAP_MB, swap_file
from slow_starts import stopping
from tables import print_table
from visitors import GIVE_UP_S, Call, Outcome, Streams, arrivals, insist, one_each, play

NODE_MIB = 1024
SMALL_MB = 30
# Nine tenths of the default limit.
NEAR_LIMIT_MB = 230
FITTING_APPS = [App(f"app{nth}", SMALL_MB, start_s=2) for nth in range(30)]
MANY_APPS = [App(f"app{nth}", 100, start_s=2) for nth in range(60)]
SLOW_S = 0.25
JOINS = {"in time": 0, "too late": 1 / 3}
WAITS = ["calls", "failed", "met a start", "otherwise slow", "p50 in ms", "p99 in ms", "waiting in s", "starts"]


class Bench(NamedTuple):
    program: str
    folder: Path
    seed: int
    seconds: float

    def steady_calls(self, apps: Sequence[App], seconds: float) -> list[Call]:
        return list(arrivals(Random(self.seed), apps, per_s=0.2, work_s=0.02, seconds=seconds))

    def fitting_pair(self) -> list[Hosting]:
        return [Mesh(self.program, self.folder, FITTING_APPS, [NODE_MIB] * 3), AlwaysOn(self.folder, FITTING_APPS)]


def memory(bench: Bench) -> None:
    """The same calls with room for all apps, with room for half of them, and with swap for the rest."""
    short_mib = 3 * NODE_MIB
    most_called = MANY_APPS[: short_mib // MANY_APPS[0].held_mb]
    roomy = Mesh(bench.program, bench.folder, MANY_APPS, [3 * NODE_MIB] * 3)
    short = Mesh(bench.program, bench.folder, MANY_APPS, [NODE_MIB] * 3)
    sleeping = Mesh(bench.program, bench.folder, MANY_APPS, [NODE_MIB] * 3)
    sleeping.settings["EMBERMESH_ENGINE_SWAP"] = f"{3 * NODE_MIB}MiB"
    rows = weigh(bench, "all fit", {roomy: None, AlwaysOn(bench.folder, MANY_APPS): None})
    rows += weigh(bench, "half fit", {short: None, AlwaysOn(bench.folder, most_called): None})
    with swap_file(bench.folder, 2 * SWAP_MB):
        rows += weigh(bench, "with swap", {sleeping: None, AlwaysOn(bench.folder, MANY_APPS): short_mib})
    print_table(["`memory`", *WAITS, "peak in MiB"], rows)


def weigh(bench: Bench, label: str, limits_mib: dict[Hosting, int | None]) -> list[list[str]]:
    """Gives all processes of each hosting one cgroup, with its limit. A mesh needs none, since it limits itself."""
    random = Random(bench.seed)
    warm_up = zipf_calls(random, 4 * bench.seconds)
    calls = zipf_calls(random, 6 * bench.seconds)

    def measure(hosting: Hosting) -> list[str]:
        play(hosting, warm_up)
        hosting.forget_starts()
        playing = threads.submit(play, hosting, calls)
        peak = 0
        while wait([playing], timeout=0.1).not_done:
            peak = max(peak, held_bytes(hosting.cgroups[0]))
        return [f"{label}: {hosting.label}", *waits(hosting, playing.result()), f"{peak >> 20:,}"]

    with ExitStack() as stack:
        for hosting, limit_mib in limits_mib.items():
            hosting.cgroups = [stack.enter_context(new_cgroup(limit_mib))] * (1 + len(hosting.apps))
        with deployed(*limits_mib), ThreadPoolExecutor(2 * len(limits_mib)) as threads:
            return list(threads.map(measure, limits_mib))


def zipf_calls(random: Random, seconds: float) -> list[Call]:
    """The n-th app gets a call every n seconds, on average."""
    ranked = enumerate(MANY_APPS, start=1)
    return [call for n, app in ranked for call in arrivals(random, [app], per_s=1 / n, work_s=0.02, seconds=seconds)]


def fit(bench: Bench) -> None:
    """Each load gets a mesh of its own, so that none inherits the evictions of another."""
    random = Random(bench.seed + 1)
    steady = bench.steady_calls(FITTING_APPS, bench.seconds)
    busy = list(arrivals(random, FITTING_APPS[:1], per_s=50, work_s=0.2, seconds=bench.seconds))
    loads: dict[str, tuple[list[Call], list[Call]]] = {
        "steady": (steady, []),
        "one app busy": (steady + busy, []),
        "open streams": (steady, one_each(FITTING_APPS, random)),
    }
    pairs = {label: bench.fitting_pair() for label in loads}
    rows = []
    with warm(*(hosting for pair in pairs.values() for hosting in pair)), ThreadPoolExecutor() as threads:
        for label, pair in pairs.items():
            played = {hosting: threads.submit(play_beside_streams, hosting, *loads[label]) for hosting in pair}
            for hosting, cells in played.items():
                rows.append([f"{label}: {hosting.label}", *cells.result()])
            for hosting in pair:
                hosting.stop()
    print_table(["`fit`", *WAITS, "live streams"], rows)


def restart(bench: Bench) -> None:
    """The two sides take turns, because their starts would compete for the processors."""
    calls = bench.steady_calls(FITTING_APPS, bench.seconds)
    visits = one_each(FITTING_APPS, Random(bench.seed + 1))
    rows = []
    for hosting in bench.fitting_pair():
        with deployed(hosting), ThreadPoolExecutor(len(visits)) as threads:
            hosting.stop()
            hosting.forget_starts()
            began = time.time()
            hosting.start()
            answers = [threads.submit(insist, hosting, visit, began + bench.seconds + GIVE_UP_S) for visit in visits]
            outcomes = play(hosting, calls)
            times = [at - began for answer in answers if (at := answer.result())]
            all_served = f"{max(times):.1f}" if len(times) == len(visits) else f"only {len(times)} apps"
            starts = hosting.starts()
            counts = [str(starts.total()), str(max(starts.values(), default=0))]
            rows.append([hosting.label, str(len(calls)), failures(outcomes), *counts, all_served])
    print_table(["`restart`", "calls", "failed", "starts", "most of one app", "s until all have answered"], rows)


def density(bench: Bench) -> None:
    with full_node(bench) as (mesh, running):
        print_table(["`density`", "apps running at once"], [[mesh.label, str(len(running))]])


def growth(bench: Bench) -> None:
    rows = []
    with full_node(bench) as (mesh, running), ThreadPoolExecutor() as threads:
        calls = [Call(app, work_s=0.5, give_up_s=PATIENCE_S) for app in running]
        loads = {
            "freed after the call": [call._replace(peak_mb=NEAR_LIMIT_MB) for call in calls],
            "kept": [call._replace(keep_mb=NEAR_LIMIT_MB) for call in calls],
        }
        for label, load in loads.items():
            mesh.forget_starts()
            playing = threads.submit(play, mesh, load)
            peak = containers_peak_mib(mesh.nodes[0].data, playing.done)
            outcomes = playing.result()
            took = f"{max(outcome.took_s for outcome in outcomes):.1f}"
            rows.append([label, str(len(load)), failures(outcomes), str(mesh.starts().total()), took, f"{peak:,}"])
    print_table(["`growth`", "calls", "failed", "starts", "s until all ended", f"peak in MiB, of {NODE_MIB:,}"], rows)


def join(bench: Bench) -> None:
    """The apps soon outgrow the first two nodes. The third joins as they begin to grow, or after some evictions."""
    rows = [[f"{label}: {name}", *cells] for label, share in JOINS.items() for name, *cells in join_after(bench, share)]
    print_table(["`join`", *WAITS], rows)


def join_after(bench: Bench, share_of_time: float) -> list[list[str]]:
    seconds = 4 * bench.seconds
    first_mb = 60
    last_mb = 200
    apps = [App(f"app{nth}", first_mb, start_s=2) for nth in range(12)]
    steady = bench.steady_calls(apps, seconds)
    calls = [call._replace(keep_mb=first_mb + (last_mb - first_mb) * call.at_s / seconds) for call in steady]
    meshes = [Mesh(bench.program, bench.folder, apps, [512, 1024], vetoes=vetoes) for vetoes in (True, False)]
    hostings = [*meshes, AlwaysOn(bench.folder, apps)]
    with warm(*hostings), ThreadPoolExecutor(len(hostings)) as threads:
        played = {hosting: threads.submit(play, hosting, calls) for hosting in hostings}
        time.sleep(seconds * share_of_time)
        for mesh in meshes:
            mesh.add_node(4096)
        for mesh in meshes:
            mesh.await_members()
        return [[hosting.label, *waits(hosting, outcomes.result())] for hosting, outcomes in played.items()]


@contextmanager
def warm(*hostings: Hosting) -> Iterator[None]:
    """Deploys the apps, and calls each once in turn. The starts until then don't count."""

    def call_in_turn(hosting: Hosting) -> None:
        for app in hosting.apps:
            if not insist(hosting, Call(app.name), time.time() + PATIENCE_S):
                raise SystemExit(f"error: {app.name} of `{hosting.label}` does not answer after {PATIENCE_S} s")

    with deployed(*hostings):
        with ThreadPoolExecutor(len(hostings)) as threads:
            list(threads.map(call_in_turn, hostings))
        for hosting in hostings:
            hosting.forget_starts()
        yield


@contextmanager
def full_node(bench: Bench) -> Iterator[tuple[Mesh, list[str]]]:
    """Opens a stream to one app after another until one fails. Yields the apps that then ran, without the streams."""
    apps = [App(f"app{nth}", SMALL_MB, start_s=0) for nth in range(NODE_MIB // SMALL_MB)]
    mesh = Mesh(bench.program, bench.folder, apps, [NODE_MIB])
    with deployed(mesh):
        with closing(Streams(mesh)) as streams:
            for app in apps:
                streams.open(Call(app.name)).wait()
                if app.name not in streams.heard_at:
                    break
            running = streams.live()
        if not running:
            raise SystemExit("error: no app runs on an empty node; try `embermesh doctor`")
        yield mesh, running


def play_beside_streams(hosting: Hosting, calls: Sequence[Call], tabs: Sequence[Call]) -> list[str]:
    with closing(Streams(hosting)) as streams:
        for tab in tabs:
            streams.open(tab)
        cells = waits(hosting, play(hosting, calls))
        return [*cells, f"{len(streams.live())} of {len(tabs)}" if tabs else ""]


def waits(hosting: Hosting, outcomes: Sequence[Outcome]) -> list[str]:
    """The cells under `WAITS`."""
    waited_s = sorted(outcome.waited_s for outcome in outcomes)
    return [
        f"{len(outcomes):,}",
        failures(outcomes),
        str(sum(outcome.met_a_start for outcome in outcomes)),
        str(sum(it.waited_s > SLOW_S for it in outcomes if not it.failure and not it.met_a_start)),
        f"{waited_s[len(waited_s) // 2] * 1000:,.1f}",
        f"{waited_s[len(waited_s) * 99 // 100] * 1000:,.0f}",
        f"{sum(waited_s):,.1f}",
        str(hosting.starts().total()),
    ]


def failures(outcomes: Sequence[Outcome]) -> str:
    kinds = Counter(outcome.failure for outcome in outcomes if outcome.failure)
    return ", ".join(f"{count} ({kind})" for kind, count in kinds.most_common()) or "0"


def on_interrupt(*_: object) -> None:
    """Only the first signal counts, so that a second can't cut the clean-up short."""
    if not stopping.is_set():
        stopping.set()
        raise SystemExit(130)


def main() -> None:
    phases = {phase.__name__: phase for phase in (memory, fit, restart, density, growth, join)}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=os.path.abspath, help="a release build of embermesh")
    parser.add_argument("--only", nargs="+", choices=phases, default=phases)
    parser.add_argument("--seed", type=int, default=1, help="of the load (default: 1)")
    parser.add_argument("--seconds", type=int, default=15, help="of each load, or a multiple (default: 15)")
    args = parser.parse_args()
    if args.seconds < 2:
        parser.error(f"--seconds must be at least 2, not {args.seconds}")
    for needed in ("haproxy", args.program):
        if not shutil.which(needed):
            parser.error(f"`{needed}` was not found: install or build it")
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    for interrupt in (signal.SIGINT, signal.SIGTERM):
        signal.signal(interrupt, on_interrupt)
    for name in args.only:
        with tempfile.TemporaryDirectory(dir="/var/tmp") as folder:
            phases[name](Bench(args.program, Path(folder), args.seed, args.seconds))


if __name__ == "__main__":
    main()
