#!/usr/bin/env python3
"""Measures builds of embermesh in alternating runs, as ratios to the first. Needs wrk, and an otherwise idle machine.

Give the first program twice to see the noise.
"""

import argparse
import resource
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from agent import ACTIONS, BLOCKING, WAIT, builtin, free_port, holder, warm_agent, warm_function
from tables import Figures, Runs, Target, in_turns, middle, print_table

FUNCTIONS = 100
# A heading, the runs under it, and the figure to show.
Column = tuple[str, Runs, str]


def local(programs: dict[str, str], folder: Path, rounds: int) -> list[Column]:
    with ExitStack() as stack:
        apis = {n: stack.enter_context(warm_agent([p], folder / n, 2 * FUNCTIONS)) for n, p in programs.items()}
        noops: dict[str, Target] = {name: (api.port, [BLOCKING], {}) for name, api in apis.items()}
        one, many = (in_turns(folder, noops, connections, rounds, 1) for connections in (1, 64))
        for api in apis.values():
            # The agent has closed the idle connection. The next call opens another.
            api.close()
            api.connect()
            for n in range(FUNCTIONS):
                warm_function(api, f"f{n}", builtin("sleep"))
        paths = [f"{ACTIONS}f{n}{WAIT}" for n in range(FUNCTIONS)]
        sleeps = in_turns(folder, {name: (api.port, paths, {"ms": 20}) for name, api in apis.items()}, 500, rounds, 1)
    return [
        ("1 connection, p50", one, "p50_us"),
        ("its p99", one, "p99_us"),
        ("64 connections, rate", many, "rate"),
        (f"{FUNCTIONS} functions of 20 ms, rate", sleeps, "rate"),
    ]


def leased(programs: dict[str, str], folder: Path, rounds: int) -> list[Column]:
    targets: dict[str, Target] = {}
    with ExitStack() as stack:
        for name, program in programs.items():
            mesh = free_port()
            stack.enter_context(warm_agent([program], folder / name, 1, mesh))
            peer = stack.enter_context(holder([program], folder / f"{name}-holder", mesh))
            targets[name] = (peer.port, [BLOCKING], {})
        one, many = (in_turns(folder, targets, connections, rounds, 1) for connections in (1, 64))
    return [("leased, 1 connection, p50", one, "p50_us"), ("leased, 64 connections, rate", many, "rate")]


def ratio(runs: Sequence[Figures], others: Sequence[Figures], figure: str) -> str:
    """The machine's speed drifts, so a ratio compares the runs of one round."""
    return f"{median(getattr(a, figure) / getattr(b, figure) for a, b in zip(runs, others, strict=True)):.2f}"


def show(columns: Sequence[Column]) -> None:
    first, *others = columns[0][1]
    rows = [[first, *(middle(runs[first], figure) for _, runs, figure in columns)]]
    rows += [[name, *(ratio(runs[name], runs[first], figure) for _, runs, figure in columns)] for name in others]
    print_table(["build", *(heading for heading, _, _ in columns)], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", nargs="+", type=Path)
    parser.add_argument("--rounds", type=int, default=9, help="of a second each (default: 9)")
    parser.add_argument("--leased", action="store_true", help="measure calls through a lease")
    args = parser.parse_args()
    programs = {f"{n}-{path.name}": str(path.resolve(strict=True)) for n, path in enumerate(args.programs, 1)}
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder:
        show((leased if args.leased else local)(programs, Path(folder), args.rounds))


if __name__ == "__main__":
    main()
