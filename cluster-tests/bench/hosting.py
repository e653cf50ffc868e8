"""Two ways to host the same apps: a mesh at default settings, and servers that are always on behind HAProxy."""

import os
import shlex
import shutil
import subprocess
import sys
import tempfile
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from agent import ACTIONS, PATIENCE_S, accepts
from slow_starts import ask, status, stopping, until

SERVER = Path(__file__).resolve().with_name("app_server.py")
# At its default intervals, HAProxy would notice a started server up to 4 s late, which would flatter the mesh.
HAPROXY = """
global
    maxconn 2000
defaults
    mode http
    balance leastconn
    option httpchk GET /
    option redispatch
    default-server check fastinter 100ms downinter 100ms
    timeout connect 5s
    timeout client 5m
    timeout server 5m
frontend apps
    bind 127.0.0.1:{port}
    use_backend %[req.hdr(host),field(1,.)]
"""
# These lie below the ports that Linux hands out, so no client or container takes one while its server is down.
unused_ports = (port for port in range(20_000 + os.getpid() % 20 * 500, 32_768) if not accepts(port))


class App(NamedTuple):
    name: str
    held_mb: int
    start_s: float


class Hosting(ABC):
    """Owns the processes that serve some apps at the ports `entrances`."""

    def __init__(self, label: str, parent: Path, apps: Sequence[App]) -> None:
        self.label = label
        self.apps = apps
        self.folder = Path(tempfile.mkdtemp(dir=parent))
        self.entrances: list[int] = []
        self.processes: list[subprocess.Popen[bytes]] = []
        # Those of the first processes.
        self.cgroups: Sequence[Path] = ()
        self.forget_starts()

    @abstractmethod
    def start(self) -> None:
        """Starts all processes at once, and waits only until the entrances are open."""

    @abstractmethod
    def deploy(self) -> None:
        """Returns when all apps can be called."""

    def stop(self) -> None:
        for process in self.processes:
            process.terminate()
        for process in self.processes:
            with suppress(subprocess.TimeoutExpired):
                process.wait(PATIENCE_S)
            process.kill()
        self.processes.clear()

    def starts(self) -> Counter[str]:
        return Counter((self.folder / "starts").read_text().split())

    def forget_starts(self) -> None:
        (self.folder / "starts").write_text("")

    def command(self, app: App) -> list[str]:
        return [sys.executable, "-S", SERVER.name, *map(str, app), str(self.folder / "starts")]

    def spawn(self, command: Sequence[str], **settings: str) -> None:
        variables = environment() | settings
        if len(self.processes) < len(self.cgroups):
            members = self.cgroups[len(self.processes)] / "cgroup.procs"
            command = ["sh", "-c", 'echo $$ > "$0" && exec "$@"', str(members), *command]
        self.processes.append(subprocess.Popen(command, cwd=SERVER.parent, env=variables, stdout=subprocess.DEVNULL))

    def expect(self, what: str, condition: Callable[[], bool]) -> None:
        def has_exited() -> bool:
            return any(process.poll() is not None for process in self.processes)

        if not until(lambda: has_exited() or condition(), 0.02) or has_exited():
            raise SystemExit(f"error: `{self.label}` exited or took over {PATIENCE_S} s before {what}")


class AlwaysOn(Hosting):
    """One server for each app, without a memory limit."""

    def __init__(self, parent: Path, apps: Sequence[App]) -> None:
        super().__init__("always on", parent, apps)
        self.entrances = [next(unused_ports)]
        self.ports = {app: next(unused_ports) for app in apps}

    def start(self) -> None:
        config = self.folder / "haproxy.cfg"
        backends = (f"backend {app.name}\n    server only 127.0.0.1:{port}\n" for app, port in self.ports.items())
        config.write_text(HAPROXY.format(port=self.entrances[0]) + "".join(backends))
        self.spawn(["haproxy", "-q", "-db", "-f", str(config)])
        for app, port in self.ports.items():
            self.spawn(self.command(app), PORT=str(port))
        self.expect("HAProxy listened", lambda: accepts(self.entrances[0]))

    def deploy(self) -> None:
        self.expect("all servers listened", lambda: all(map(accepts, self.ports.values())))


class Node:
    def __init__(self, parent: Path, memory_mib: int) -> None:
        self.memory_mib = memory_mib
        self.api = next(unused_ports)
        self.mesh = next(unused_ports)
        self.ingress = next(unused_ports)
        self.data = parent / f"bench-{self.api}"


class Mesh(Hosting):
    def __init__(
        self,
        program: str,
        parent: Path,
        apps: Sequence[App],
        memories_mib: Sequence[int],
        *,
        vetoes: bool = True,
    ) -> None:
        super().__init__("mesh" if vetoes else "mesh without vetoes", parent, apps)
        self.program = program
        self.settings = {} if vetoes else {"EMBERMESH_PROTOCOL_VETOES": "false"}
        self.nodes = [Node(self.folder, memory_mib) for memory_mib in memories_mib]
        self.entrances = [node.ingress for node in self.nodes]

    def start(self) -> None:
        for node in self.nodes:
            self.start_agent(node)
        self.expect("all agents listened", lambda: all(map(accepts, self.entrances)))

    def deploy(self) -> None:
        """Each node is given an equal share of the apps, one after the other."""
        self.await_members()
        (self.folder / "code").mkdir()
        shutil.copy(SERVER, self.folder / "code")
        shares = [self.apps[nth :: len(self.nodes)] for nth in range(len(self.nodes))]
        with ThreadPoolExecutor(len(self.nodes)) as threads:
            list(threads.map(self.deploy_at, self.nodes, shares))
        for node in self.nodes:
            self.expect("all nodes knew all apps", partial(self.knows_apps, node))

    def add_node(self, memory_mib: int) -> None:
        """The new node is no entrance: callers keep the addresses that they have."""
        self.nodes.append(Node(self.folder, memory_mib))
        self.start_agent(self.nodes[-1])

    def await_members(self) -> None:
        self.expect("all agents met", lambda: all(map(self.knows_members, self.nodes)))

    def start_agent(self, node: Node) -> None:
        command = [self.program, "agent", f"--node-id={node.data.name}", f"--data-dir={node.data}"]
        command += [f"--memory={node.memory_mib}MiB", f"--api=127.0.0.1:{node.api}"]
        command += [f"--mesh=127.0.0.1:{node.mesh}", f"--ingress=127.0.0.1:{node.ingress}"]
        command += [f"--join=127.0.0.1:{peer.mesh}" for peer in self.nodes if peer is not node]
        self.spawn(command, EMBERMESH_LOG="error", **self.settings)

    def deploy_at(self, node: Node, apps: Sequence[App]) -> None:
        for app in apps:
            command = [self.program, f"--api=127.0.0.1:{node.api}", "deploy", str(self.folder / "code")]
            command += ["--name", app.name, "--run", "exec " + shlex.join(self.command(app))]
            done = subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=PATIENCE_S)
            if done.returncode or stopping.is_set():
                raise SystemExit(f"error: the deployment ended at {app.name}: {done.stderr}")

    def knows_members(self, node: Node) -> bool:
        if status(node.api, "GET", "/readyz") != 200:
            return False
        members = ask(node.api, "GET", "/mesh/v1/members")["members"]
        return [member["state"] for member in members] == ["live"] * len(self.nodes)

    def knows_apps(self, node: Node) -> bool:
        return all(status(node.api, "GET", ACTIONS + app.name) == 200 for app in self.apps)


@contextmanager
def deployed(*hostings: Hosting) -> Iterator[None]:
    try:
        for hosting in hostings:
            hosting.start()
        with ThreadPoolExecutor(len(hostings)) as threads:
            list(threads.map(lambda hosting: hosting.deploy(), hostings))
        yield
    finally:
        with ThreadPoolExecutor(len(hostings)) as threads:
            list(threads.map(Hosting.stop, hostings))


def environment() -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if not name.startswith("EMBERMESH_")}
