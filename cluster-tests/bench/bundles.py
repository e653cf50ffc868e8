#!/usr/bin/env python3
"""Measures deployments and transfers of a large folder, in network namespaces of its own.

Needs root, nginx, curl, iproute2, an idle machine, and room for 14 times --size in /var/tmp.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from statistics import median, quantiles
from typing import NamedTuple

from agent import ACTIONS, BLOCKING, WAIT, builtin, call, free_port, serving, warm_function
from tables import NGINX, print_table

MB = 1 << 20
PATIENCE_S = 1800
NEAR, FAR = "198.18.0.1", "198.18.0.2"
CREATE, UPDATE = (["action", verb, "large"] for verb in ["create", "update"])
MAIN = "import os\nimport lib0.m0\ndef main(args):\n    return [{line}, os.path.getsize('weights')]\n"


class Host(NamedTuple):
    address: str
    # Runs a command in its namespace.
    enter: Sequence[str] = ()


LOOPBACK = Host("127.0.0.1")


class Node(NamedTuple):
    program: str
    process: "subprocess.Popen[bytes]"
    data: Path
    api: str
    mesh: str

    def connect(self) -> "closing[HTTPConnection]":
        return closing(HTTPConnection(self.api, timeout=PATIENCE_S))

    def ask(self, method: str, path: str, body: object = None) -> str:
        with self.connect() as api:
            return call(api, method, path, body or {})

    def has(self, path: str) -> bool:
        try:
            return bool(self.ask("GET", path))
        except (OSError, SystemExit):
            return False


def until(what: str, holds: Callable[[], bool]) -> None:
    deadline = time.monotonic() + PATIENCE_S
    while not holds():
        if time.monotonic() > deadline:
            raise SystemExit(f"error: waited in vain until {what}")
        time.sleep(0.01)


@contextmanager
def running(command: Sequence[str]) -> Iterator["subprocess.Popen[bytes]"]:
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        try:
            yield process
        finally:
            process.terminate()


@contextmanager
def node(program: str, host: Host, *options: str) -> Iterator[Node]:
    api, mesh = (f"{host.address}:{free_port()}" for _ in range(2))
    with tempfile.TemporaryDirectory(dir="/var/tmp") as data:
        own = [f"--node-id=bench-{api[-5:]}", f"--data-dir={data}", f"--api={api}", f"--mesh={mesh}", "--insecure"]
        with running([*host.enter, "env", "EMBERMESH_LOG=error", program, "agent", *own, *options]) as process:
            started = Node(program, process, Path(data), api, mesh)
            until("the agent answers", lambda: process.poll() is not None or started.has("/api/v1"))
            yield started


@contextmanager
def far_host(rate: str) -> Iterator[Host]:
    """Another namespace, behind a link with that rate and a queue of 5 ms."""
    with running(["unshare", "--net", "sleep", "infinity"]) as far_end:
        namespace = Path(f"/proc/{far_end.pid}/ns/net")
        until("the namespace exists", lambda: namespace.readlink() != Path("/proc/self/ns/net").readlink())
        far = Host(FAR, ["nsenter", f"--net={namespace}"])
        subprocess.check_call(f"ip link add wire type veth peer name wire netns {far_end.pid}".split())
        for host in [Host(NEAR), far]:
            shape = f"tc qdisc add dev wire root tbf rate {rate} burst 512kb latency 5ms"
            for line in [f"ip addr add {host.address}/24 dev wire", "ip link set wire up", "ip link set lo up", shape]:
                subprocess.check_call([*host.enter, *line.split()])
        yield far


@contextmanager
def project(size_mb: int) -> Iterator[Path]:
    """A quarter is modules of 16 kB, and the rest one file of weights."""
    with tempfile.TemporaryDirectory(dir="/var/tmp") as name:
        folder = Path(name, "large")
        for n in range(16 * size_mb):
            (folder / f"lib{n // 20}").mkdir(parents=True, exist_ok=True)
            (folder / f"lib{n // 20}/m{n % 20}.py").write_text(f"TEXT = '{os.urandom(8187).hex()}'\n")
        with (folder / "weights").open("wb") as weights:
            weights.writelines(os.urandom(MB * 3 // 4) for _ in range(size_mb))
        (folder / "__main__.py").write_text(MAIN.format(line=0))
        yield folder


def peak_mb(pid: int) -> int:
    """0 for a process that has ended."""
    return int((Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2] or "0").split()[0]) >> 10


def stored_bytes(data: Path) -> int:
    """Without the containers' own trees, which go with them."""
    counted = subprocess.run(["du", "-sB1", "--exclude=containers/bench-*", data], capture_output=True, check=False)
    return int(counted.stdout.split()[0])


def loopback_bytes() -> int:
    return int(Path("/proc/net/dev").read_text().split("lo:")[1].split()[0])


def deploy(at: Node, folder: Path, how: Sequence[str]) -> tuple[float, int]:
    """Returns the seconds that it took, and the most memory that the command held."""
    began, peak = time.monotonic(), 0
    with running([at.program, f"--api=http://{at.api}", *how, str(folder)]) as command:
        while command.poll() is None:
            peak = max(peak, peak_mb(command.pid))
            time.sleep(0.01)
    if command.returncode != 0:
        raise SystemExit("error: the deployment failed")
    return time.monotonic() - began, peak


def deployments(program: str, folder: Path) -> None:
    steps = {"the whole folder": ["deploy"], "one changed line": ["deploy"], "another, without a trial": UPDATE}
    with node(program, LOOPBACK, "--memory=1GiB") as alone:
        rows, idle_mb = [], peak_mb(alone.process.pid)
        for line, (step, how) in enumerate(steps.items()):
            (folder / "__main__.py").write_text(MAIN.format(line=line))
            os.sync()
            sent, stored = loopback_bytes(), stored_bytes(alone.data)
            seconds, command_mb = deploy(alone, folder, how)
            sent = loopback_bytes() - sent
            if json.loads(alone.ask("POST", ACTIONS + "large" + WAIT))[0] != line:
                raise SystemExit("error: an earlier revision answered")
            figures = [f"{figure:.2f}" for figure in [seconds, sent / MB, (stored_bytes(alone.data) - stored) / MB]]
            rows.append([step, *figures, str(command_mb), str(peak_mb(alone.process.pid) - idle_mb)])
    print_table(["deploy", "seconds", "MB sent", "MB stored", "command's peak in MB", "agent's growth in MB"], rows)


def curl_mb_s(folder: Path, near: Host, far: Host) -> list[float]:
    """Into a file, without and with a flush of the disk. A node flushes what it fetches."""
    port, config, copy = free_port(), folder.with_name("nginx.conf"), folder.with_name("copy")
    site = f"root {folder}; sendfile on;" + (f"listen {near.address}:{port};" if near != LOOPBACK else "")
    kinds = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
    paths = "".join(f"{kind}_temp_path {folder.parent}/nginx;" for kind in kinds)
    config.write_text(NGINX.format(user="root", folder=folder.parent, port=port, upstreams=paths, locations=site))
    with serving(["nginx", "-c", str(config)], port):
        os.sync()
        began, rates = time.monotonic(), []
        for command in [["curl", "-sSf", "--noproxy", "*", f"http://{near.address}:{port}/weights", "-o"], ["sync"]]:
            subprocess.check_call([*far.enter, *command, str(copy)])
            rates.append(copy.stat().st_size / MB / (time.monotonic() - began))
    copy.unlink()
    return rates


def fetch_mb_s(peer: Node) -> float:
    """Of a node that has just started, so with its joining. It accepts an update only once it has all pieces."""
    began, action = time.monotonic(), ACTIONS + "large?code=false"
    until("the peer knows the action", lambda: peer.has(action))
    code = json.loads(peer.ask("GET", action))["exec"]
    peer.ask("PUT", ACTIONS + "large?overwrite=true", {"exec": code})
    return int(code["bundle_bytes"]) / MB / (time.monotonic() - began)


def leased_ms(peer: Node, is_over: Callable[[], bool]) -> str:
    times: list[float] = []
    with peer.connect() as api:
        call(api, "POST", BLOCKING, {})
        while len(times) < 2 or not is_over():
            began = time.monotonic()
            call(api, "POST", BLOCKING, {})
            times.append(1000 * (time.monotonic() - began))
            time.sleep(0.005)
    return f"{median(times):.1f}; {quantiles(times, n=100, method='inclusive')[-1]:.1f}; {max(times):.1f}"


def transfer(program: str, folder: Path, near: Host, far: Host) -> list[str]:
    plain, flushed = curl_mb_s(folder, near, far)
    with node(program, near, "--memory=1GiB") as source:
        deploy(source, folder, CREATE)
        with source.connect() as api:
            warm_function(api, "noop", builtin("echo"))
        # Too small for a container, so its calls go through leases.
        joins = ["--memory=128MiB", f"--join={source.mesh}"]
        os.sync()
        with node(program, far, *joins) as peer:
            idle_mb, rate = peak_mb(peer.process.pid), fetch_mb_s(peer)
            grown_mb, end = peak_mb(peer.process.pid) - idle_mb, time.monotonic() + 2
            alone = leased_ms(peer, lambda: time.monotonic() > end)
        with node(program, far, *joins) as peer, ThreadPoolExecutor(1) as apart:
            fetch = apart.submit(fetch_mb_s, peer)
            beside = leased_ms(peer, fetch.done)
            fetch.result()
    ratios = f"{rate / plain:.2f}; {rate / flushed:.2f}"
    return [f"{plain:.0f}; {flushed:.0f}", f"{rate:.0f}", ratios, str(grown_mb), alone, beside]


def killed_source(program: str, size_mb: int, far: Host) -> None:
    """Two nodes have the code. Only a third can run it, and loses the one that has sent it more."""
    with ExitStack() as stack:
        folder = stack.enter_context(project(size_mb))
        first = stack.enter_context(node(program, Host(NEAR), "--memory=128MiB"))
        deploy(first, folder, CREATE)
        second = stack.enter_context(node(program, Host(NEAR), "--memory=128MiB", f"--join={first.mesh}"))
        fetch_mb_s(second)
        before = {source: bytes_read(source) for source in [first, second]}
        third = stack.enter_context(node(program, far, "--memory=1GiB", f"--join={first.mesh}"))
        began = time.monotonic()
        until("the third node knows the action", lambda: third.has(ACTIONS + "large?code=false"))
        with third.connect() as api:
            api.request("POST", ACTIONS + "large", "{}")
            record = "/api/v1/namespaces/_/activations/" + json.load(api.getresponse())["activationId"]
        until("a quarter has arrived", lambda: stored_bytes(third.data) > size_mb * MB / 4)
        max(before, key=lambda source: bytes_read(source) - before[source]).process.kill()
        arrived_mb = stored_bytes(third.data) // MB
        until("the call has ended", lambda: third.has(record))
        response = json.loads(third.ask("GET", record))["response"]
        if response["result"] != [0, (folder / "weights").stat().st_size]:
            raise SystemExit(f"error: the call ended with {response}")
        row = [str(size_mb), str(arrived_mb), f"{time.monotonic() - began:.1f}", str(peak_mb(third.process.pid))]
    print_table(["MB", "source killed after MB", "seconds until the first answer", "agent's peak in MB"], [row])


def bytes_read(by: Node) -> int:
    return int(Path(f"/proc/{by.process.pid}/io").read_text().split()[1])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=Path)
    parser.add_argument("--size", type=int, default=1024, help="MB, from 64; twice as many where a node is killed")
    parser.add_argument("--rate", default="1gbit", help="of the slower link, as tc writes it")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if not given.inside:
        clean = {name: value for name, value in os.environ.items() if not name.startswith("EMBERMESH_")}
        os.execvpe("unshare", ["unshare", "--net", sys.executable, *sys.argv, "--inside"], clean)
    subprocess.check_call(["ip", "link", "set", "lo", "up"])
    program = str(given.program.resolve(strict=True))
    with far_host(given.rate) as far:
        with project(given.size) as folder:
            deployments(program, folder)
            links = {"loopback": (LOOPBACK, LOOPBACK), given.rate: (Host(NEAR), far)}
            rows = [[name, *transfer(program, folder, *ends)] for name, ends in links.items()]
        rates = ["curl in MB/s; with a flush", "node in MB/s", "ratio", "node's growth in MB"]
        print_table(["link", *rates, "leased calls alone, p50; p99; max in ms", "during a fetch"], rows)
        killed_source(program, 2 * given.size, far)


if __name__ == "__main__":
    main()
