#!/usr/bin/env python3
"""Measures snapshots, the freeze of a volume with many files, a repeated backup, and an idle agent.

Needs root, restic, iproute2, an idle machine, and room for 6 times --size in /var/tmp.
"""

import argparse
import ctypes
import json
import os
import random
import shutil
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median

from agent import free_port
from bundles import MB, NEAR, Host, Node, far_host, node, until
from tables import print_table
from volumes import APP, TIMES, await_copy, command, get, grow, longest_wait_ms

FILES_PER_FOLDER = 250
INSERTS_APART = "/100/1"
IN_OPEN = 0x20
Row = list[str]


@contextmanager
def notes(program: str) -> Iterator[tuple[Node, int, Callable[[], object]]]:
    """A node with the SQLite app, the port of its ingress, and a function that deploys its next version."""
    port = free_port()
    with node(program, Host(NEAR), f"--ingress=127.0.0.1:{port}") as first, tempfile.TemporaryDirectory() as folder:
        shutil.copy(APP, folder)

        def deploy() -> object:
            run = f"--run=exec {sys.executable} {APP.name} wal"
            return command(first, "deploy", folder, "--name=notes", run, "--volume", f"--env=MADE={time.time()}")

        deploy()
        yield first, port, deploy


def files_of(at: Node) -> Path:
    (folder,) = at.data.glob("volumes/*/data")
    return folder


def add_uploads(folder: Path, count: int) -> list[Path]:
    """Text files of 1 to 8 kB."""
    paths = [folder / f"uploads/{n // FILES_PER_FOLDER}/{n}.txt" for n in range(count)]
    for path in paths:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(random.randbytes(random.randint(500, 4000)).hex())
    os.sync()
    return paths


def beside(ours: float, other: float, digits: int = 0) -> Row:
    return [f"{ours:,.{digits}f}", f"{other:,.{digits}f}", f"{ours / other:.2f}"]


def deployments(program: str, size_mb: int) -> list[Row]:
    """A restart is the same switch without a snapshot. Each checkpoint makes the whole file suspect."""
    with notes(program) as (first, port, deploy):
        grow(port, size_mb)
        rooms = []
        for _ in range(10):
            get(port, INSERTS_APART)
            get(port, "/count")
            deploy()
            rooms.append(command(first, "volume", "snapshots", "notes")["bytes"] / MB)

        def while_checkpointing(event: Callable[[], object]) -> float:
            def both() -> None:
                stop_at = time.monotonic() + 5
                with subprocess.Popen([sys.executable, "-c", CHECKPOINTS, str(port), str(stop_at)]):
                    event()

            return longest_wait_ms(port, both)

        deploys = [while_checkpointing(deploy) for _ in range(TIMES)]
        restarts = [while_checkpointing(lambda: command(first, "action", "restart", "notes")) for _ in range(TIMES)]
    return [
        ["longest wait in ms: a deployment; a restart", *beside(median(deploys), median(restarts))],
        ["MB of ten snapshots; of one", *beside(rooms[-1], rooms[0])],
    ]


CHECKPOINTS = """
import sys, time, urllib.request
count = urllib.request.Request(f"http://127.0.0.1:{sys.argv[1]}/count", headers={"Host": "notes.guest.localhost"})
while time.monotonic() < float(sys.argv[2]):
    urllib.request.urlopen(count).read()
    time.sleep(0.1)
"""


def waits_with(program: str, far: Host, count: int) -> tuple[float, float]:
    """The longest wait in a copy, and in a save."""
    with notes(program) as (first, port, _), node(program, far, f"--join={first.mesh}"):
        add_uploads(files_of(first), count)
        copies = []
        for _ in range(1 + TIMES):
            get(port, "/count")
            copies.append(longest_wait_ms(port, lambda: await_copy(first, after_s=1)))
        save = [program, "volume", "save", "notes", "-", "--api", first.api]
        saves = [
            longest_wait_ms(port, lambda: subprocess.check_call(save, stdout=subprocess.DEVNULL)) for _ in range(TIMES)
        ]
    return median(copies[1:]), median(saves)


def many_files(program: str, far: Host) -> list[Row]:
    many, few = (waits_with(program, far, count) for count in (50_000, 5_000))
    return [
        [f"longest wait in ms in a {what}: 50,000 files; 5,000", *beside(many[nth], few[nth], 1)]
        for nth, what in enumerate(["copy", "save"])
    ]


def cost_of(line: list[str], folder: Path) -> tuple[float, float]:
    """The seconds that it takes, and the kB of the files that it adds to the folder."""
    before = set(folder.rglob("*"))
    began = time.monotonic()
    subprocess.run(line, check=True, capture_output=True)
    seconds = time.monotonic() - began
    return seconds, sum(path.stat().st_size for path in set(folder.rglob("*")) - before if path.is_file()) / 1000


def repeated_backups(program: str, what: str, size_mb: int, count: int) -> list[Row]:
    with notes(program) as (first, port, _), tempfile.TemporaryDirectory(dir="/var/tmp") as name:
        ours, theirs, password = (Path(name, it) for it in ("ours", "restic", "password"))
        password.write_text("word")
        restic = ["restic", f"--repo={theirs}", f"--password-file={password}", f"--cache-dir={name}/cache"]
        subprocess.run([*restic, "init"], check=True, capture_output=True)
        grow(port, size_mb)
        uploads = add_uploads(files_of(first), count)
        costs = []
        for _ in range(1 + TIMES):
            backup = [program, "backup", str(ours), f"--password-file={password}", "--api", first.api]
            costs.append([*cost_of(backup, ours), *cost_of([*restic, "backup", str(files_of(first))], theirs)])
            if size_mb:
                get(port, INSERTS_APART)
                get(port, "/count")
            for path in random.sample(uploads, min(count, 10)):
                path.write_text(path.read_text() + "more")
    seconds, kb, their_seconds, their_kb = (median(column) for column in zip(*costs[1:], strict=True))
    return [
        [f"seconds of a repeated backup of {what}; of restic", *beside(seconds, their_seconds, 2)],
        ["kB that it writes; that restic does", *beside(kb, their_kb)],
    ]


def opens_in(folders: list[Path], seconds: int) -> int:
    """Counts how often anyone opens these folders, or a file in them. Equal events in a row count once."""
    libc = ctypes.CDLL(None)
    with open(libc.inotify_init1(os.O_NONBLOCK), "rb", buffering=0) as queue:
        if any(libc.inotify_add_watch(queue.fileno(), bytes(folder), IN_OPEN) < 0 for folder in folders):
            raise SystemExit("error: inotify can't watch the volumes")
        time.sleep(seconds)
        events = queue.read(16 * MB) or b""
    count = offset = 0
    while offset < len(events):
        _, _, _, name_bytes = struct.unpack_from("iIII", events, offset)
        count, offset = count + 1, offset + 16 + name_bytes
    return count


def idle(program: str, far: Host, count: int, seconds: int) -> list[Row]:
    """Counts the files and folders in volumes that the agent and the peer with the copies open."""
    options = ["--memory=1000GiB"]
    # A container may write as it ends, so its removal is followed by a copy.
    os.environ["EMBERMESH_PROTOCOL_IDLE_TIMEOUT"] = "8h"
    with (
        node(program, Host(NEAR), *options) as first,
        node(program, far, f"--join={first.mesh}") as second,
        tempfile.TemporaryDirectory() as folder,
    ):
        Path(folder, "empty").touch()
        prefer = f"--prefer=node={command(first, 'status')['node_id']}"
        for nth in range(count):
            command(first, "deploy", folder, f"--name=s{nth}", f"--run=exec {program} __mirror", "--volume", prefer)

        def rests() -> bool:
            time.sleep(2)
            return all(it["state"] == "paused" for it in command(first, "containers")["containers"])

        until("all are paused", rests)
        # The pauses cause a last copy and a last measurement.
        time.sleep(90)
        volumes = json.loads(first.ask("GET", "/mesh/v1/namespaces/guest/volumes"))["volumes"]
        if sum("copy" in volume for volume in volumes) < count:
            raise SystemExit("error: not all volumes have a copy")
        patterns = ["volumes", "volumes/*", "volumes/*/data"]
        opened = opens_in([it for at in (first, second) for name in patterns for it in at.data.glob(name)], seconds)
        paused = sum(it["state"] == "paused" for it in command(first, "containers")["containers"])
    return [[f"opens in {count} volumes, {paused} with paused containers, in {seconds} s", str(opened), "", ""]]


def main() -> None:
    parts = ["deployments", "files", "backups", "idle"]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=os.path.abspath, help="a release build of embermesh")
    parser.add_argument("--only", nargs="+", choices=parts, default=parts)
    parser.add_argument("--size", type=int, default=1024, help="MB, from 16")
    parser.add_argument("--volumes", type=int, default=1000, help="of the idle agent")
    parser.add_argument("--idle-seconds", type=int, default=660, help="copies are renewed every 600")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if not given.inside:
        clean = {name: value for name, value in os.environ.items() if not name.startswith("EMBERMESH_")}
        os.execvpe("unshare", ["unshare", "--net", sys.executable, *sys.argv, "--inside"], clean)
    rows = []
    with far_host("1gbit") as far:
        if "deployments" in given.only:
            rows += deployments(given.program, given.size)
        if "files" in given.only:
            rows += many_files(given.program, far)
        if "backups" in given.only:
            rows += repeated_backups(given.program, "the database", given.size, 0)
            rows += repeated_backups(given.program, "50,000 files", 0, 50_000)
        if "idle" in given.only:
            rows += idle(given.program, far, given.volumes, given.idle_seconds)
    print_table(["", "measured", "beside", "ratio"], rows)


if __name__ == "__main__":
    main()
