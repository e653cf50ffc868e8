#!/usr/bin/env python3
"""Measures PostgreSQL and Redis as TCP services, beside the same servers behind HAProxy in TCP mode.

Needs root, haproxy, and Debian's postgresql and redis-server. The agents and HAProxy have their default settings, but
the containers are confined. A rate is the median of its rounds, in which the arms take turns.
"""

import argparse
import json
import re
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from agent import PATIENCE_S, free_port, serving
from hosting import environment
from slow_starts import until
from tables import print_table

POSTGRES_BIN = max(Path("/usr/lib/postgresql").glob("*/bin"), default=Path("/usr/bin"))
POSTGRES_SCRIPT = Path(__file__).resolve().parents[1] / "services/postgres.sh"
HAPROXY = "defaults\n mode tcp\n timeout connect 5s\n timeout client 1h\n timeout server 1h\n"
WAKES = 30

# Takes a host and a port.
Client = Callable[[str, int], list[str]]


def pgbench(*options: str) -> Client:
    return lambda host, port: [
        f"{POSTGRES_BIN}/pgbench",
        "-h",
        host,
        "-p",
        str(port),
        "-U",
        "postgres",
        *options,
        "postgres",
    ]


def redis_benchmark(*options: str) -> Client:
    return lambda host, port: ["redis-benchmark", "-h", host, "-p", str(port), "-q", "-t", "get", *options]


LOADS = [
    ("`pgbench -S`, 1 client", "db", pgbench("-nS", "-T", "4")),
    ("`pgbench -S`, 10 clients", "db", pgbench("-nS", "-T", "4", "-c", "10")),
    ("`redis-benchmark`, 1 client", "cache", redis_benchmark("-c", "1", "-n", "50000")),
    ("`redis-benchmark`, 50 clients", "cache", redis_benchmark("-n", "200000")),
]
PORTS = {"db": 5432, "cache": 6379}


def run(command: list[str]) -> str:
    done = subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=PATIENCE_S)
    if done.returncode:
        raise SystemExit(f"error: `{' '.join(command)}` failed: {done.stderr}")
    return done.stdout


def rate_of(command: list[str]) -> float:
    [*_, (tps, per_second)] = re.findall(r"tps = ([\d.]+)|([\d.]+) requests per second", run(command))
    return float(tps or per_second)


class Mesh:
    """The servers and the client `near` run on the first node, and the client `far` on the second."""

    def __init__(self, stack: ExitStack, program: str, folder: Path) -> None:
        self.program = program
        self.apis = {"near": free_port(), "far": free_port()}
        seed = f"127.0.0.1:{free_port()}"
        for (name, api), mesh in zip(self.apis.items(), [seed, f"127.0.0.1:{free_port()}"], strict=True):
            settings = [
                "env",
                "-i",
                "PATH=/usr/bin:/bin",
                "EMBERMESH_LOG=error",
                "EMBERMESH_ENGINE_CONFINEMENT=required",
            ]
            options = [f"--node-id={name}", f"--data-dir={folder / name}", f"--api=127.0.0.1:{api}", "--memory=2GiB"]
            stack.enter_context(
                serving([*settings, program, "agent", *options, f"--mesh={mesh}", f"--join={seed}"], api)
            )
        until(lambda: len(self.json_of("members")["members"]) == len(self.apis), 0.1)
        code = folder / "code"
        code.mkdir()
        shutil.copy(POSTGRES_SCRIPT, code)
        for name, node, options in [
            ("db", "near", ["--tcp", "--port=5432", "--volume", "--run=exec sh postgres.sh"]),
            ("cache", "near", ["--tcp", "--port=6379", "--run=exec redis-server --save ''"]),
            *[(node, node, ["--worker", "--run=exec sleep infinity"]) for node in self.apis],
        ]:
            run(self.command("near", "deploy", str(code), "--name", name, f"--require=node={node}", *options))

    def command(self, node: str, *words: str) -> list[str]:
        return [self.program, f"--api=127.0.0.1:{self.apis[node]}", *words]

    def json_of(self, listing: str) -> dict[str, list[dict[str, str]]]:
        return dict(json.loads(run(self.command("near", listing, "--output=json"))))

    def client(self, node: str, server: str, client: Client) -> list[str]:
        return self.command(node, "exec", node, "--", *client(f"{server}.internal", PORTS[server]))

    def database(self) -> dict[str, str]:
        return next(it for it in self.json_of("containers")["containers"] if it["action"] == "db")

    def query_times_ms(self, node: str) -> tuple[list[float], list[float]]:
        """After a silence, on one connection: to the running database, and to the paused one."""
        psql = [f"{POSTGRES_BIN}/psql", "-h", "db.internal", "-U", "postgres", "-qAt", "-c", r"\timing on", "-f", "-"]
        command = self.command(node, "exec", node, "--", *psql)
        times: tuple[list[float], list[float]] = ([], [])
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as session:
            assert session.stdin and session.stdout
            for nth in range(2 * WAKES):
                # The lease that has opened the connection would cancel a pause.
                while nth % 2 and self.database()["state"] != "paused":
                    pause = self.command("near", "pause", "--force", self.database()["container_id"])
                    subprocess.run(pause, capture_output=True, timeout=PATIENCE_S)
                time.sleep(0.2)
                print("select count(*) from pgbench_branches;", file=session.stdin, flush=True)
                timing = next(line for line in session.stdout if line.startswith("Time:"))
                times[nth % 2].append(float(timing.split()[1]))
        return times


def behind_haproxy(stack: ExitStack, folder: Path) -> dict[str, list[int]]:
    """Starts the servers on the host. Returns the ports that lead to each through one HAProxy, and through two."""
    ports = {server: [free_port() for _ in range(3)] for server in PORTS}
    data = folder / "data"
    data.mkdir()
    shutil.chown(data, "nobody")
    nobody = ["setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups", "env", "-C", "/"]
    settings = [f"EMBERMESH_VOLUME={data}", f"PGPORT={ports['db'][0]}"]
    stack.enter_context(serving([*nobody, *settings, "sh", "-c", POSTGRES_SCRIPT.read_text()], ports["db"][0]))
    redis = ["redis-server", "--bind", "127.0.0.1", "--port", str(ports["cache"][0]), "--save", ""]
    stack.enter_context(serving(redis, ports["cache"][0]))
    for hop in (1, 2):
        config = folder / f"haproxy{hop}.cfg"
        listen = "listen {}\n bind 127.0.0.1:{}\n server only 127.0.0.1:{}\n"
        config.write_text(HAPROXY + "".join(listen.format(name, it[hop], it[hop - 1]) for name, it in ports.items()))
        stack.enter_context(serving(["haproxy", "-q", "-db", "-f", str(config)], ports["cache"][hop]))
    return {server: each[1:] for server, each in ports.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program", help="a release build of embermesh")
    parser.add_argument("--rounds", type=int, default=3, help="default: 3")
    args = parser.parse_args()
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/var/tmp")))
        folder.chmod(0o755)
        proxies = behind_haproxy(stack, folder)
        mesh = Mesh(stack, args.program, folder)
        run(pgbench("-iq")("127.0.0.1", proxies["db"][0]))
        run(mesh.client("near", "db", pgbench("-iq")))
        rows = []
        for title, server, client in LOADS:
            row = [title]
            for node, port in zip(mesh.apis, proxies[server], strict=True):
                arms = [mesh.client(node, server, client), client("127.0.0.1", port)]
                rounds = [[rate_of(arm) for arm in arms] for _ in range(args.rounds)]
                ours, theirs = map(median, zip(*rounds, strict=True))
                row.append(f"{ours / theirs:.2f} × {theirs:,.0f}/s")
            rows.append(row)
        print_table(["load", "local, beside HAProxy", "over a lease, beside two"], rows)
        times = [
            [node, *(f"{median(it):.1f}; {max(it[1:]):.1f}" for it in mesh.query_times_ms(node))] for node in mesh.apis
        ]
        print_table(["a query's ms, median; most", "running", "paused"], times)


if __name__ == "__main__":
    main()
