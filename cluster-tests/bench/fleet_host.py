"""The disk, the swap and the cgroups of one arm of fleet.py, and the kernel's counters for them."""

import os
import shlex
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from statistics import mean
from threading import Event, Thread
from typing import NamedTuple

MB = 1 << 20
PATH = "/usr/sbin:/usr/bin:/sbin:/bin"
CGROUPS = Path("/sys/fs/cgroup")
CLOUD_DISK = {"iops": 3000, "bps": 125_000_000}
QUEUE = {
    "scheduler": "mq-deadline",
    "max_sectors_kb": "256",
    "read_ahead_kb": "128",
    "nomerges": "0",
    "rotational": "0",
}
SWAP_SCRIPT = Path(__file__).resolve().parents[2] / "deploy/systemd/embermesh-swap.sh"
ZSWAP = Path("/sys/module/zswap/parameters/enabled")
ZSWAP_POOL = ZSWAP.with_name("max_pool_percent")
KERNELS_POOL_PERCENT = "20"
SWAPPINESS = Path("/proc/sys/vm/swappiness")
# `embermesh swap on` writes this file, which lets agents steer zswap.
CONSENT = Path("/run/embermesh-swap.zswap")
PATIENCE_S = 120

# The kernel's settings, as a real host with the arm's memory would have them.
Tuning = dict[Path, str]
Figures = dict[str, float]


class Folder(NamedTuple):
    """What fleet-apps.sh has made."""

    top: Path

    @property
    def image(self) -> Path:
        return self.top / "disk.img"

    @property
    def disk(self) -> Path:
        return self.top / "disk"

    @property
    def run(self) -> Path:
        """All that an arm writes, except for its logs."""
        return self.disk / "run"

    def logs(self, row: str, arm: str) -> Path:
        return self.top / "logs" / row / arm


class Host:
    """Cgroups that stand for one host, until `stack` closes."""

    def __init__(self, stack: ExitStack, folder: Folder, logs: Path, name: str):
        self.folder = folder
        self.logs = logs
        self.name = name
        controllers = ("memory", "cpuacct", "cpu", "pids", "")
        self.cgroups = [stack.enter_context(cgroup(controller, name)) for controller in controllers]
        self.memory, self.cpu = self.cgroups[:2]

    def start(self, name: str, command: str, env: dict[str, str]) -> None:
        enter = "".join(f"echo $$ > {shlex.quote(str(folder))}/cgroup.procs; " for folder in self.cgroups)
        with open(self.logs / f"{name}.log", "w") as log:
            subprocess.Popen(
                ["sh", "-c", enter + command],
                env={"PATH": PATH, **env},
                cwd=self.folder.run,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def used_bytes(self) -> int:
        return int((self.memory / "memory.usage_in_bytes").read_text())

    def swapped_bytes(self) -> int:
        return int((self.memory / "memory.memsw.usage_in_bytes").read_text()) - self.used_bytes()


class Machine:
    """Hosts of `memory_mb` each, which share one freshly mounted disk and its swap, until `stack` closes."""

    def __init__(self, stack: ExitStack, folder: Folder, logs: Path, hosts: int, memory_mb: int):
        self.stack = stack
        self.folder = folder
        self.memory_mb = memory_mb
        self.lower, self.upper = mount_disk(stack, folder)
        shutil.rmtree(folder.run, ignore_errors=True)
        folder.run.mkdir()
        logs.mkdir(parents=True, exist_ok=True)
        stack.callback(remove_volume_links, folder)
        # The swap is turned off after the hosts' processes have ended, or it would first read all their pages back.
        self.swap_stack = stack.enter_context(ExitStack())
        self.hosts = [Host(stack, folder, logs, f"n{nth + 1}") for nth in range(hosts)]
        self.used_bytes: list[int] = []
        # An agent takes its size from the limit that it finds at its start.
        self.update_limits()
        is_over = Event()
        watcher = Thread(target=self.watch, args=(is_over,))
        watcher.start()
        stack.callback(watcher.join)
        stack.callback(is_over.set)

    def add_swap(self, most_mb: float, tuning: Tuning) -> None:
        """Must come before the first process, since a cgroup inherits its swappiness only when it is made."""
        file = self.folder.disk / "swap"
        sh("mkswap", "--quiet", file, int(min(most_mb * MB, file.stat().st_size)) >> 10)
        sh("swapon", "--priority", 1, file)
        self.swap_stack.callback(sh, "swapoff", file)
        for setting, value in ({ZSWAP: "N", ZSWAP_POOL: KERNELS_POOL_PERCENT} | tuning).items():
            if setting == SWAPPINESS:
                for host in self.hosts:
                    (host.memory / "memory.swappiness").write_text(value)
            elif setting == ZSWAP_POOL and setting.exists():
                share = len(self.hosts) * self.memory_mb * MB / meminfo_bytes("MemTotal")
                tune(self.stack, setting, str(max(1, round(float(value) * share))))
            elif setting == CONSENT:
                self.stack.callback(CONSENT.unlink)
                CONSENT.write_text(ZSWAP_POOL.read_text())
            elif setting.exists():
                tune(self.stack, setting, value)
            else:
                print(f"warning: this kernel lacks {setting}", file=sys.stderr)

    def throttle(self) -> None:
        """Limits reads and writes apart, and adds no latency: a real cloud disk is slower."""
        device = (self.lower / "dev").read_text().strip()
        for way in ("read", "write"):
            for unit, most in CLOUD_DISK.items():
                file = CGROUPS / f"blkio/blkio.throttle.{way}_{unit}_device"
                self.stack.callback(file.write_text, f"{device} 0")
                file.write_text(f"{device} {most}")

    def counters(self) -> Figures:
        kernel = numbers(Path("/proc/vmstat"))
        disk = [int(field) for field in (self.upper / "stat").read_text().split()]
        return {
            "OOM kills on the host": kernel["oom_kill"],
            "CPU s": sum(int((host.cpu / "cpuacct.usage").read_text()) for host in self.hosts) / 1e9,
            "swap read MB": kernel["pswpin"] / 256,
            "swap written MB": kernel["pswpout"] / 256,
            "disk read MB, files too": disk[2] / 2048,
            "disk requests": disk[0] + disk[4],
        }

    def memory_figures(self) -> Figures:
        stats = [numbers(host.memory / "memory.stat") for host in self.hosts]
        keys = {"anonymous": "total_rss", "mapped files": "total_mapped_file", "in swap": "total_swap"}
        return {
            "memory MB, mean": mean(self.used_bytes) / MB,
            "memory MB, peak": max(self.used_bytes) / MB,
            **{f"at the end: {name} MB": sum(stat[key] for stat in stats) / MB for name, key in keys.items()},
            "at the end: compressed MB": compressed_bytes() / MB,
        }

    def watch(self, is_over: Event) -> None:
        while not is_over.wait(0.25):
            self.update_limits()

    def update_limits(self) -> None:
        """Cgroup v1 charges compressed pages to nobody, so they come off each host's limit, by its part of the swap."""
        compressed = compressed_bytes()
        self.used_bytes.append(sum(host.used_bytes() for host in self.hosts) + compressed)
        weights = [max(1, host.swapped_bytes()) for host in self.hosts]
        for host, weight in zip(self.hosts, weights, strict=True):
            limit = max(self.memory_mb * MB - compressed * weight // sum(weights), 64 * MB)
            # The kernel refuses a limit that it can't reach yet.
            with suppress(OSError):
                (host.memory / "memory.limit_in_bytes").write_text(str(limit))


def tuning_of_swap_on() -> Tuning:
    """The `tune FILE VALUE` lines of the script that `embermesh swap on` installs, and its consent."""
    tuning = {}
    for line in map(str.strip, SWAP_SCRIPT.read_text().splitlines()):
        if line.startswith("tune "):
            words = shlex.split(line, comments=True)
            if len(words) != 3 or "$" in "".join(words):
                raise RuntimeError(f"`{line}` in {SWAP_SCRIPT} is not a plain `tune FILE VALUE`")
            tuning[Path(words[1])] = words[2]
    return tuning | {CONSENT: ""}


def mount_disk(stack: ExitStack, folder: Folder) -> tuple[Path, Path]:
    """Returns the lower and the upper device, as folders in /sys."""
    # The kernel detaches a device only after its last user, and two mounts of one image would damage it.
    until("the disk is free", lambda: not is_attached(folder))
    # The upper device merges neighbouring pages, as a real driver does, before the lower one counts requests.
    lower = attach(stack, folder.image)
    upper = attach(stack, Path("/dev", lower.name))
    for setting, value in QUEUE.items():
        tune(stack, upper / "queue" / setting, value)
    mount(stack, Path("/dev", upper.name), folder.disk, "noatime")
    return lower, upper


def is_attached(folder: Folder) -> bool:
    return bool(sh("losetup", "--associated", folder.image))


def attach(stack: ExitStack, file: Path) -> Path:
    device = sh("losetup", "--find", "--show", "--direct-io=on", file)
    stack.callback(sh, "losetup", "--detach", device)
    return Path("/sys/block", Path(device).name)


def mount(stack: ExitStack, source: Path, target: Path, options: str) -> None:
    sh("mount", "-o", options, source, target)
    stack.callback(sh, "umount", "--lazy", target)


def tune(stack: ExitStack, file: Path, value: str) -> None:
    # A file that lists its choices has the present one in brackets.
    stack.callback(file.write_text, file.read_text().split("[")[-1].split("]")[0])
    file.write_text(value)


@contextmanager
def cgroup(controller: str, name: str) -> Iterator[Path]:
    """A new one below this process's own; "" is the v2 hierarchy. Leaving it ends its processes."""
    own = [line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines()]
    below = next((path for _, controllers, path in own if controller in controllers.split(",")), None)
    if below is None:
        raise RuntimeError(f"this host lacks cgroup {'v1 for ' + controller if controller else 'v2'}")
    folder = CGROUPS / (controller or "unified") / below[1:] / f"fleet-{os.getpid()}-{name}"
    folder.mkdir()
    try:
        yield folder
    finally:
        until(f"{folder} is gone", lambda: try_to_remove(folder))


def try_to_remove(cgroup: Path) -> bool:
    with suppress(OSError):
        for pid in [pid for file in cgroup.glob("**/cgroup.procs") for pid in file.read_text().split()]:
            os.kill(int(pid), signal.SIGKILL)
        for each in sorted(cgroup.glob("**/"), reverse=True):
            each.rmdir()
    return not cgroup.exists()


def remove_volume_links(folder: Folder) -> None:
    """Those that this run's agents leave when they are killed. See crates/engine/src/process/volume_link.rs."""
    for link in [parent / "volume" for parent in Path("/var/tmp").glob("embermesh-volume-*")]:
        if link.is_symlink() and link.readlink().is_relative_to(folder.run):
            shutil.rmtree(link.parent)


def compressed_bytes() -> int:
    zram = sum(int(file.read_text().split()[2]) for file in Path("/sys/block").glob("zram*/mm_stat"))
    return zram + meminfo_bytes("Zswap")


def meminfo_bytes(key: str) -> int:
    lines = Path("/proc/meminfo").read_text().splitlines()
    return sum(int(line.split()[1]) << 10 for line in lines if line.startswith(key + ":"))


def numbers(file: Path) -> dict[str, int]:
    return {key: int(value) for key, value in map(str.split, file.read_text().splitlines())}


def until(what: str, holds: Callable[[], bool]) -> None:
    deadline = time.monotonic() + PATIENCE_S
    while not holds():
        if time.monotonic() > deadline:
            raise RuntimeError(f"waited {PATIENCE_S} s in vain until {what}")
        time.sleep(0.1)


def sh(*words: object) -> str:
    return subprocess.check_output([str(word) for word in words], text=True).strip()
