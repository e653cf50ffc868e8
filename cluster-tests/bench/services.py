#!/usr/bin/env python3
"""Measures the ingress beside Caddy and nginx, each with one thread. Needs these, wrk, curl, and an idle machine."""

import argparse
import getpass
import os
import resource
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median
from typing import NamedTuple

from agent import PATIENCE_S, agent, free_port, serving
from tables import NGINX, ONWARD, Target, in_turns, middle, nginx, print_table

HOST = "Host: site.guest.localhost"
GIB = 1 << 30
SOCKETS = 5000
CADDY = """{{
    admin off
    log {{
        output discard
    }}
}}
http://:{port} {{
    bind 127.0.0.1
    reverse_proxy 127.0.0.1:{to} {{
        transport http {{
            keepalive_idle_conns_per_host 600
        }}
    }}
}}
"""
STREAMING = "client_max_body_size 0; proxy_request_buffering off; proxy_buffering off; proxy_buffer_size 64k; "
STREAMING += "proxy_buffers 4 64k; client_body_buffer_size 64k; " + ONWARD
RUN_NGINX = "sed s/PORT/$PORT/ nginx.conf > $TMPDIR/own.conf && exec {nginx} -p $TMPDIR -c own.conf"
# Takes or sends a GiB, or keeps an upgraded connection.
BULK = """
import os, socket
listener, kept, piece = socket.create_server(("127.0.0.1", int(os.environ["PORT"]))), [], bytearray(1 << 20)
while True:
    stream = listener.accept()[0].makefile("rwb")
    first = stream.readline()
    while stream.readline().strip():
        pass
    if b"/socket" in first:
        stream.write(b"HTTP/1.1 101 OK\\r\\nConnection: upgrade\\r\\nUpgrade: websocket\\r\\n\\r\\n")
        stream.flush()
        kept.append(stream)
    elif first:
        for _ in range(1024 * (b"/up" in first)):
            stream.readinto(piece)
        pieces = 1024 * (b"/down" in first)
        stream.write(b"HTTP/1.1 200 OK\\r\\nConnection: close\\r\\nContent-Length: %d\\r\\n\\r\\n" % (pieces << 20))
        stream.writelines([piece] * pieces)
        stream.close()
"""


class Ports(NamedTuple):
    owner: int
    holder: int
    # The same server outside the mesh, for the other proxies.
    plain: int


@contextmanager
def site(program: str, folder: Path, files: dict[str, str], command: str) -> Iterator[Ports]:
    """Runs a server as a service beside a node without memory, and once more by itself."""
    code, ports, seed = folder / "site", Ports(free_port(), free_port(), free_port()), f"127.0.0.1:{free_port()}"
    code.mkdir()
    for name, text in files.items():
        (code / name).write_text(text)
    holders = [f"--ingress=127.0.0.1:{ports.holder}", f"--mesh=127.0.0.1:{free_port()}", f"--join={seed}"]
    alone = ["env", f"--chdir={code}", f"PORT={ports.plain}", f"TMPDIR={folder}", "sh", "-c", command]
    with (
        agent([program], folder / "owner", 4096, [f"--ingress=127.0.0.1:{ports.owner}", f"--mesh={seed}"]) as api,
        agent([program], folder / "holder", 0, holders),
        serving(alone, ports.plain),
    ):
        deploy = ["deploy", str(code), "--run", command, "--concurrency=500"]
        subprocess.check_output([program, f"--api=http://127.0.0.1:{api.port}", *deploy])
        curl(ports.holder, "/", "--retry", "5", "--retry-all-errors")
        yield ports


@contextmanager
def caddy(folder: Path, to: int) -> Iterator[int]:
    port = free_port()
    config = folder / f"Caddyfile.{port}"
    config.write_text(CADDY.format(port=port, to=to))
    with serving(["env", "GOMAXPROCS=1", f"HOME={folder}", "caddy", "run", "--config", str(config)], port):
        yield port


def curl(port: int, path: str, *options: str) -> float:
    """Returns the seconds that the request took."""
    began, url = time.monotonic(), f"http://127.0.0.1:{port}{path}"
    subprocess.check_call(["curl", "-fs", "-H", HOST, *options, url], stdout=subprocess.DEVNULL, timeout=PATIENCE_S)
    return time.monotonic() - began


def agents_kb(field: str) -> list[int]:
    """A figure of memory for the owner and the holder, which are this process's first children."""
    pids = Path(f"/proc/self/task/{os.getpid()}/children").read_text().split()[:2]
    return [int(Path(f"/proc/{pid}/status").read_text().split(f"{field}:")[1].split()[0]) for pid in pids]


def growth_kb(before: list[int]) -> list[int]:
    return [peak - first for first, peak in zip(before, agents_kb("VmHWM"), strict=True)]


def small_table(program: str, folder: Path, rounds: int) -> None:
    config = NGINX.format(user=getpass.getuser(), folder=".", port="PORT", upstreams="", locations="return 200 ok;")
    command = RUN_NGINX.format(nginx=shutil.which("nginx"))
    with site(program, folder, {"nginx.conf": config}, command) as ports, ExitStack() as stack:
        to = {"local": ports.owner, "Caddy": stack.enter_context(caddy(folder, ports.plain))}
        to["nginx"] = stack.enter_context(nginx(folder, [f"127.0.0.1:{ports.plain}"], ONWARD))
        to["over a lease"] = ports.holder
        to["Caddy before Caddy"] = stack.enter_context(caddy(folder, to["Caddy"]))
        to["nginx before nginx"] = stack.enter_context(nginx(folder, [f"127.0.0.1:{to['nginx']}"], ONWARD))
        targets: dict[str, Target] = {name: (port, ["/"], {}) for name, port in to.items()}
        many, one = (in_turns(folder, targets, connections, rounds, 2, "-H", HOST) for connections in (64, 1))
    rows = ([name, middle(many[name], "rate"), middle(one[name], "p50_us")] for name in to)
    print_table(["small requests", "a second, at 64 connections", "p50 in µs, at one"], rows)


def large_table(program: str, folder: Path, rounds: int) -> None:
    with (folder / "body").open("wb") as body:
        body.truncate(GIB)
    with (
        site(program, folder, {"bulk.py": BULK}, "exec python3 bulk.py") as ports,
        nginx(folder, [f"127.0.0.1:{ports.plain}"], STREAMING) as inner,
        nginx(folder, [f"127.0.0.1:{inner}"], STREAMING) as outer,
    ):
        rows, before = [], agents_kb("VmRSS")
        for way, *options in (["up", "-T", body.name], ["down"]):
            runs = [[curl(port, f"/{way}", *options) for port in (ports.holder, outer)] for _ in range(rounds)]
            own, theirs = (GIB / 1e6 / median(seconds) for seconds in zip(*runs, strict=True))
            rows.append([way, f"{own:,.0f}", f"{theirs:,.0f}", f"{max(growth_kb(before)) / 1e3:.0f}"])
    print_table(["a GiB", "MB/s over a lease", "nginx before nginx", "most growth of an agent in MB"], rows)


def sockets_table(program: str, folder: Path, _rounds: int) -> None:
    upgrade = f"GET /socket HTTP/1.1\r\n{HOST}\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n"
    with site(program, folder, {"bulk.py": BULK}, "exec python3 bulk.py") as ports, ExitStack() as stack:
        before = agents_kb("VmRSS")
        for _ in range(SOCKETS):
            connection = stack.enter_context(socket.create_connection(("127.0.0.1", ports.holder), PATIENCE_S))
            connection.sendall(upgrade.encode())
            if b" 101 " not in (answer := connection.recv(4096)):
                raise SystemExit(f"error: an upgrade was answered with {answer!r}")
        each = [f"{kb / SOCKETS:.0f}" for kb in growth_kb(before)]
    print_table(["idle WebSockets over leases", "KB each at the owner", "at the holder"], [[f"{SOCKETS:,}", *each]])


def main() -> None:
    tables = {"small": small_table, "large": large_table, "sockets": sockets_table}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", help="a release build of embermesh")
    parser.add_argument("--only", choices=tables)
    parser.add_argument("--rounds", type=int, default=3)
    args = parser.parse_args()
    for needed in ("wrk", "curl", "nginx", "caddy", args.program):
        if not shutil.which(needed):
            parser.error(f"`{needed}` was not found: install or build it")
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    for name in [args.only] if args.only else tables:
        with tempfile.TemporaryDirectory(dir="/var/tmp") as folder:
            tables[name](args.program, Path(folder), args.rounds)


if __name__ == "__main__":
    main()
