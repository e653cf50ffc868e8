#!/usr/bin/env python3
"""Measures warm calls of functions beside nginx. Needs wrk and nginx, and a machine that does nothing else."""

import argparse
import getpass
import json
import os
import random
import resource
import shlex
import shutil
import subprocess
import tempfile
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import NamedTuple

from agent import ACTION, ACTIONS, BLOCKING, WAIT, builtin, free_port, holder, serving, warm_agent, warm_function

FUNCTIONS = [1, 10, 100, 1000]
LEASED = [1, 16]
NGINX = """
daemon off; master_process off; user {user}; pid {folder}/nginx-{port}.pid; error_log stderr;
events {{ worker_connections 8192; }}
http {{
    access_log off; keepalive_requests 100000000;
    proxy_http_version 1.1; proxy_set_header Connection "";
    {upstreams}
    server {{ listen 127.0.0.1:{port}; {locations} }}
}}
"""
UPSTREAM = "upstream f{0} {{ server {1}; keepalive 600; keepalive_requests 100000000; }}\n"
LOCATION = "location = /f{0} {{ proxy_pass http://f{0}/run; }}\n"
ONWARD = "location / { proxy_pass http://f0; }"
# Calls the paths in turn.
WRK = """
local requests, last = {{}}, 0
function init()
    for n, path in ipairs({{ {paths} }}) do requests[n] = wrk.format("POST", path, nil, [[{body}]]) end
end
function request() last = last % #requests + 1; return requests[last] end
function done(summary, latency)
    local failed = summary.errors.status + summary.errors.read + summary.errors.timeout
    if failed > 0 then io.stderr:write("warning: ", failed, " calls at port ", wrk.port, " failed\\n") end
    local rate = (summary.requests - summary.errors.status) / summary.duration * 1e6
    print(latency:percentile(50), latency:percentile(99), rate, summary.requests)
end
"""
# What an agent sends to a container, so that the function does the same work behind every proxy.
RUN = {
    "namespace": "guest",
    "action_name": "/guest/noop",
    "action_version": "0.0.1",
    "activation_id": "0" * 32,
    "transaction_id": "0" * 32,
    "deadline": "9999999999999",
    "value": {},
}
# A port, the paths to call there, and the body.
Target = tuple[int, list[str], object]


class Figures(NamedTuple):
    p50_us: float
    p99_us: float
    # Successful calls a second.
    rate: float
    # The whole machine's processor time for a call.
    user_us: float
    kernel_us: float


Runs = dict[str, list[Figures]]


def processor_us() -> tuple[float, float]:
    """The time that all cores have spent in user space and in the kernel."""
    user, nice, system, _idle, _iowait, irq, softirq = map(int, Path("/proc/stat").read_text().split()[1:8])
    tick_us = 1e6 / os.sysconf("SC_CLK_TCK")
    return (user + nice) * tick_us, (system + irq + softirq) * tick_us


def wrk(folder: Path, target: Target, connections: int, seconds: int, *options: str) -> Figures:
    (port, paths, body), script = target, folder / "post.lua"
    script.write_text(WRK.format(paths=json.dumps(paths)[1:-1], body=json.dumps(body, separators=(",", ":"))))
    command = ["wrk", *options, "-t1", f"-c{connections}", f"-d{seconds}s", f"-s{script}", f"http://127.0.0.1:{port}"]
    before = processor_us()
    p50_us, p99_us, rate, calls = map(float, subprocess.check_output(command, text=True).splitlines()[-1].split())
    user_us, kernel_us = ((end - start) / max(calls, 1) for start, end in zip(before, processor_us(), strict=True))
    return Figures(p50_us, p99_us, rate, user_us, kernel_us)


def print_table(headings: list[str], rows: Iterable[list[str]]) -> None:
    for row in [headings, ["---"] * len(headings), *rows]:
        print("|", " | ".join(row), "|")
    print(flush=True)


def print_by_functions(title: str, counts: list[int], rows: dict[str, list[str]]) -> None:
    print_table([title, *(f"{count:,}" for count in counts)], ([name, *row] for name, row in rows.items()))


def in_turns(
    folder: Path, targets: dict[str, Target], connections: int, rounds: int, seconds: int, *options: str
) -> Runs:
    runs: Runs = {name: [] for name in targets}
    for _ in range(rounds):
        # The order changes, because a target's work can reach into the next one's time.
        for name in random.sample(list(targets), len(targets)):
            runs[name].append(wrk(folder, targets[name], connections, seconds, *options))
    return runs


def middle(runs: Sequence[Figures], figure: str) -> str:
    return f"{median(getattr(run, figure) for run in runs):,.0f}"


def ratio(runs: Sequence[Figures], others: Sequence[Figures], figure: str) -> str:
    own, other = (median(getattr(run, figure) for run in each) for each in (runs, others))
    return f"{own / other:.2f}"


@contextmanager
def nginx(folder: Path, servers: Sequence[str], locations: str | None = None) -> Iterator[int]:
    """Yields the port. Without `locations`, /f0, /f1 and so on call /run of the servers."""
    port, user = free_port(), getpass.getuser()
    upstreams = "".join(UPSTREAM.format(*numbered) for numbered in enumerate(servers))
    locations = locations or "".join(map(LOCATION.format, range(len(servers))))
    config = folder / f"nginx-{port}.conf"
    config.write_text(NGINX.format(user=user, folder=folder, port=port, upstreams=upstreams, locations=locations))
    with serving(["nginx", "-c", str(config)], port):
        yield port


def sockets(data: Path, name: str = "socket") -> set[str]:
    return {f"unix:{path}" for path in data.glob(f"containers/*/{name}")}


def noop_table(program: str, folder: Path, rounds: int, seconds: int) -> None:
    with warm_agent([program], folder / "noop") as api:
        (socket,), bare = sockets(folder / "noop"), free_port()
        bare_proxy = [program, "__proxy", f"127.0.0.1:{bare}", socket.removeprefix("unix:")]
        with nginx(folder, [socket]) as proxy, serving(bare_proxy, bare):
            targets: dict[str, Target] = {
                "bare proxy": (bare, ["/run"], RUN),
                "nginx": (proxy, ["/f0"], RUN),
                "Embermesh": (api.port, [BLOCKING], {}),
            }
            one, many = (in_turns(folder, targets, connections, rounds, seconds) for connections in (1, 64))
        durable = [wrk(folder, (api.port, [ACTION], {}), 64, seconds) for _ in range(rounds)]

    def row(label: str, runs: Runs, figure: str) -> list[str]:
        values = [middle(runs[name], figure) for name in targets]
        return [label, *values, ratio(runs["Embermesh"], runs["nginx"], figure)]

    rows = [
        row("1 connection, p50 in µs", one, "p50_us"),
        row("1 connection, p99 in µs", one, "p99_us"),
        row("64 connections, calls a second", many, "rate"),
        row("64 connections, p99 in µs", many, "p99_us"),
        ["64 connections, durable 202s a second", "", "", middle(durable, "rate"), ""],
    ]
    print_table(["warm no-op", *targets, "Embermesh / nginx"], rows)


def tps_table(program: str, kind: str, folder: Path, rounds: int, seconds: int) -> None:
    bare = {"kind": "native:1", "code": f"#!/bin/sh\nexec {shlex.quote(program)} __function\n"}
    code, socket = (bare, "socket.n") if kind == "bare" else (builtin("sleep"), "socket")
    rows: dict[str, list[str]] = defaultdict(list)
    with warm_agent([program], folder / kind, 2 * max(FUNCTIONS)) as api:
        of_noop = sockets(folder / kind, socket)
        for before, count in pairwise([0, *FUNCTIONS]):
            for n in range(before, count):
                warm_function(api, f"f{n}", code)
            # The agent would close the idle connection. The next call opens another.
            api.close()
            with nginx(folder, sorted(sockets(folder / kind, socket) - of_noop)) as proxy:
                targets: dict[str, Target] = {
                    "nginx": (proxy, [f"/f{n}" for n in range(count)], {**RUN, "value": {"ms": 20}}),
                    "Embermesh": (api.port, [f"{ACTIONS}f{n}{WAIT}" for n in range(count)], {"ms": 20}),
                }
                runs = in_turns(folder, targets, 500, rounds, seconds)
            for name, own in runs.items():
                rows[name].append(f"{middle(own, 'rate')} ({middle(own, 'user_us')} + {middle(own, 'kernel_us')})")
            rows["Embermesh / nginx"].append(ratio(runs["Embermesh"], runs["nginx"], "rate"))
    print_by_functions(f"{kind} functions", FUNCTIONS, rows)


def lease_table(program: str, folder: Path, rounds: int, seconds: int) -> None:
    rows: dict[str, list[str]] = defaultdict(list)
    mesh, data = free_port(), folder / "owner"
    with warm_agent([program], data, 2 * max(LEASED), mesh) as owner, holder([program], folder / "peer", mesh) as peer:
        of_noop = sockets(data)
        for before, count in pairwise([0, *LEASED]):
            for n in range(before, count):
                warm_function(owner, f"f{n}", builtin("echo"))
            owner.close()
            locations, actions = [f"/f{n}" for n in range(count)], [f"{ACTIONS}f{n}{WAIT}" for n in range(count)]
            with nginx(folder, sorted(sockets(data) - of_noop)) as a, nginx(folder, [f"127.0.0.1:{a}"], ONWARD) as b:
                targets: dict[str, Target] = {
                    "local": (owner.port, actions, {}),
                    "leased": (peer.port, actions, {}),
                    "nginx": (a, locations, RUN),
                    "nginx twice": (b, locations, RUN),
                }
                runs = in_turns(folder, targets, 64, rounds, seconds)
            for one_hop, two_hops in [("local", "leased"), ("nginx", "nginx twice")]:
                rows[one_hop].append(middle(runs[one_hop], "rate"))
                rows[two_hops].append(middle(runs[two_hops], "rate"))
                rows[f"{two_hops} / {one_hop}"].append(ratio(runs[two_hops], runs[one_hop], "rate"))
    print_by_functions("no-op functions", LEASED, rows)


@contextmanager
def on_core(core: int) -> Iterator[None]:
    """Processes that start meanwhile stay on that core."""
    before = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {core})
    try:
        yield
    finally:
        os.sched_setaffinity(0, before)


def remote_owner_table(program: str, folder: Path, rounds: int, seconds: int) -> None:
    """The load and the node that it calls have one core. The owner has another, as on a host of its own."""
    rows: dict[str, list[str]] = defaultdict(list)
    mesh, cores, containers = free_port(), os.sched_getaffinity(0), 2 * max(LEASED)
    with (
        on_core(max(cores)),
        warm_agent([program], folder / "remote", containers, mesh) as owner,
        on_core(min(cores)),
        warm_agent([program], folder / "alone", containers) as alone,
        holder([program], folder / "holder", mesh) as peer,
    ):
        for before, count in pairwise([0, *LEASED]):
            for api in (owner, alone):
                for n in range(before, count):
                    warm_function(api, f"f{n}", builtin("echo"))
                api.close()
            actions = [f"{ACTIONS}f{n}{WAIT}" for n in range(count)]
            targets: dict[str, Target] = {"local": (alone.port, actions, {}), "leased": (peer.port, actions, {})}
            runs = in_turns(folder, targets, 64, rounds, seconds)
            for name, own in runs.items():
                rows[name].append(middle(own, "rate"))
            rows["leased / local"].append(ratio(runs["leased"], runs["local"], "rate"))
    print_by_functions("no-op functions, a core for each node", LEASED, rows)


def direct_table(program: str, rounds: int, seconds: int) -> None:
    """wrk can't call a Unix socket, so `embermesh bench` makes this load."""
    functions = ",".join(str(count) for count in FUNCTIONS for _ in range(rounds))
    command = [program, "bench", "tps", "--json", "--duration", f"{seconds}s", "--functions", functions]
    rows = json.loads(subprocess.check_output(command))["rows"]
    if failures := {row["first_failure"] for row in rows if row["failed"]}:
        print("warning: calls failed:", *failures)

    def rate(name: str, count: int) -> str:
        return f"{median(row['per_second'] for row in rows if (row['name'], row['functions']) == (name, count)):,.0f}"

    rates = {name: [rate(name, count) for count in FUNCTIONS] for name in ("direct", "local")}
    print_by_functions("built-in functions, by `bench tps`", FUNCTIONS, rates)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", help="a release build of embermesh")
    parser.add_argument("--rounds", type=int, default=5, help="for a median; no-ops get more (default: 5)")
    parser.add_argument("--seconds", type=int, default=2, choices=range(1, 21), metavar="1..20", help="default: 2")
    args = parser.parse_args()
    for needed in ("wrk", "nginx", args.program):
        if not shutil.which(needed):
            parser.error(f"`{needed}` was not found: install or build it")
    args.program = str(Path(shutil.which(args.program) or args.program).resolve())
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    # /tmp may be in memory, where nothing is durable.
    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder:
        noop_table(args.program, Path(folder), 2 * args.rounds, args.seconds)
        for kind in ("bare", "built-in"):
            tps_table(args.program, kind, Path(folder), args.rounds, args.seconds)
        lease_table(args.program, Path(folder), 2 * args.rounds, args.seconds)
        remote_owner_table(args.program, Path(folder), args.rounds, args.seconds)
    direct_table(args.program, args.rounds, args.seconds)


if __name__ == "__main__":
    main()
