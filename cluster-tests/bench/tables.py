#!/usr/bin/env python3
"""Makes the tables of docs/performance.md in one run. Needs wrk and nginx, and a machine that does nothing else."""

import argparse
import getpass
import json
import resource
import shutil
import subprocess
import tempfile
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median

from agent import ACTION, ACTIONS, BLOCKING, WAIT, free_port, serving, warm_agent, warm_function

FUNCTIONS = [1, 10, 100, 1000]
NGINX = """
daemon off; master_process off; user {user}; pid {folder}/nginx.pid; error_log stderr;
events {{ worker_connections 8192; }}
http {{
    access_log off; keepalive_requests 100000000;
    proxy_http_version 1.1; proxy_set_header Connection "";
    {upstreams}
    server {{ listen 127.0.0.1:{port}; {locations} }}
}}
"""
UPSTREAM = "upstream f{0} {{ server unix:{1}; keepalive 600; keepalive_requests 100000000; }}\n"
LOCATION = "location = /f{0} {{ proxy_pass http://f{0}/run; }}\n"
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
    print(latency:percentile(50), latency:percentile(99), rate)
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


def wrk(folder: Path, target: Target, connections: int, seconds: int) -> list[float]:
    """p50 and p99 in µs, and successful calls a second."""
    (port, paths, body), script = target, folder / "post.lua"
    script.write_text(WRK.format(paths=json.dumps(paths)[1:-1], body=json.dumps(body, separators=(",", ":"))))
    command = ["wrk", "-t1", f"-c{connections}", f"-d{seconds}s", "-s", str(script), f"http://127.0.0.1:{port}"]
    return [float(figure) for figure in subprocess.check_output(command, text=True).splitlines()[-1].split()]


def print_table(headings: list[str], rows: Iterable[list[str]]) -> None:
    for row in [headings, ["---"] * len(headings), *rows]:
        print("|", " | ".join(row), "|")
    print(flush=True)


@contextmanager
def nginx(folder: Path, sockets: list[Path]) -> Iterator[int]:
    """Serves the containers as /f0, /f1 and so on, and yields the port."""
    port, config, user = free_port(), folder / "nginx.conf", getpass.getuser()
    upstreams = "".join(UPSTREAM.format(*numbered) for numbered in enumerate(sockets))
    locations = "".join(map(LOCATION.format, range(len(sockets))))
    config.write_text(NGINX.format(user=user, folder=folder, port=port, upstreams=upstreams, locations=locations))
    with serving(["nginx", "-c", str(config)], port):
        yield port


def noop_table(program: str, folder: Path, rounds: int, seconds: int) -> None:
    runs: dict[tuple[str, int], list[list[float]]] = defaultdict(list)
    with warm_agent([program], folder / "data") as api:
        socket = next(folder.glob("data/containers/*/socket"))
        bare = free_port()
        with nginx(folder, [socket]) as proxy, serving([program, "__proxy", f"127.0.0.1:{bare}", str(socket)], bare):
            targets: dict[str, Target] = {
                "nginx": (proxy, ["/f0"], RUN),
                "bare proxy": (bare, ["/run"], RUN),
                "Embermesh": (api.port, [BLOCKING], {}),
            }
            for connections in [1, 64] * rounds:
                for name, target in targets.items():
                    runs[name, connections].append(wrk(folder, target, connections, seconds))
        durable = median(wrk(folder, (api.port, [ACTION], {}), 64, seconds)[2] for _ in range(rounds))

    def row(label: str, connections: int, figure: int) -> list[str]:
        values = [median(run[figure] for run in runs[name, connections]) for name in targets]
        return [label, *(f"{value:,.0f}" for value in values), f"{values[-1] / values[0]:.2f}"]

    rows = [
        row("1 connection, p50 in µs", 1, 0),
        row("1 connection, p99 in µs", 1, 1),
        row("64 connections, calls a second", 64, 2),
        row("64 connections, p99 in µs", 64, 1),
        ["64 connections, durable 202s a second", "", "", f"{durable:,.0f}", ""],
    ]
    print_table(["warm no-op", *targets, "Embermesh / nginx"], rows)


def tps_table(program: str, folder: Path, rounds: int, seconds: int) -> None:
    rows: dict[str, list[str]] = defaultdict(list)
    with warm_agent([program], folder / "tps", 1 + max(FUNCTIONS)) as api:
        containers = [warm_function(api, f"f{n}", "sleep") for n in range(max(FUNCTIONS))]
        for count in FUNCTIONS:
            with nginx(folder, [folder / "tps/containers" / name / "socket" for name in containers[:count]]) as proxy:
                targets: dict[str, Target] = {
                    "nginx": (proxy, [f"/f{n}" for n in range(count)], {**RUN, "value": {"ms": 20}}),
                    "Embermesh": (api.port, [f"{ACTIONS}f{n}{WAIT}" for n in range(count)], {"ms": 20}),
                }
                rates = [[wrk(folder, target, 500, seconds)[2] for target in targets.values()] for _ in range(rounds)]
            for column, name in enumerate(targets):
                rows[name].append(f"{median(turn[column] for turn in rates):,.0f}")
    headings = ["20 ms by wrk, calls a second; functions:", *(f"{count:,}" for count in FUNCTIONS)]
    print_table(headings, ([name, *row] for name, row in rows.items()))


def bench_table(program: str, scenario: str, counts: list[int], rounds: int, seconds: int) -> None:
    functions = ",".join(str(count) for count in counts for _ in range(rounds))
    command = [program, "bench", scenario, "--json", "--duration", f"{seconds}s", "--functions", functions]
    rows = json.loads(subprocess.check_output(command))["rows"]
    if failures := {row["first_failure"] for row in rows if row["failed"]}:
        print("warning: calls failed:", *failures)

    def rate(name: str, count: int) -> str:
        return f"{median(row['per_second'] for row in rows if (row['name'], row['functions']) == (name, count)):,.0f}"

    names = dict.fromkeys(row["name"] for row in rows)
    headings = [f"`bench {scenario}`, calls a second; functions:", *(f"{count:,}" for count in counts)]
    print_table(headings, ([name, *(rate(name, count) for count in counts)] for name in names))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", help="a release build of embermesh")
    parser.add_argument("--rounds", type=int, default=5, help="each figure is the median of so many (default: 5)")
    parser.add_argument("--seconds", type=int, default=2, choices=range(1, 21), metavar="1..20", help="default: 2")
    args = parser.parse_args()
    for needed in ("wrk", "nginx", args.program):
        if not shutil.which(needed):
            parser.error(f"`{needed}` was not found: install or build it")
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    # /tmp may be in memory, where nothing is durable.
    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder:
        noop_table(args.program, Path(folder), args.rounds, args.seconds)
        tps_table(args.program, Path(folder), args.rounds, args.seconds)
    bench_table(args.program, "tps", FUNCTIONS, args.rounds, args.seconds)
    bench_table(args.program, "lease", [1, 16], args.rounds, args.seconds)


if __name__ == "__main__":
    main()
