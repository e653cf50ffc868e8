#!/usr/bin/env python3
"""Measures the first calls of built-in and native actions in alternating turns, as ratios to the first build.

Give the first program twice to see the noise.
"""

import argparse
import base64
import tempfile
import time
from contextlib import ExitStack
from http.client import HTTPConnection
from pathlib import Path
from statistics import median

from agent import ACTIONS, WAIT, builtin, call, warm_agent

ROUNDS = 100
# Lets an agent finish the previous request's work.
REST_S = 0.04


def first_call_ms(api: HTTPConnection, name: str, code: object) -> float:
    call(api, "PUT", ACTIONS + name, {"exec": code})
    time.sleep(REST_S)
    began = time.perf_counter()
    call(api, "POST", ACTIONS + name + WAIT, {})
    took = time.perf_counter() - began
    call(api, "DELETE", ACTIONS + name, {})
    time.sleep(REST_S)
    return took * 1000


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("action", type=Path, help="a native action, such as the SDK's example `echo`")
    parser.add_argument("programs", nargs="+")
    args = parser.parse_args()
    native = {"kind": "native:1", "binary": True, "code": base64.b64encode(args.action.read_bytes()).decode()}
    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder, ExitStack() as stack:
        apis = [stack.enter_context(warm_agent([p], Path(folder, str(n)), ROUNDS)) for n, p in enumerate(args.programs)]
        for kind, code in [("built-in", builtin("echo")), ("native", native)]:
            rounds = [[first_call_ms(api, f"{kind}{n}", code) for api in apis] for n in range(ROUNDS)]
            for at, program in enumerate(args.programs):
                ratio = median(times[at] / times[0] for times in rounds)
                print(f"{kind}, {program}: {median(times[at] for times in rounds):.1f} ms, ratio {ratio:.2f}")


if __name__ == "__main__":
    main()
