"""What the containers of an agent really hold, by the kernel's count. The agent must share this process's cgroup v1."""

import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

SAMPLE_S = 0.005


class Peak(NamedTuple):
    containers_mb: int
    with_networks_mb: int


def peak_of(data: Path, is_over: Callable[[], bool]) -> Peak | None:
    """Watches the agent with this data folder. Returns None if its containers have no cgroups of v1."""
    _, found, rest = Path("/proc/self/cgroup").read_text().partition(":memory:")
    if not found:
        return None
    parent = Path("/sys/fs/cgroup/memory" + rest.splitlines()[0])
    # The names are those of crates/engine/src/process/cgroups.rs.
    identity = (data / "containers").stat()
    pattern = f"embermesh-{identity.st_dev:x}-{identity.st_ino:x}-*"
    containers = 0
    with_networks = 0
    while not is_over():
        first = {cgroup: held_bytes(cgroup) for cgroup in parent.glob(pattern)}
        # In a single pass, memory that one container frees and another takes could count twice.
        held = {cgroup.name: min(before, held_bytes(cgroup)) for cgroup, before in first.items()}
        containers = max(containers, sum(held[name] for name in held if not name.endswith("-network")))
        with_networks = max(with_networks, sum(held.values()))
        time.sleep(SAMPLE_S)
    return Peak(containers >> 20, with_networks >> 20) if containers else None


def held_bytes(cgroup: Path) -> int:
    """Its usage without cached files. A removed cgroup holds nothing."""
    with suppress(OSError):
        stat = dict(map(str.split, (cgroup / "memory.stat").read_text().splitlines()))
        return int((cgroup / "memory.usage_in_bytes").read_text()) - int(stat["cache"]) + int(stat["shmem"])
    return 0
