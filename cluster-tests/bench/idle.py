#!/usr/bin/env python3
"""Measures the processor time of nodes whose services are all idle. EMBERMESH_ variables reach the agent."""

import argparse
import os
import resource
import subprocess
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

from agent import free_port, serving
from restarts import SERVER, get
from slow_starts import ask, until
from tables import print_table

CHARGE_MB = 32


def children(pid: int) -> list[int]:
    return [int(child) for file in Path(f"/proc/{pid}/task").glob("*/children") for child in file.read_text().split()]


def descendants(pid: int) -> list[int]:
    return [below for child in children(pid) for below in (child, *descendants(child))]


def is_helper(pid: int, program: str) -> bool:
    """Whether it is a container's supervisor, with its relay, or its proxy."""
    with suppress(OSError):
        return Path(f"/proc/{pid}/exe").samefile(program)
    return False


def processor_s(pids: list[int]) -> float:
    total = 0.0
    for pid in pids:
        # The kernel's name for the clock of a process.
        with suppress(OSError):
            total += time.clock_gettime(~pid << 3 | 2)
    return total


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", help="a release build of embermesh")
    parser.add_argument("--services", type=int, default=1000, help="default: 1000")
    parser.add_argument("--seconds", type=int, default=300, help="that are measured (default: 300)")
    parser.add_argument("--settle", type=int, default=300, help="seconds of idleness before that (default: 300)")
    parser.add_argument("--volumes", action="store_true", help="gives each service a volume")
    parser.add_argument("--nodes", type=int, default=1, help="that share the services; with more, volumes get copies")
    args = parser.parse_args()
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    ports = [{name: free_port() for name in ("api", "ingress", "mesh")} for _ in range(args.nodes)]
    api, ingress = ports[0]["api"], ports[0]["ingress"]

    def start(nth: int) -> None:
        deploy = ["deploy", f"{folder}/app", f"--name=s{nth}", "--run=exec python3 -S server.py"]
        deploy += ["--volume"] if args.volumes else []
        subprocess.run([args.program, f"--api=127.0.0.1:{api}", *deploy], check=True, capture_output=True)
        if (status := get(ingress, "/", {"Host": f"s{nth}.guest.localhost"})[0]) != 200:
            raise SystemExit(f"error: service {nth} has answered {status}")

    def running() -> int:
        containers = [it for own in ports for it in ask(own["api"], "GET", "/mesh/v1/containers")["containers"]]
        return sum(container["state"] == "warm" for container in containers)

    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(dir="/var/tmp"))
        Path(folder, "app").mkdir()
        Path(folder, "app/server.py").write_text(SERVER)
        settings = [f"{name}={value}" for name, value in os.environ.items() if name.startswith("EMBERMESH_")]
        agent = ["env", "-i", "PATH=/usr/bin:/bin", "EMBERMESH_LOG=error", *settings, args.program, "agent"]
        # Each service is charged about twice what it holds, and a node that is full would pause some.
        agent.append(f"--memory={CHARGE_MB * args.services // args.nodes + 1024}MiB")
        for nth, own in enumerate(ports):
            options = [f"--node-id=idle{nth}", f"--data-dir={folder}/data{nth}"]
            options += [f"--{name}=127.0.0.1:{port}" for name, port in own.items()]
            options += [f"--join=127.0.0.1:{ports[0]['mesh']}"] * (nth > 0)
            stack.enter_context(serving([*agent, *options], own["api"]))
        until(lambda: len(ask(api, "GET", "/mesh/v1/members")["members"]) == args.nodes, 0.1)
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(start, range(args.services)))
        time.sleep(args.settle)
        agents = children(os.getpid())
        others = [below for pid in agents for below in descendants(pid)]
        helpers = [pid for pid in others if is_helper(pid, args.program)]
        groups = [agents, helpers, list(set(others) - set(helpers))]
        before = [processor_s(pids) for pids in groups]
        time.sleep(args.seconds)
        after = [processor_s(pids) for pids in groups]
        percents = [f"{100 * (end - begin) / args.seconds:.2f}" for begin, end in zip(before, after, strict=True)]
        heads = ["running services", "% of a core: the agents", "their helpers", "the servers"]
        print_table(heads, [[f"{running():,}", *percents]])


if __name__ == "__main__":
    main()
