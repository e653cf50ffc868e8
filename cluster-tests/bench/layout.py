#!/usr/bin/env python3
"""Samples `embermesh bench` with perf, and prints the linker script crates/embermesh/warm-path.ld.

Run it when the warm path or the compiler's symbol names have changed. An outdated script only loses some of its gain.
"""

import argparse
import re
import shutil
import subprocess
import tempfile
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

SCENARIOS = [["tps", "--functions", "100"], ["lease", "--functions", "16"]]
# A container, which perf names after /proc/self/exe, and an agent's worker.
THREADS = ["exe", "tokio-rt-worker"]
# A function with fewer samples belongs to a start, or costs little.
MIN_SAMPLES = 12
# A generic function with more instances would bring in mostly cold code.
MAX_INSTANCES = 6
# The parts of a Rust symbol that differ between builds.
HASHES = re.compile(r"(?<=17h)[0-9a-f]{16}E.*|(?<=Cs)[0-9A-Za-z]{10,11}(?=_)|\.llvm\.\d+$")
SCRIPT = """/* Places the functions of the warm path side by side. Made by cluster-tests/bench/layout.py. */
SECTIONS {{
  .text.warm : {{
{}  }}
}} INSERT BEFORE .text;"""


def sampled(profile: Path, program: Path, thread: str) -> Iterator[str]:
    """The thread's functions, the busiest first."""
    only = ["--comms", thread, "--dsos", program.name]
    command = ["perf", "report", "--input", str(profile), *only, "--fields", "sample,symbol", "--no-demangle", "-q"]
    for line in filter(None, subprocess.check_output(command, text=True).splitlines()):
        samples, _, symbol = line.split()[:3]
        if int(samples) >= MIN_SAMPLES and symbol.startswith(("_ZN", "_R")):
            yield HASHES.sub("*", symbol)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=Path, help="a release build of embermesh")
    program = parser.parse_args().program.resolve()
    for needed in ("perf", "nm", program):
        if not shutil.which(needed):
            parser.error(f"`{needed}` was not found: install or build it")
    patterns: list[str] = []
    with tempfile.TemporaryDirectory() as folder:
        profile = Path(folder, "profile")
        for scenario in SCENARIOS:
            record = ["perf", "record", "--quiet", "--freq", "5000", "--no-buildid", "--output", str(profile)]
            bench = [str(program), "bench", *scenario, "--duration", "15s"]
            subprocess.run([*record, *bench], check=True, stdout=subprocess.DEVNULL)
            patterns.extend(pattern for thread in THREADS for pattern in sampled(profile, program, thread))
    symbols = subprocess.check_output(["nm", "--just-symbols", str(program)], text=True).split()
    instances = Counter(HASHES.sub("*", symbol) for symbol in symbols)
    chosen = (pattern for pattern in dict.fromkeys(patterns) if instances[pattern] <= MAX_INSTANCES)
    print(SCRIPT.format("".join(f"    *(.text.{pattern})\n" for pattern in chosen)))


if __name__ == "__main__":
    main()
