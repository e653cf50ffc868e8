"""What processes really hold, by the kernel's count. Needs root, and the memory controller of cgroup v1."""

import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

SAMPLE_S = 0.005


@contextmanager
def new_cgroup(limit_mib: int | None = None) -> Iterator[Path]:
    """Its processes must have ended before it is left."""
    cgroup = Path(tempfile.mkdtemp(prefix="bench-", dir=own_cgroup()))
    try:
        if limit_mib:
            (cgroup / "memory.limit_in_bytes").write_text(f"{limit_mib}M")
        yield cgroup
    finally:
        for folder in sorted(cgroup.glob("**/"), reverse=True):
            folder.rmdir()


def containers_peak_mib(data: Path, is_over: Callable[[], bool]) -> int:
    """Watches the agent with this data folder, which must share this process's cgroup."""
    parent = own_cgroup()
    # The names are those of crates/engine/src/process/cgroups.rs.
    identity = (data / "containers").stat()
    pattern = f"embermesh-{identity.st_dev:x}-{identity.st_ino:x}-*"
    peak = 0
    while not is_over():
        first = {cgroup: held_bytes(cgroup) for cgroup in parent.glob(pattern)}
        # In a single pass, memory that one container frees and another takes could count twice.
        peak = max(peak, sum(min(before, held_bytes(cgroup)) for cgroup, before in first.items()))
        time.sleep(SAMPLE_S)
    return peak >> 20


def held_bytes(cgroup: Path) -> int:
    """Its usage and that of its children, without cached files. A removed cgroup holds nothing."""
    with suppress(OSError):
        stat = dict(map(str.split, (cgroup / "memory.stat").read_text().splitlines()))
        return int((cgroup / "memory.usage_in_bytes").read_text()) - int(stat["total_cache"]) + int(stat["total_shmem"])
    return 0


def own_cgroup() -> Path:
    _, found, rest = Path("/proc/self/cgroup").read_text().partition(":memory:")
    if not found:
        raise SystemExit("error: this host lacks the memory controller of cgroup v1; choose other phases with --only")
    return Path("/sys/fs/cgroup/memory" + rest.splitlines()[0])
