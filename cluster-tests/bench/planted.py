#!/usr/bin/env python3
"""Plants each bug in real agents, and expects a scenario that ships with `embermesh chaos` to catch it.

    cargo build --features embermesh-node/mutations --target-dir target/planted
    cluster-tests/bench/planted.py target/planted/debug/embermesh

It needs Docker, and some minutes. Further arguments name the bugs to plant. The same run must pass without its bug.
Two scenarios are changed for their bug: see `DEAD_HOME` and `quiet_peers`.
The other planted bugs are left to the gates of the simulations.

A shipped program has no bugs to plant. With `--shipped` it runs and judges all scenarios, and only the agents that get
a bug are of the other build.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

SEEDS = 12
CATCHES = {
    "lost-permits": "PermitsNeverLapse OldGrantTaken",
    "lost-permits with a dead home": "NewHomeLendsAtOnce",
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
    "catch-up": "TickBeforeCopy",
    "schedule": "InheritedTickFires ClockRepeatsTicks MissInSilence",
    "new-backup": "LoserDropsUncopied",
    "spare-permits": "SparePermitsKept",
    "volumes": "GiverStillStarts GivesStaleCopy",
    "failover": "KeeperLeaseNeverEnds",
    "broken-servers": "BrokenServerUnnoticed UnreadyStays",
    "streams": "PausedUnderStream StreamLosesSlot StreamOutlastsGrace HangUpUnnoticed BrokenBodyEnds",
    "sick-node": "HeartbeatIsEnough NeverRelays",
    "restarts": "AdoptedOnOldPermit",
    "orphans": "RemovalForgotten",
}
# A home that restarts mostly begins its table before it sees its peers, and then waits for them even with the bug.
# So the home n2 stays dead, and a node that has long known the other takes over while that one's permits hold.
DEAD_HOME = [
    "--set=duration=12s",
    "--set=mesh.settings.protocol.permit_ttl=10s",
    "--set=workload.limits.containers=3",
    """--set=workload.actions=[
        {name = "a1", runs_at = "n1", called_at = ["n1"], concurrency = 50},
        {name = "b1", runs_at = "n1", called_at = ["n1"], concurrency = 50},
        {name = "c1", runs_at = "n1", called_at = ["n1"], concurrency = 50},
        {name = "a3", runs_at = "n3", called_at = ["n3"], concurrency = 50},
        {name = "b3", runs_at = "n3", called_at = ["n3"], concurrency = 50},
        {name = "c3", runs_at = "n3", called_at = ["n3"], concurrency = 50},
    ]""",
    """--set=faults=[
        {kind = "kill", at = "3s", for = "7s", nodes = ["n2"]},
        {kind = "message", at = "3s", for = "6s", nodes = ["n1", "n3"], messages = ["quota"], how = "drop"},
    ]""",
]


@dataclass
class Programs:
    with_bugs: str
    shipped: str | None


def quiet_peers(folder: str) -> list[str]:
    """Changes `rate`: five nodes get one call each and keep their spare permits, and then n1 passes the limit.

    P4 allows a throttle from 90 % of the limit. Random calls seldom leave more than the other 10 % spare.
    """
    calls = [f"spread,n{node}" for node in range(2, 7)] + ["hot,n1"] * 50
    with open(f"{folder}/trace.csv", "w") as trace:
        trace.write("at_ms,action,node\n" + "".join(f"{125 * nth},{call}\n" for nth, call in enumerate(calls)))
    return [
        f"--set=workload.trace={trace.name}",
        "--set=workload.limits.invocations_per_minute=39",
        "--set=mesh.settings.protocol.permit_ttl=1m",
    ]


def broken(programs: Programs, scenario: str, seed: int, bug: str | None) -> list[str] | None:
    """The invariants that one run breaks, without missed expectations. None if the run gives no verdicts."""
    with tempfile.TemporaryDirectory() as folder:
        chaos, file = [programs.shipped or programs.with_bugs, "--output", "json", "chaos"], f"{folder}/scenario.toml"
        subprocess.run([*chaos, "example", scenario.split()[0], file], check=True)
        run = [*chaos, "run", "--scenario", file, "--seed", str(seed), "--report", f"{folder}/report"]
        if scenario == "rate":
            run += quiet_peers(folder)
        elif scenario == "lost-permits with a dead home":
            run += DEAD_HOME
        planted = {"PLANTED_BUG": bug} if bug else {}
        if programs.shipped and bug:
            run += ["--agent-program", programs.with_bugs]
        elif programs.shipped:
            # An agent that can plant bugs refuses to start with an unknown one.
            planted = {"PLANTED_BUG": "NoneInAShippedProgram"}
        ended = subprocess.run(run, env=os.environ | planted, capture_output=True, text=True, check=False)
    if not ended.stdout:
        print(f"{scenario} with seed {seed} and {bug or 'no bug'} gives no verdicts: {ended.stderr}", flush=True)
        return None
    checks = json.loads(ended.stdout)
    return sorted({c["name"].split("_")[0] for c in checks if c["verdict"] == "violated" and "_" in c["name"]})


def catching_seed(programs: Programs, scenario: str, bug: str) -> int | None:
    for seed in range(SEEDS):
        if names := broken(programs, scenario, seed, bug):
            print(f"{bug}: {scenario} with seed {seed} breaks {', '.join(names)}", flush=True)
            return seed
    print(f"{bug}: NOT CAUGHT by {scenario} in {SEEDS} seeds", flush=True)
    return None


def passes_without_bug(programs: Programs, scenario: str, seed: int) -> bool:
    if names := broken(programs, scenario, seed, None):
        print(f"{scenario} with seed {seed} breaks {', '.join(names)} WITHOUT A BUG", flush=True)
    return names == []


def main() -> None:
    scenarios = {bug: scenario for scenario, bugs in CATCHES.items() for bug in bugs.split()}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--shipped", help="a build without planted bugs")
    parser.add_argument("program", type=os.path.abspath, help="a build with the feature `mutations`")
    parser.add_argument("bugs", nargs="*", default=list(scenarios), help="the default is all")
    args = parser.parse_args()
    if unknown := set(args.bugs) - set(scenarios):
        parser.error(f"no scenario catches {', '.join(sorted(unknown))}; choose from {', '.join(scenarios)}")
    programs = Programs(args.program, args.shipped)
    with ThreadPoolExecutor(3) as pool:
        seeds = list(pool.map(lambda bug: catching_seed(programs, scenarios[bug], bug), args.bugs))
        caught = [(scenarios[bug], seed) for bug, seed in zip(args.bugs, seeds, strict=True) if seed is not None]
        passed = list(pool.map(lambda run: passes_without_bug(programs, *run), sorted(set(caught))))
    print(f"{len(caught)} of {len(seeds)} bugs are caught; {sum(passed)} of {len(passed)} runs pass without a bug")
    sys.exit(None in seeds or not all(passed))


if __name__ == "__main__":
    main()
