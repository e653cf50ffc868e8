#!/usr/bin/env python3
"""Upgrades a secured mesh from the last release to another build, node by node and under load.

The mesh has a web app as a process, another as an image, a database with a volume, and a worker. No container may
restart, no request may fail, and the nodes that are not upgraded yet must keep their guards.
Needs root, Docker and Perl.
"""

import argparse
import json
import os
import shutil
import signal
import subprocess
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from threading import Event, Lock
from typing import Any

from agent import PATIENCE_S, free_port

HERE = Path(__file__).resolve().parent
ROOTFS = HERE.parents[1] / "deploy/images/rootfs.sh"
IMAGE = f"embermesh-versions-{os.getpid()}"
# Perl needs no module for this, so the image stays small.
IMAGE_SERVER = r"""
my $born = rand;
socket(SERVER, 2, 1, 0) && bind(SERVER, pack("S n x12", 2, $ENV{PORT})) && listen(SERVER, 64) or die $!;
$SIG{PIPE} = "IGNORE";
$SIG{TERM} = sub { exit };
while (accept(CLIENT, SERVER)) {
    while (<CLIENT>) { last if /^\r$/ }
    print CLIENT "HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n$born";
    close CLIENT;
}
"""
FUNCTION = "import os\ndef main(args):\n    return {'word': os.environ['WORD']}\n"
# What the visitors of each service ask for.
PATHS = {"web": "/visit", "image": "/"}
THINK_S = 0.02
# The requests that each visitor makes between two steps.
REQUESTS_BETWEEN = 50

failures: list[str] = []


def expect(what: str, seen: object, wanted: object) -> None:
    print(f"  {what}" if seen == wanted else f"  FAILED: {what}: {seen!r} instead of {wanted!r}")
    if seen != wanted:
        failures.append(what)


def until(what: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + PATIENCE_S
    while not condition():
        if time.monotonic() > deadline:
            raise SystemExit(f"error: waited in vain until {what}")
        time.sleep(0.1)


def get(port: int, path: str, host: str = "127.0.0.1") -> tuple[int, str]:
    """The status is 0 if no answer came."""
    with closing(HTTPConnection("127.0.0.1", port, timeout=PATIENCE_S)) as connection:
        try:
            connection.request("GET", path, headers={"Host": host})
            response = connection.getresponse()
            return response.status, response.read().decode()
        except (OSError, HTTPException) as error:
            return 0, repr(error)


class Node:
    """An agent with a program file of its own, as if it had its own host."""

    def __init__(self, folder: Path, name: str, program: Path, *options: str) -> None:
        self.name = name
        self.options = options
        self.folder = folder / name
        self.folder.mkdir()
        self.program = self.folder / "embermesh"
        self.program.hardlink_to(program)
        self.api, self.ingress, self.mesh = free_port(), free_port(), free_port()
        self.environment = {"PATH": os.environ["PATH"], "HOME": str(folder), "EMBERMESH_LOG": "error"}

    @contextmanager
    def running(self, *command: str) -> Iterator[None]:
        ports = {"api": self.api, "ingress": self.ingress, "mesh": self.mesh}
        options = [f"--{name}=127.0.0.1:{port}" for name, port in ports.items()]
        options += [f"--node-id={self.name}", f"--data-dir={self.folder / 'data'}"]
        line = [str(self.program), *command, *options, *self.options]
        with subprocess.Popen(line, env=self.environment, stdout=subprocess.DEVNULL) as self.agent:
            try:
                until(f"{self.name} is ready", self.is_ready)
                yield
            finally:
                self.agent.terminate()
                try:
                    self.agent.wait(PATIENCE_S)
                finally:
                    self.agent.kill()

    def is_ready(self) -> bool:
        if self.agent.poll() is not None:
            raise SystemExit(f"error: the agent of {self.name} has ended")
        return get(self.api, "/readyz")[0] == 200

    def upgrade(self, program: Path) -> None:
        """Does what the package does."""
        self.program.unlink()
        self.program.hardlink_to(program)
        self.agent.send_signal(signal.SIGUSR2)

    def tries(self, *words: str, at: "Node | None" = None) -> subprocess.CompletedProcess[str]:
        """Runs this node's program as a command."""
        line = [str(self.program), f"--api=127.0.0.1:{(at or self).api}", *words]
        return subprocess.run(line, env=self.environment, capture_output=True, text=True, timeout=PATIENCE_S)

    def run(self, *words: str, at: "Node | None" = None) -> str:
        done = self.tries(*words, at=at)
        if done.returncode:
            raise SystemExit(f"error: `embermesh {' '.join(words)}` failed at {(at or self).name}: {done.stderr}")
        return done.stdout

    def json(self, *words: str) -> Any:
        return json.loads(self.run(*words, "--output=json"))

    def live_epochs(self) -> dict[str, int]:
        return {it["node_id"]: it["epoch"] for it in self.json("members")["members"] if it["state"] == "live"}

    def gossiped(self) -> object:
        return [(it["node_id"], it["version"], it["labels"]) for it in self.json("members")["members"]]

    def guards(self) -> object:
        """The ceilings show a mesh that has been taken for an old one too."""
        return self.json("status").get("missing_guards"), json.loads(get(self.api, "/")[1])["limits"]


def form_mesh(nodes: list[Node], stack: ExitStack) -> None:
    token = f"--token-file={nodes[0].folder / 'token'}"
    stack.enter_context(nodes[0].running("init", "--foreground", f"--uses={len(nodes)}", token))
    for node in nodes[1:]:
        stack.enter_context(node.running("join", "--foreground", f"127.0.0.1:{nodes[0].mesh}", token))
    await_mesh(nodes)


def await_mesh(nodes: list[Node]) -> None:
    until("the mesh has formed", lambda: all(len(node.live_epochs()) == len(nodes) for node in nodes))


class Visitor:
    """Calls one service at each node in turn. Like a load balancer, it leaves out the node that restarts."""

    def __init__(self, service: str, nodes: list[Node]) -> None:
        self.service = service
        self.nodes = nodes
        self.in_request = Lock()
        self.answers: list[list[str]] = []
        self.errors: Counter[str] = Counter()

    def requests(self) -> int:
        return len(self.answers) + self.errors.total()

    def visit(self, stopped: Event) -> None:
        while not stopped.wait(THINK_S):
            with self.in_request:
                node = self.nodes[self.requests() % len(self.nodes)]
                status, body = get(node.ingress, PATHS[self.service], f"{self.service}.guest.localhost")
                if status == 200:
                    self.answers.append(body.split())
                else:
                    self.errors[f"{node.name}: {status} {body}"] += 1

    def use(self, nodes: list[Node]) -> None:
        """Returns once no other node has its request."""
        with self.in_request:
            self.nodes = nodes

    def go_on(self) -> None:
        wanted = self.requests() + REQUESTS_BETWEEN
        until(f"{self.service} has had more requests", lambda: self.requests() >= wanted)


@contextmanager
def image() -> Iterator[None]:
    script = f'. "$0"; put /usr/bin/perl; put /bin/sh; cat > "$ROOT/server.pl"; import_as {IMAGE}'
    subprocess.run(["bash", "-c", script, ROOTFS], input=IMAGE_SERVER, text=True, stdout=subprocess.DEVNULL, check=True)
    identity = subprocess.check_output(["docker", "image", "inspect", "--format={{.Id}}", IMAGE], text=True).strip()
    try:
        yield
    finally:
        # A node gives an uploaded image a further name.
        subprocess.run(["docker", "image", "rm", "--force", identity], stdout=subprocess.DEVNULL, check=False)


def app(code: Path, name: str, role: str, node: Node, *options: str) -> list[str]:
    """The command that deploys a role of versions_app.py."""
    run = f"--run=exec python3 app.py {role}"
    return ["deploy", str(code), f"--name={name}", run, f"--require=node={node.name}", "--instances=1", *options]


def deploy_apps(nodes: list[Node], code: Path) -> None:
    first, second, third = nodes
    first.run(*app(code, "db", "db", second, "--tcp", "--port=5432", "--volume"))
    first.run(*app(code, "worker", "worker", first, "--worker"))
    first.run(*app(code, "web", "web", first, "--public"))
    of_image = [f"--image={IMAGE}", "--run=exec perl /server.pl", "--public", "--instances=1"]
    first.run("deploy", "image", *of_image, f"--require=node={third.name}")

    def has_worked() -> bool:
        status, body = get(first.ingress, PATHS["web"], "web.guest.localhost")
        return status == 200 and "None" not in body

    until("the worker has written to the database", has_worked)


def check_mixed_mesh(new: Node, old: Node, code: Path) -> None:
    """Each release deploys for the other, through the nodes of both."""
    (code / "function.py").write_text(FUNCTION)
    for author, runner in [(new, old), (old, new)]:
        for asked in (new, old):
            name = f"by-{author.name}-at-{asked.name}"
            function = ["deploy", str(code / "function.py"), f"--name={name}", f"--require=node={runner.name}"]
            author.run(*function, "--env", "WORD", name, at=asked)
            expect(f"{runner.name} runs the function {name}", name in author.run("invoke", name, at=asked), True)
            author.run("action", "delete", name, at=asked)
        author.run(*app(code, "later", "web", runner, "--worker", "--set-env", "PORT", "8080"), at=runner)
        filtered = author.run("exec", "later", "--", "grep", "Seccomp:", "/proc/self/status").split()
        expect(f"a new worker on {runner.name} has a filter for system calls", filtered, ["Seccomp:", "2"])
        if runner is old:
            for change in (["--volume"], ["--annotation", "host-name", "other"]):
                refusal = new.tries("deploy", str(code), "--name=later", *change).stderr
                expect(f"`{' '.join(change)}` waits for the older nodes", "needs a newer release" in refusal, True)
        author.run("action", "delete", "later")


def upgrade(nodes: list[Node], program: Path, visitors: list[Visitor], code: Path) -> None:
    guards = [node.guards() for node in nodes]
    for done, node in enumerate(nodes, start=1):
        print(f"upgrading {node.name}")
        restart(node, [other for other in nodes if other is not node], program, visitors)
        for visitor in visitors:
            visitor.use(nodes)
            visitor.go_on()
        if done == 1:
            check_mixed_mesh(node, nodes[-1], code)
        for older, before in zip(nodes[done:], guards[done:], strict=True):
            expect(f"{older.name} has kept its guards", older.guards(), before)
        views = [it.gossiped() for it in nodes]
        expect("each node reads what the others gossip", views, [views[0]] * len(nodes))


def restart(node: Node, others: list[Node], program: Path, visitors: list[Visitor]) -> None:
    for visitor in visitors:
        visitor.use(others)
    epoch = node.live_epochs()[node.name]
    node.upgrade(program)
    until(f"{node.name} is back", lambda: all(it.live_epochs().get(node.name, 0) > epoch for it in others))
    until(f"{node.name} is ready", node.is_ready)
    expect(f"{node.name} runs the new program", Path(f"/proc/{node.agent.pid}/exe").samefile(program), True)


def judge(web: Visitor, of_image: Visitor) -> None:
    print(f"after {web.requests() + of_image.requests()} requests")
    expect("no request has failed", dict(web.errors + of_image.errors), {})
    expect("each visit has reached the database", {len(answer) for answer in web.answers}, {4})
    whole = [answer for answer in web.answers if len(answer) == 4]
    births = {name: {answer[nth] for answer in whole} for nth, name in enumerate(["web", "db", "worker"])}
    births["image"] = {answer[0] for answer in of_image.answers}
    for name, ids in births.items():
        expect(f"the container of {name} has not restarted", len(ids), 1)
    expect("the database has a row for each visit", int(whole[-1][3]) - int(whole[0][3]) + 1, len(whole))


def check(old: Path, new: Path, folder: Path, stack: ExitStack) -> None:
    # Confined containers have to reach the programs.
    folder.chmod(0o755)
    old, new = Path(shutil.copy(old, folder / "old")), Path(shutil.copy(new, folder / "new"))
    code = folder / "code"
    code.mkdir()
    shutil.copy(HERE / "versions_app.py", code / "app.py")
    stack.enter_context(image())
    nodes = [Node(folder, name, old, "--engine=both", "--memory=1GiB") for name in ("n1", "n2", "n3")]
    form_mesh(nodes, stack)
    deploy_apps(nodes, code)

    visitors = [Visitor(service, nodes) for service in PATHS]
    stopped = Event()
    with ThreadPoolExecutor() as threads:
        visits = [threads.submit(visitor.visit, stopped) for visitor in visitors]
        try:
            for visitor in visitors:
                visitor.go_on()
            upgrade(nodes, new, visitors, code)
        finally:
            stopped.set()
        for visit in visits:
            visit.result()
    judge(*visitors)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("old", type=Path, help="a build of the last release")
    parser.add_argument("new", type=Path, help="a build of this checkout")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        check(args.old, args.new, Path(folder), stack)
    if failures:
        raise SystemExit(f"error: {len(failures)} checks have failed")


if __name__ == "__main__":
    main()
