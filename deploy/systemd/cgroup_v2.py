"""Runs in the guest of try-cgroup-v2.sh, as root, with an empty second disk."""

import json
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

DATA = Path("/var/lib/embermesh")
SETTINGS = """
[engine]
kind = "{engine}"
memory = "400MiB"
cell_memory = "0"
swap = "900MiB"
[protocol]
max_memory_wait = "60s"
"""
GROWS = """
import os, time
time.sleep(5)
held = os.urandom(100 << 20)
def main(args):
    more = b"x" * (args["mb"] << 20)
    time.sleep(30 if more else 0)
    return {}
"""
APPS = ["a", "b", "c", "d", "e"]


def sh(line: str) -> str:
    done = subprocess.run(line, shell=True, text=True, capture_output=True, check=False)
    return done.stdout + done.stderr


def expect(what: str, holds: Callable[[], object], seconds: int = 0) -> None:
    deadline = time.monotonic() + seconds
    while not holds():
        if time.monotonic() > deadline:
            seen = sh("embermesh containers; embermesh doctor; journalctl -u embermesh -n 30 -o cat")
            raise SystemExit(f"FAILED: {what}\n{seen}")
        time.sleep(1)
    print("ok:", what)


def sleepers() -> dict[str, dict[str, Any]]:
    return {it["action"]: it for it in json.loads(sh("embermesh containers -o json"))["containers"] if it.get("asleep")}


def births() -> list[int]:
    return [json.loads(sh(f"embermesh invoke --result {name} 2> /dev/null"))["started_at_us"] for name in APPS]


def cgroups() -> list[dict[str, str]]:
    """The control files of each cgroup that has more than 90 MB in swap, and no other below it."""
    swaps = Path("/sys/fs/cgroup").glob("**/memory.swap.current")
    folders = [file.parent for file in swaps if int(file.read_text()) > 90 << 20]
    files = ["memory.max", "memory.swap.max", "memory.current", "cgroup.freeze"]
    leaves = [folder for folder in folders if not any(folder in other.parents for other in folders)]
    return [{file: (folder / file).read_text().strip() for file in files} for folder in leaves]


def try_engine(engine: str) -> None:
    print(f"== {engine}")
    sh(f"swapon /dev/vdb; rm -rf {DATA}; mkdir -m 700 {DATA}")
    (DATA / "agent.toml").write_text(SETTINGS.format(engine=engine))
    sh("systemctl start embermesh")
    expect("the agent runs", lambda: "is ready" in sh("embermesh doctor"), 120)
    for name in APPS:
        sh(f"embermesh action create {name} builtin:echo -m 160 -t 300s --env hold_mb 100 --env load_ms 5000")
    first = births()
    expect("sleepers are charged little", lambda: sum(it["charged_mb"] < 16 for it in sleepers().values()) >= 2, 30)
    asleep = {"memory.max": str(160 << 20), "memory.swap.max": "0", "cgroup.freeze": "1"}
    expect(
        "their cgroups are frozen and all but empty, have their limit, and may swap no more",
        lambda: sum(asleep.items() <= it.items() and int(it["memory.current"]) < 16 << 20 for it in cgroups()) >= 2,
    )
    expect("five apps wake in the memory of three", lambda: births() == first)
    if engine == "process":
        Path("/tmp/grows.py").write_text(GROWS)
        sh("embermesh action create grows /tmp/grows.py -m 160 -t 300s")
        expect("a call over its limit is killed", lambda: "out of memory" in sh("embermesh invoke grows -p mb 100"))
        expect("the unit outlives that", lambda: sh("systemctl show -P NRestarts embermesh").strip() == "0")
        sh("embermesh invoke grows -p mb 0; embermesh action create large builtin:echo --memory 320")
        sh("embermesh invoke large")
        expect("it sleeps for another", lambda: "grows" in sleepers())
        expect("its swap counts against its limit", lambda: "out of memory" in sh("embermesh invoke grows -p mb 100"))
    else:
        sh("systemctl restart embermesh")
        expect("sleepers are adopted", lambda: len(sleepers()) >= 2, 60)
        expect("and wake", lambda: births() == first)
    expect("some sleep", sleepers, 60)
    sh("swapoff /dev/vdb")
    expect("sleepers go with the swap", lambda: not sleepers(), 30)
    expect("calls go on", births)
    sh("systemctl stop embermesh")


print(sh("uname -r; stat -f -c %T /sys/fs/cgroup; ip link set lo up; mkswap -q /dev/vdb"))
try_engine("process")
sh("systemctl start docker")
try_engine("docker")
print("all hold")
