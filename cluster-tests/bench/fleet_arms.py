"""The apps of fleet.py, and its arms: the ways in which they are hosted."""

import base64
import json
import os
import shlex
import shutil
import subprocess
import sys
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable
from contextlib import closing
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any, NamedTuple

from fleet_host import (
    PATH,
    PATIENCE_S,
    ZSWAP,
    ZSWAP_POOL,
    Figures,
    Machine,
    Tuning,
    mount,
    sh,
    tuning_of_swap_on,
    until,
)

# The first host's ports. Each further host's are `PORTS_EACH` higher.
DOOR, API, GOSSIP = 21000, 21001, 21002
PORTS_EACH = 10
FIRST_APP_PORT = 21100
GIVE_UP_S = 30
MOST_VISITED = 6
LIMIT_MB = 256
# A confined container reads /usr, where hosts keep their installed software.
INSTALLED = Path("/usr/local/src")


class Kind(NamedTuple):
    # What a copy holds and maps with room to spare.
    size_mb: int
    has_volume: bool
    # {} is a number from 1 to 20.
    pages: list[str]


KINDS = {
    "django": Kind(85, True, ["/admin/", "/admin/auth/user/?p={}", "/admin/auth/user/{}/change/"]),
    "gitea": Kind(180, True, ["/team/site", "/team/site/issues", "/team/site/issues/{}", "/explore/repos"]),
    "pandas": Kind(120, False, ["/page/{}", "/shop/{}", "/openapi.json"]),
    "tomcat": Kind(
        105,
        False,
        [
            "/examples/jsp/jsp2/el/basic-arithmetic.jsp",
            "/examples/servlets/",
            "/examples/servlets/servlet/RequestParamExample?firstname={}",
        ],
    ),
    "jupyter": Kind(80, False, ["/lab", "/api/contents", "/api/contents/{}.ipynb"]),
    "vscode": Kind(95, False, ["/?ew=true", "/manifest.json", "/_static/src/browser/media/favicon.ico"]),
}


class App(NamedTuple):
    name: str
    kind: Kind
    # When it is always on.
    port: int
    # The index of the host at which it is set up.
    host: int

    def headers(self) -> dict[str, str]:
        return {"Host": f"{self.name}.guest.localhost", "Cookie": "sessionid=fleetvisitor"}

    def command(self, apps: Path, states: Path) -> str:
        return (
            f"cd {apps}/{self.name}; export STATE=${{EMBERMESH_VOLUME:-{states}/{self.name}}}; export HOME=$STATE; "
            "[ -e $STATE/.seeded ] || { mkdir -p $STATE; cp -r seed/. $STATE; touch $STATE/.seeded; }; exec sh start"
        )


def fleet(copies: int, hosts: int) -> list[App]:
    """The most popular comes first. The more popular half is at the first host, and the other hosts take turns."""
    named = [(f"{name}{copy}", kind) for copy in range(1, copies + 1) for name, kind in KINDS.items()]
    apps = []
    for rank, (name, kind) in enumerate(named):
        host = 0 if hosts == 1 or rank < len(named) // 2 else 1 + rank % (hosts - 1)
        apps.append(App(name, kind, FIRST_APP_PORT + rank, host))
    return apps


class Arm(ABC):
    def __init__(self, machine: Machine, apps: list[App]):
        self.machine = machine
        self.folder = machine.folder
        self.apps = apps

    def set_up(self) -> None:
        """Starts and visits the apps from the least popular on, and those of the first host before all others."""
        for app in sorted(reversed(self.apps), key=lambda app: app.host > 0):
            self.add(app)
            for page in app.kind.pages:
                insist(DOOR, page.format(1), app.headers())

    @abstractmethod
    def add(self, app: App) -> None: ...

    @abstractmethod
    def counters(self) -> Figures: ...

    @abstractmethod
    def placement(self) -> list[int]:
        """How many servers each host has."""

    def containers(self) -> list[dict[str, Any]]:
        return []

    def command(self, app: App) -> str:
        run = self.folder.run
        return f"echo {app.name} >> {run}/starts; " + app.command(self.folder.disk, run / "state")

    def noted_starts(self) -> Figures:
        """By what `command` notes, so with the starts that failed."""
        starts = Counter((self.folder.run / "starts").read_text().split())
        most_visited = self.apps[:MOST_VISITED]
        return {"starts begun": starts.total(), "starts of the six": sum(starts[app.name] for app in most_visited)}


class AlwaysOn(Arm):
    """HAProxy answers 503 for an app that is not among `apps`."""

    def __init__(self, machine: Machine, apps: list[App]):
        super().__init__(machine, apps)
        haproxy = shutil.which("haproxy")
        if not haproxy:
            raise RuntimeError("`haproxy` was not found: install it")
        lines = ["global", " maxconn 500", "defaults", " mode http", " retries 0"]
        lines += [f" timeout {phase} 60s" for phase in ("connect", "client", "server")]
        lines += ["frontend door", f" bind 127.0.0.1:{DOOR}", " use_backend %[req.hdr(host),field(1,.)]"]
        lines += [f"backend {app.name}\n server only 127.0.0.1:{app.port}" for app in apps]
        (self.folder.run / "haproxy.cfg").write_text("\n".join(lines) + "\n")
        # A copy's pages count for the host, and come from its disk.
        machine.hosts[0].start("haproxy", f"cp {shlex.quote(haproxy)} .; exec ./haproxy -f haproxy.cfg", {})

    def add(self, app: App) -> None:
        again_and_again = f"while :; do ({self.command(app)}); sleep 1; done"
        self.machine.hosts[app.host].start(app.name, again_and_again, {"PORT": str(app.port)})

    def counters(self) -> Figures:
        noted = self.noted_starts()
        return {"starts": noted.pop("starts begun"), **noted}

    def placement(self) -> list[int]:
        return [sum(app.host == nth for app in self.apps) for nth in range(len(self.machine.hosts))]


class Mesh(Arm):
    """An agent on each host. The first is alone until it has its apps, so that they start there unpinned."""

    LAUNCH = "agent"
    # `init` leaves a mark on the host, after which no open node starts in a data folder of that path.
    DATA = "open"

    def __init__(self, machine: Machine, apps: list[App], program: str, settings: dict[str, str]):
        super().__init__(machine, apps)
        self.program = program
        self.settings = settings
        self.agents = 0
        self.start_agent()

    def add(self, app: App) -> None:
        if app.host >= self.agents:
            self.let_others_join()
        code = self.folder.run / "code" / app.name
        code.mkdir(parents=True)
        (code / "serve").write_text(self.command(app))
        words = [self.program, "--api", address(API, app.host), "deploy", str(code), "--run", "exec sh serve"]
        words += ["--public", "--memory", str(LIMIT_MB), *["--volume"] * app.kind.has_volume]
        env = {"PATH": PATH, "HOME": str(self.folder.run)}
        for _ in range(3):
            done = subprocess.run(words, env=env, capture_output=True, text=True)
            if done.returncode == 0:
                return
            print(f"deploying {app.name}: {done.stderr[-400:]}", file=sys.stderr)
        raise RuntimeError(f"{app.name} can't be deployed")

    def counters(self) -> Figures:
        lines = [line for nth in range(self.agents) for line in self.ask(nth, "/metrics").splitlines()]
        totals = {
            name: sum(float(line.split()[-1]) for line in lines if line.startswith(f"embermesh_{name}_total"))
            for name in ("cold_starts", "sleeps", "wakes", "evictions", "memory_stalls")
        }
        return {"starts": totals.pop("cold_starts"), **self.noted_starts(), **totals}

    def placement(self) -> list[int]:
        owners = Counter(container["node_id"] for container in self.containers())
        return [owners[host.name] for host in self.machine.hosts]

    def containers(self) -> list[dict[str, Any]]:
        return [container for nth in range(self.agents) for container in self.list_of(nth, "containers")]

    def start_agent(self) -> None:
        nth = self.agents
        host = self.machine.hosts[nth]
        (self.folder.run / host.name).mkdir()
        options = f"--node-id {host.name} --cluster fleet --data-dir {self.folder.run}/{host.name}/{self.DATA} "
        options += f"--mesh {address(GOSSIP, nth)} --api {address(API, nth)} --ingress {address(DOOR, nth)}"
        if nth > 0:
            options += f" --join {address(GOSSIP, 0)}"
        given = {name: value for name, value in os.environ.items() if name.startswith("EMBERMESH_")}
        # That names the program for tests, and is no setting.
        given.pop("EMBERMESH_BIN", None)
        # A copy's pages count for the host, and come from its disk.
        copy = f"{host.name}/embermesh"
        command = f"cp {shlex.quote(self.program)} {copy}; exec {copy} {self.LAUNCH} {options}"
        host.start(host.name, command, {"HOME": str(self.folder.run), **self.settings, **given})
        insist(API + PORTS_EACH * nth, "/readyz", {})
        self.agents += 1

    def let_others_join(self) -> None:
        while self.agents < len(self.machine.hosts):
            self.start_agent()

        def knows_all(nth: int) -> bool:
            return len(self.list_of(nth, "members")) == self.agents

        until("the nodes know each other", lambda: all(map(knows_all, range(self.agents))))

    def list_of(self, nth: int, things: str) -> list[dict[str, Any]]:
        return list(json.loads(self.ask(nth, f"/mesh/v1/{things}"))[things])

    def ask(self, nth: int, path: str) -> str:
        return insist(API + PORTS_EACH * nth, path, self.credentials()).decode()

    def credentials(self) -> dict[str, str]:
        return {}


class Secured(Mesh):
    """One node, whose confined services find the apps among the host's installed software.

    They so run the same files as in the other arms. Deployed whole, each would have a Java or Node.js of its own.
    """

    LAUNCH = "init --foreground"
    DATA = "secured"

    def __init__(self, machine: Machine, apps: list[App], program: str):
        # Only this benchmark has that mount.
        mount(machine.stack, machine.folder.disk, INSTALLED, "bind")
        # Gitea has made some of its first data readable by root alone.
        sh("chmod", "-R", "a+rX", *(machine.folder.disk / app.name / "seed" for app in apps))
        # By default, a host that refuses confinement would be measured without it.
        settings = {"EMBERMESH_ENGINE_CONFINEMENT": "required", "EMBERMESH_ENGINE_KIND": "process"}
        super().__init__(machine, apps, program, settings)

    def command(self, app: App) -> str:
        # The container's own /tmp lies in the node's data folder, and so on the same disk.
        return app.command(INSTALLED, Path("/tmp"))

    def noted_starts(self) -> Figures:
        return {}

    def credentials(self) -> dict[str, str]:
        key = (self.folder.run / self.machine.hosts[0].name / self.DATA / "trust/host.key").read_bytes().strip()
        return {"Authorization": "Basic " + base64.b64encode(key).decode()}


class Recipe(NamedTuple):
    # For a machine that has swap.
    tuning: Callable[[], Tuning]
    # The last argument is the program.
    start: Callable[[Machine, list[App], str], Arm]


def always_on(machine: Machine, apps: list[App], _program: str) -> Arm:
    return AlwaysOn(machine, apps)


def half_off(machine: Machine, apps: list[App], _program: str) -> Arm:
    return AlwaysOn(machine, apps[: len(apps) // 2])


def mesh(**settings: str) -> Callable[[Machine, list[App], str], Arm]:
    return lambda machine, apps, program: Mesh(machine, apps, program, settings)


A_THIRD_FOR_ZSWAP = {ZSWAP: "Y", ZSWAP_POOL: str(100 / 3)}
ARMS = {
    "on": Recipe(dict, always_on),
    "on-zswap": Recipe(lambda: A_THIRD_FOR_ZSWAP, always_on),
    "on-eager": Recipe(tuning_of_swap_on, always_on),
    "half-off": Recipe(dict, half_off),
    "fixed": Recipe(tuning_of_swap_on, always_on),
    "mesh": Recipe(tuning_of_swap_on, mesh()),
    "mesh-plain": Recipe(dict, mesh()),
    "secured": Recipe(tuning_of_swap_on, Secured),
    "no-vetoes": Recipe(tuning_of_swap_on, mesh(EMBERMESH_PROTOCOL_VETOES="false")),
}


def address(port: int, host: int) -> str:
    return f"127.0.0.1:{port + PORTS_EACH * host}"


def get(port: int, path: str, headers: dict[str, str]) -> tuple[int, bytes]:
    """The status is 0 if none came."""
    with closing(HTTPConnection("127.0.0.1", port, timeout=GIVE_UP_S)) as client:
        try:
            client.request("GET", path, headers=headers)
            response = client.getresponse()
            return response.status, response.read()
        except (OSError, HTTPException) as error:
            return 0, repr(error).encode()


def insist(port: int, path: str, headers: dict[str, str]) -> bytes:
    deadline = time.monotonic() + PATIENCE_S
    while True:
        status, body = get(port, path, headers)
        if status == 200:
            return body
        if time.monotonic() > deadline:
            raise RuntimeError(f"{headers.get('Host', f'port {port}')} answers {path} with {status} {body[:300]!r}")
        time.sleep(0.1)
