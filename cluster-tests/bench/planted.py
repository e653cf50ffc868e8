#!/usr/bin/env python3
"""Plants each bug in real agents, and expects a scenario that ships with `embermesh chaos` to catch it.

    cargo build --features embermesh-node/mutations --target-dir target/planted
    cluster-tests/bench/planted.py target/planted/debug/embermesh

It needs Docker, and some minutes. Further arguments name the bugs to plant. The same run must pass without its bug.
The other planted bugs are left to the gates of the simulations.
"""

import json
import os
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor

SEEDS = 12
CATCHES = {
    "lost-permits": "NewHomeLendsAtOnce PermitsNeverLapse OldGrantTaken",
    "moments": "RestartForgetsEpoch OldEpochServed PromisedBeforeDisk",
    "lost-replies": "DuplicateTakesTwoSlots RunTwice JoinedRunsAgain",
    "late-messages": "RenewsExpired FenceUnchecked ReleaseIgnoresFence BusyTakenBack",
    "tight-margins": "NoGrace CountsFromLastSend",
    "old-vetoes": "OldRoundVeto VetoIgnored",
    "full-pool": "StageStarves RevivedByGossip",
    "long-runs": "BusyLeaked CommitWithoutRecheck",
    "split-limits": "ExcessStays MinorityServes",
    "rate": "RefusesWithoutPoll",
    "takeover": "WitnessVotesTwice DispatchBeforeCopy",
    "schedule": "TickBeforeCopy InheritedTickFires ClockRepeatsTicks MissInSilence",
    "new-backup": "LoserDropsUncopied",
    "spare-permits": "SparePermitsKept",
    "orphans": "RemovalForgotten",
}


def broken(scenario: str, seed: int, bug: str | None) -> list[str]:
    """The invariants that one run breaks, without missed expectations."""
    with tempfile.TemporaryDirectory() as folder:
        chaos, file = [sys.argv[1], "--output", "json", "chaos"], f"{folder}/scenario.toml"
        subprocess.run([*chaos, "example", scenario, file], check=True)
        run = [*chaos, "run", "--scenario", file, "--seed", str(seed), "--report", f"{folder}/report"]
        planted = {"PLANTED_BUG": bug} if bug else {}
        ended = subprocess.run(run, env=os.environ | planted, capture_output=True, check=False)
    checks = json.loads(ended.stdout or "[]")
    return sorted({c["name"].split("_")[0] for c in checks if c["verdict"] == "violated" and "_" in c["name"]})


def is_caught(scenario: str, bug: str) -> bool:
    for seed in range(SEEDS):
        if names := broken(scenario, seed, bug):
            if anyway := broken(scenario, seed, None):
                print(f"{scenario} with seed {seed} breaks {', '.join(anyway)} WITHOUT A BUG", flush=True)
                return False
            print(f"{bug}: {scenario} with seed {seed} breaks {', '.join(names)}", flush=True)
            return True
    print(f"{bug}: NOT CAUGHT by {scenario} in {SEEDS} seeds", flush=True)
    return False


if __name__ == "__main__":
    cases = [(scenario, bug) for scenario, bugs in CATCHES.items() for bug in bugs.split()]
    with ThreadPoolExecutor(3) as pool:
        results = [pool.submit(is_caught, scenario, bug) for scenario, bug in cases if bug in (sys.argv[2:] or [bug])]
    sys.exit(not results or not all(result.result() for result in results))
