#!/usr/bin/env python3
"""Measures what the copies of volumes cost in a secured mesh of three nodes, and how soon they fail over.

A lone node, which makes no copies, is the baseline. All have their default settings, and share this host and its disk.
Needs root, Debian's postgresql, an idle machine, and room for 9 times --size in /var/tmp.
"""

import argparse
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from itertools import product
from pathlib import Path
from statistics import median
from threading import Event
from typing import Any

from databases import POSTGRES_SCRIPT, pgbench, rate_of
from fleet_arms import INSTALLED, KINDS, App, get, insist
from idle import descendants
from tables import print_table
from versions import Node, await_mesh, form_mesh, until
from volumes import APP, ROWS_PER_MB

MB_PER_SCALE = 15
SMALL_MB = 16
VISITS = 15
WARM_REQUESTS = 200
GIVE_UP_S = 40

# Writes at that node for so many seconds, and returns the commits a second.
Writer = Callable[[Node, int], float]


def ask(at: Node, service: str, path: str) -> float:
    return float(insist(at.ingress, path, {"Host": f"{service}.guest.localhost"}))


def volumes(at: Node) -> dict[str, Any]:
    return {it["service"]: it for it in at.json("volume", "list")["volumes"] if it["state"] == "present"}


def copy_of(at: Node, service: str) -> dict[str, Any]:
    return dict(volumes(at).get(service, {}).get("copy", {}))


def deploy_sqlite(code: Path, name: str, size_mb: int, at: Node) -> Writer:
    run = f"--run=exec python3 {APP.name} wal"
    at.run("deploy", str(code), f"--name={name}", run, "--public", "--volume", f"--prefer=node={at.name}")
    for _ in range(size_mb // SMALL_MB):
        ask(at, name, f"/1/{SMALL_MB * ROWS_PER_MB}")
    ask(at, name, "/count")
    return partial(write_sqlite, name)


def write_sqlite(service: str, at: Node, seconds: int) -> float:
    began, commits = time.monotonic(), 0
    while time.monotonic() < began + seconds:
        if (status := get(at.ingress, "/1/1", {"Host": f"{service}.guest.localhost"})[0]) != 200:
            raise SystemExit(f"error: {service} has answered a write with {status}")
        commits += 1
    return commits / (time.monotonic() - began)


def deploy_postgres(code: Path, name: str, size_mb: int, at: Node) -> Writer:
    server = ["--tcp", "--port=5432", "--volume", "--run=exec sh postgres.sh"]
    at.run("deploy", str(code), f"--name={name}", *server, f"--prefer=node={at.name}")
    at.run("exec", name, "--", *pgbench("-iq", f"-s{size_mb // MB_PER_SCALE}")("127.0.0.1", 5432))
    return partial(write_postgres, name)


def write_postgres(service: str, at: Node, seconds: int) -> float:
    with forwarded(at, service) as port:
        return rate_of(pgbench("-nN", "-c4", f"-T{seconds}")("127.0.0.1", port))


@contextmanager
def forwarded(at: Node, service: str) -> Iterator[int]:
    line = [str(at.program), f"--api=127.0.0.1:{at.api}", "forward", service, "0"]
    with subprocess.Popen(line, env=at.environment, stdout=subprocess.PIPE, text=True) as forward:
        try:
            yield int(next(forward.stdout or iter([])).split()[0].rpartition(":")[2])
        finally:
            forward.terminate()


def steady_writes(name: str, deploy: Callable[[Node], Writer], first: Node, lone: Node, seconds: int) -> list[str]:
    """The lone node comes first, so that no copy disturbs it."""
    write = deploy(lone)
    os.sync()
    alone = write(lone, seconds)
    lone.run("action", "delete", name)
    deploy(first)
    until(f"the copy of {name} is complete", lambda: "is_complete" in copy_of(first, name))
    os.sync()
    ages, copies = [], set()
    with ThreadPoolExecutor(1) as threads:
        complete_at = time.time()
        rate = threads.submit(write, first, seconds)
        while not rate.done():
            time.sleep(1)
            as_of = copy_of(first, name)["as_of_ms"] / 1000
            copies.add(as_of)
            ages.append(time.time() - max(complete_at, as_of))
    first.run("action", "delete", name)
    rates = [f"{rate.result():,.0f}; {alone:,.0f}", f"{rate.result() / alone:.2f}"]
    return [name, str(len(copies) - 1), f"{median(ages):.1f}; {max(ages):.1f}", *rates]


def request_times(service: str, first: Node, peer: Node, lone: Node) -> None:
    """A warm request at a peer shows what a round trip takes."""

    def read_ms(at: Node) -> float:
        began = time.perf_counter()
        ask(at, service, "/0/0")
        return 1000 * (time.perf_counter() - began)

    arms = {"with a copy": first, "alone": lone, "at a peer": peer}
    firsts: dict[str, list[float]] = {arm: [] for arm in arms}
    warm: dict[str, list[float]] = {arm: [] for arm in arms}
    for _ in range(VISITS):
        for arm, at in arms.items():
            until("the copy is complete", lambda: "is_complete" in copy_of(first, service))
            time.sleep(0.5)
            firsts[arm].append(read_ms(at))
            warm[arm] += [read_ms(at) for _ in range(WARM_REQUESTS)]
    rows = {"the first request after an idle time": firsts, "a warm one": warm}
    medians = ([name, *(f"{median(times):.2f}" for times in of_arms.values())] for name, of_arms in rows.items())
    print_table(["median in ms", *arms], medians)


def deploy_fleet(at: Node, code: Path) -> dict[str, Callable[[Node], bool]]:
    """Returns a visit of each app."""

    def visit(app: App, at: Node) -> bool:
        return get(at.ingress, app.kind.pages[0].format(1), app.headers())[0] == 200

    apps = [App(name, kind, 0, 0) for name, kind in KINDS.items()]
    for app in apps:
        run = f"--run={app.command(INSTALLED, Path('/tmp'))}"
        at.run("deploy", str(code), f"--name={app.name}", run, "--public", *["--volume"] * app.kind.has_volume)
    return {app.name: partial(visit, app) for app in apps}


def seconds_until(answers: Callable[[], bool], began: float) -> str:
    while not answers():
        if time.monotonic() > began + GIVE_UP_S:
            return "stays down"
        time.sleep(0.1)
    return f"{time.monotonic() - began:.1f}"


def cut_power(node: Node) -> None:
    node.agent.send_signal(signal.SIGSTOP)
    for pid in [*descendants(node.agent.pid), node.agent.pid]:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    node.agent.wait()


def power_cuts(nodes: list[Node], code: Path, stack: ExitStack) -> None:
    """Each node loses its power once, while PostgreSQL takes writes at another. The apps have been idle for 10 s."""
    visits = deploy_fleet(nodes[0], code)
    deploy_sqlite(code, "notes", SMALL_MB, nodes[0])
    rows = []
    for victim in nodes:
        door, other = (node for node in nodes if node is not victim)
        busy = f"beside-{victim.name}"
        write = deploy_postgres(code, busy, SMALL_MB, door)
        ask(door, "notes", "/20/1")
        written = ask(door, "notes", "/count")
        visits["notes"] = lambda at: get(at.ingress, "/0/0", {"Host": "notes.guest.localhost"})[0] == 200
        for name, visit in visits.items():
            until(f"{name} answers", partial(visit, door))
        owners = {it["action"]: it["node_id"] for it in door.json("containers", "--all-nodes")["containers"]}
        lost = [name for name in visits if owners.get(name) == victim.name]
        has_ended = Event()
        with ThreadPoolExecutor(1 + len(lost)) as threads:
            writer = threads.submit(keep_writing, write, door, has_ended)
            time.sleep(10)
            cut_power(victim)
            began = time.monotonic()
            waits = [threads.submit(seconds_until, partial(visits[name], door), began) for name in lost]
            seconds = [wait.result() for wait in waits]
            has_ended.set()
            writer.result()
        stack.enter_context(victim.running("agent"))
        await_mesh(nodes)
        if ask(other, "notes", "/count") != written:
            raise SystemExit("error: an acknowledged write is missing")
        for name, waited in zip(lost, seconds, strict=True):
            began = time.monotonic()
            door.run("action", "restart", name)
            has_volume = "yes" if name in volumes(door) else "no"
            rows.append([name, has_volume, waited, seconds_until(partial(visits[name], door), began)])
        door.run("action", "delete", busy)
    print_table(["app", "volume", "s from the power cut to an answer", "s for a restart"], rows)


def keep_writing(write: Writer, at: Node, has_ended: Event) -> None:
    while not has_ended.is_set():
        write(at, 5)


def measure(args: argparse.Namespace, folder: Path, stack: ExitStack) -> None:
    # Confined containers have to reach the program.
    folder.chmod(0o755)
    program, code = Path(shutil.copy(args.program, folder)), folder / "code"
    code.mkdir()
    for file in (APP, POSTGRES_SCRIPT):
        shutil.copy(file, code)
    names = [f"bench{os.getpid()}-{nth}" for nth in range(4)]
    lone, *nodes = (Node(folder, name, program, "--memory=3GiB") for name in names)
    form_mesh(nodes, stack)
    if args.fleet:
        subprocess.check_call(["mount", "--bind", args.fleet / "apps", INSTALLED])
        subprocess.check_call(["chmod", "-R", "a+rX", *INSTALLED.glob("*/seed")])
        power_cuts(nodes, code, stack)
        return
    form_mesh([lone], stack)
    for at in (nodes[0], lone):
        deploy_sqlite(code, "notes", SMALL_MB, at)
    request_times("notes", nodes[0], nodes[1], lone)
    databases = product((SMALL_MB, args.size), {"sqlite": deploy_sqlite, "postgres": deploy_postgres}.items())
    deploys = {f"{kind}-{mb}mb": partial(deploy, code, f"{kind}-{mb}mb", mb) for mb, (kind, deploy) in databases}
    for name, deploy in deploys.items():
        row = steady_writes(name, deploy, nodes[0], lone, args.seconds)
        print_table(["database", "copies", "their age in s: median; worst", "commits a second; alone", "ratio"], [row])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=os.path.abspath, help="a release build of embermesh")
    parser.add_argument("--fleet", type=Path, metavar="FOLDER", help="that of fleet-apps.sh, for power cuts")
    parser.add_argument("--size", type=int, default=1024, help="MB of the large databases (default: 1024)")
    parser.add_argument("--seconds", type=int, default=45, help="of writes to each (default: 45)")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if not args.inside:
        os.execvp("unshare", ["unshare", "--net", "--mount", sys.executable, *sys.argv, "--inside"])
    subprocess.check_call(["ip", "link", "set", "lo", "up"])
    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder, ExitStack() as stack:
        measure(args, Path(folder), stack)


if __name__ == "__main__":
    main()
