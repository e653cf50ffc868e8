#!/usr/bin/env python3
"""Counts the instructions of one warm call in the agent with valgrind, and fails above a bound.

Only the call's two tasks are counted, so neither the machine's load nor background work changes the figure.
The packaged program has no symbols to find them by, so `--whole` counts all that the agent does meanwhile.
"""

import argparse
import tempfile
from pathlib import Path

from agent import BLOCKING, call, warm_agent

TASKS = ["embermesh_node::api::server::connection", "embermesh_http::multiplex::caller::drive"]
# Unoptimised, serde's loop over a text's bytes would be half of the count, and hide the rest.
LEFT_OUT = "serde_json::ser::format_escaped_str_contents"
FEW, MANY = 50, 550
# With more calls, the differences between two starts of the agent count less.
MANY_FOR_WHOLE = 2050


def count(program: str, calls: int, whole: bool) -> int:
    with tempfile.TemporaryDirectory() as folder:
        profile = Path(folder, "profile")
        toggles = [f"--toggle-collect={name}" for name in [*(task + "::{{closure}}" for task in TASKS), LEFT_OUT]]
        # Cachegrind tracks no calls, which makes it much faster.
        tool, options = ("cachegrind", ["--cache-sim=no"]) if whole else ("callgrind", toggles)
        valgrind = ["valgrind", f"--tool={tool}", *options, f"--{tool}-out-file={profile}"]
        with warm_agent([*valgrind, f"--log-file={folder}/log", program], Path(folder, "data")) as api:
            for _ in range(calls):
                call(api, "POST", BLOCKING, {})
        return int(profile.read_text().rpartition("summary:" if whole else "totals:")[2])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", help="the embermesh binary")
    parser.add_argument("bound", type=int, help="instructions per call")
    parser.add_argument("--whole", action="store_true", help="count all tasks and threads")
    args = parser.parse_args()
    many = MANY_FOR_WHOLE if args.whole else MANY
    per_call = (count(args.program, many, args.whole) - count(args.program, FEW, args.whole)) // (many - FEW)
    print(f"{per_call} instructions per warm call; the bound is {args.bound}")
    if per_call > args.bound:
        raise SystemExit("error: the warm path has become heavier: make it lighter, or raise the bound and say why")
    if per_call < args.bound // 2:
        raise SystemExit(f"error: that is less than half the bound: lower it, or check that {TASKS} serve calls")


if __name__ == "__main__":
    main()
