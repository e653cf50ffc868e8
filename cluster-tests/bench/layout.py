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
from pathlib import Path

SCENARIOS = [["tps", "--functions", "100"], ["lease", "--functions", "16"]]
# A container, which perf names after /proc/self/exe, and an agent's worker.
THREADS = ["exe", "tokio-rt-worker"]
# A function with fewer samples belongs to a start, or costs little.
MIN_SAMPLES = 4
# The parts of a Rust symbol that differ between builds.
HASHES = re.compile(r"(?<=17h)[0-9a-f]{16}E.*|(?<=Cs)[0-9A-Za-z]{10,11}(?=_)|\.llvm\.\d+$")
SCRIPT = """/* Places the functions of the warm path side by side. Made by cluster-tests/bench/layout.py. */
SECTIONS {{
  .text.warm : {{
{}  }}
}} INSERT BEFORE .text;"""


def sampled(profile: Path, program: Path, thread: str, sizes: dict[str, int]) -> list[str]:
    """The thread's functions. Those with the most samples for their size come first."""
    only = ["--comms", thread, "--dsos", program.name]
    command = ["perf", "report", "--input", str(profile), *only, "--fields", "sample,symbol", "--no-demangle", "-q"]
    rows = (line.split() for line in subprocess.check_output(command, text=True).splitlines() if line)
    samples = {row[2]: int(row[0]) for row in rows if int(row[0]) >= MIN_SAMPLES and row[2] in sizes}
    return sorted(samples, key=lambda symbol: sizes[symbol] / samples[symbol])


def function_sizes(program: Path) -> dict[str, int]:
    rows = (line.split() for line in subprocess.check_output(["nm", "--print-size", program], text=True).splitlines())
    return {row[3]: int(row[1], 16) for row in rows if len(row) == 4 and row[3].startswith(("_ZN", "_R"))}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=Path, help="a release build of embermesh")
    program = parser.parse_args().program.resolve()
    for needed in ("perf", "nm", program):
        if not shutil.which(needed):
            parser.error(f"`{needed}` was not found: install or build it")
    sizes = function_sizes(program)
    symbols: list[str] = []
    with tempfile.TemporaryDirectory() as folder:
        profile = Path(folder, "profile")
        for scenario in SCENARIOS:
            record = ["perf", "record", "--quiet", "--freq", "5000", "--no-buildid", "--output", str(profile)]
            bench = [str(program), "bench", *scenario, "--duration", "15s"]
            subprocess.run([*record, *bench], check=True, stdout=subprocess.DEVNULL)
            symbols.extend(symbol for thread in THREADS for symbol in sampled(profile, program, thread, sizes))
    instances = Counter(HASHES.sub("*", symbol) for symbol in sizes)

    def pattern(symbol: str) -> str:
        """Only its hash tells a generic function from its cold instances. That changes with the compiler."""
        name = HASHES.sub("*", symbol)
        return name if instances[name] == 1 else symbol.partition(".llvm.")[0] + "*"

    print(SCRIPT.format("".join(f"    *(.text.{name})\n" for name in dict.fromkeys(map(pattern, symbols)))))


if __name__ == "__main__":
    main()
