#!/usr/bin/env python3
"""Counts the instructions of one warm call or request in the agent with valgrind, and fails above a bound.

Only the call's two tasks are counted, so neither the machine's load nor background work changes the figure.
The packaged program has no symbols to find them by, so `--whole` counts all that the agent does meanwhile.
"""

import argparse
import subprocess
import tempfile
from collections.abc import Sequence
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

from agent import BLOCKING, PATIENCE_S, agent, call, free_port, warm_agent

TASKS = ["embermesh_node::api::server::connection", "embermesh_http::multiplex::caller::drive"]
# Unoptimised, serde's loop over a text's bytes would be half of the count, and hide the rest.
LEFT_OUT = "serde_json::ser::format_escaped_str_contents"
FEW, MANY = 50, 550
# With more calls, the differences between two starts of the agent count less.
MANY_FOR_WHOLE = 2050
SERVER = """import os
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    def do_GET(self):
        self.wfile.write(b"HTTP/1.1 200 OK\\r\\nContent-Length: 2\\r\\n\\r\\nok")
ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
"""


def call_function(program: Sequence[str], folder: Path, calls: int) -> None:
    with warm_agent(program, folder / "data") as api:
        for _ in range(calls):
            call(api, "POST", BLOCKING, {})


def call_service(program: Sequence[str], folder: Path, calls: int) -> None:
    port = free_port()
    (folder / "site").mkdir()
    (folder / "site/server.py").write_text(SERVER)
    with (
        agent(program, folder / "data", 512, [f"--ingress=127.0.0.1:{port}", f"--mesh=127.0.0.1:{free_port()}"]) as api,
        closing(HTTPConnection("127.0.0.1", port, timeout=PATIENCE_S)) as ingress,
    ):
        deploy = ["deploy", str(folder / "site"), "--run=exec python3 server.py"]
        subprocess.run([program[-1], f"--api=127.0.0.1:{api.port}", *deploy], check=True, capture_output=True)
        for _ in range(calls):
            ingress.request("GET", "/", headers={"Host": "site.guest.localhost"})
            if (answer := ingress.getresponse().read()) != b"ok":
                raise SystemExit(f"error: the service has answered {answer!r}")


def count(program: str, calls: int, whole: bool, service: bool) -> int:
    with tempfile.TemporaryDirectory() as folder:
        profile = Path(folder, "profile")
        toggles = [f"--toggle-collect={name}" for name in [*(task + "::{{closure}}" for task in TASKS), LEFT_OUT]]
        # Cachegrind tracks no calls, which makes it much faster.
        tool, options = ("cachegrind", ["--cache-sim=no"]) if whole else ("callgrind", toggles)
        valgrind = ["valgrind", f"--tool={tool}", *options, f"--{tool}-out-file={profile}"]
        load = call_service if service else call_function
        load([*valgrind, f"--log-file={folder}/log", program], Path(folder), calls)
        return int(profile.read_text().rpartition("summary:" if whole else "totals:")[2])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", help="the embermesh binary")
    parser.add_argument("bound", type=int, help="instructions per call")
    parser.add_argument("--whole", action="store_true", help="count all tasks and threads")
    parser.add_argument("--service", action="store_true", help="count a request to a service, as with --whole")
    args = parser.parse_args()
    whole = args.whole or args.service
    many = MANY_FOR_WHOLE if whole else MANY
    more, fewer = (count(args.program, calls, whole, args.service) for calls in (many, FEW))
    per_call = (more - fewer) // (many - FEW)
    print(f"{per_call} instructions per {'request' if args.service else 'warm call'}; the bound is {args.bound}")
    if per_call > args.bound:
        raise SystemExit("error: the warm path has become heavier: make it lighter, or raise the bound and say why")
    if per_call < args.bound // 2:
        raise SystemExit(f"error: that is less than half the bound: lower it, or check that {TASKS} serve calls")


if __name__ == "__main__":
    main()
