"""Lets the kernel read a sleeper's pages ahead, as it may when a neighbour wakes, and waits until they are dropped.

The argument ends the name of the sleeper's cgroup. The script fails if the sleeper is ended instead.
"""

import ctypes
import itertools
import mmap
import os
import re
import sys
import time
from pathlib import Path

PROCESS_MADVISE = 440
MB = 1 << 20

folders = [Path(it) for it, _, _ in os.walk("/sys/fs/cgroup") if it.removesuffix(".scope").endswith(sys.argv[1])]
(usage,) = (it / name for it in folders for name in ("memory.usage_in_bytes", "memory.current") if (it / name).exists())
pids, before = (usage.parent / "cgroup.procs").read_text(), int(usage.read_text())
pieces = []
for pid in pids.split():
    process = os.pidfd_open(int(pid))
    for start, end in re.findall(r"(\w+)-(\w+) rw", Path(f"/proc/{pid}/maps").read_text()):
        pieces += [(process, at, min(MB, int(end, 16) - at)) for at in range(int(start, 16), int(end, 16), MB)]
deadline, turns = time.monotonic() + 60, itertools.cycle(pieces)
while int(usage.read_text()) < before + 8 * MB:
    assert time.monotonic() < deadline, "too little was read"
    process, *pages = next(turns)
    ctypes.CDLL(None).syscall(PROCESS_MADVISE, process, (ctypes.c_size_t * 2)(*pages), 1, mmap.MADV_WILLNEED, 0)
while int(usage.read_text()) > before + 5 * MB:
    assert time.monotonic() < deadline, "the pages have stayed"
    time.sleep(0.05)
assert (usage.parent / "cgroup.procs").read_text() == pids
