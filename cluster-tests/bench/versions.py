#!/usr/bin/env python3
"""Checks that two builds of embermesh serve in one mesh, each in turn as the owner of the containers."""

import argparse
import json
import os
import subprocess
import tempfile
import time
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from agent import (
    ACTION,
    ACTIONS,
    BLOCKING,
    PATIENCE_S,
    WAIT,
    agent,
    builtin,
    call,
    free_port,
    holder,
    warm_agent,
    warm_function,
)

LIMITS = "/mesh/v1/limits/guest"
OVERVIEW = "/mesh/v1/overview"
PYTHON = {"kind": "python:3", "code": "def main(args):\n    print('said')\n    return {'twice': 2 * args['n']}\n"}
LARGE = {"kind": "python:3", "code": "def main(args):\n    return {'x': 'x' * args['bytes']}\n"}


def ask(api: HTTPConnection, method: str, path: str, body: object = None) -> tuple[int, Any]:
    api.request(method, path, None if body is None else json.dumps(body))
    response = api.getresponse()
    return response.status, json.loads(response.read() or "null")


def expect(what: str, seen: object, wanted: object) -> None:
    if seen != wanted:
        raise SystemExit(f"error: {what}: {seen!r} instead of {wanted!r}")
    print(f"  {what}")


def record(api: HTTPConnection, activation: str) -> Any:
    deadline = time.monotonic() + PATIENCE_S
    while (found := ask(api, "GET", f"/api/v1/namespaces/_/activations/{activation}"))[0] != 200:
        if time.monotonic() > deadline:
            raise SystemExit(f"error: activation {activation} has no record: {found}")
        time.sleep(0.05)
    return found[1]


def check_limits(*nodes: HTTPConnection) -> None:
    knowing = [api for api in nodes if ask(api, "GET", LIMITS)[0] == 200]
    for api in knowing:
        call(api, "POST", LIMITS, {"limits": {"invocations_per_minute": 0}})
        expect("a limit holds at a node that knows limits", ask(api, "POST", BLOCKING, {"ms": 0})[0], 429)
        warns = "whose version is older" in str(ask(api, "GET", LIMITS + "/use")[1]["warnings"])
        expect("that node warns of one that does not", warns, len(knowing) < len(nodes))
        call(api, "PUT", ACTIONS + "later", {"exec": builtin("echo")})
        expect("actions still spread", {ask(other, "GET", ACTIONS + "later")[0] for other in nodes}, {200})
        call(api, "DELETE", ACTIONS + "later", {})


def check_views(*nodes: HTTPConnection) -> None:
    knowing = [api for api in nodes if ask(api, "GET", OVERVIEW)[0] == 200]
    for api in knowing:
        older = len(nodes) - len(knowing)
        expect("an overview names the older node", len(ask(api, "GET", OVERVIEW)[1]["unreachable"]), older)
        cancelled = ask(api, "POST", "/mesh/v1/namespaces/_/cancel", {"action": "noop"})[1]
        expect("so does a cancel", len(cancelled["errors"]), older)
        failed = ask(api, "GET", "/api/v1/namespaces/_/activations?failed=true")[1]
        expect("it adds no successes to the failed calls", all(line["statusCode"] for line in failed), True)


def check_shipping(owner: HTTPConnection, peer: HTTPConnection) -> None:
    own = "/mesh/v1/namespaces/_/"
    knowing = [api for api in (owner, peer) if ask(api, "GET", own + "secrets")[0] == 200]
    if owner not in knowing:
        status = ask(peer, "PUT", own + "deploy/next", {"exec": PYTHON})[0]
        expect("an older node tries no revision", status in (404, 503), True)
        return
    call(owner, "PUT", own + "secrets/A", {"value": "a"})
    for code in (PYTHON, LARGE):
        call(owner, "PUT", own + "deploy/next", {"exec": code})
    call(peer, "PUT", ACTIONS + "next?overwrite=true", {"limits": {"timeout": 9000}})
    call(owner, "POST", own + "rollback/next", {"to": "0.0.1"})
    expect("a rollback holds at both nodes", ask(peer, "POST", ACTIONS + "next" + WAIT, {"n": 2})[1], {"twice": 4})
    secret = {"annotations": [{"key": "secret-env", "value": {"A": "A"}}]}
    warnings = ask(owner, "PUT", own + "deploy/next", secret)[1]["warnings"]
    expect("an action with secrets warns of an older node", bool(warnings), peer not in knowing)


def check_entities(author: HTTPConnection, reader: HTTPConnection) -> None:
    whisk, own = "/api/v1/namespaces/_/", "/mesh/v1/namespaces/_/"
    entities: dict[str, object] = {
        whisk + "packages/tools": {"publish": True, "parameters": [{"key": "a", "value": 1}]},
        whisk + "packages/bound": {"binding": {"namespace": "_", "name": "tools"}},
        whisk + "actions/both": {"exec": {"kind": "sequence", "components": ["/_/noop", "/_/twice"]}},
        whisk + "triggers/news": {},
        whisk + "rules/on-news": {"trigger": "/_/news", "action": "/_/noop"},
        own + "schedules/nightly": {"target": "news", "timing": {"cron": "0 3 * * *"}, "catch_up": 3, "paused": True},
    }
    for path, body in entities.items():
        call(author, "PUT", path, body)
        written, read = (call(api, "GET", path + "?inherit=false", {}) for api in (author, reader))
        expect(f"both read {path.split('/_/')[1]} alike", json.loads(read), json.loads(written))


def check_service(new: str, old: str, folder: Path) -> None:
    """The older node is the home of some of these services, and has the most room."""
    mesh, port = f"127.0.0.1:{free_port()}", free_port()
    (folder / "site").mkdir()
    (folder / "site/index.html").write_text("Hello")
    with (
        agent([old], folder / "old", 4096, [f"--mesh={mesh}"]) as older,
        agent([new], folder / "new", 512, [*joining(mesh), f"--ingress=127.0.0.1:{port}"]) as api,
    ):
        warm_function(older, "noop", builtin("echo"))
        call(api, "POST", BLOCKING, {})
        deploy = [new, f"--api=http://127.0.0.1:{api.port}", "deploy", str(folder / "site"), "--instances=1"]
        for name in "abcdef":
            subprocess.check_output([*deploy, f"--name={name}", "--run=python3 -m http.server -b 127.0.0.1 $PORT"])
            ingress = HTTPConnection("127.0.0.1", port, timeout=PATIENCE_S)
            ingress.request("GET", "/", headers={"Host": f"{name}.guest.localhost"})
            expect(f"service {name} starts beside the older node", ingress.getresponse().read(), b"Hello")
        subprocess.check_output([*deploy, "--run=python3 -m http.server -b 127.0.0.1 $PORT", "--volume"])
        ingress.request("GET", "/", headers={"Host": "site.guest.localhost"})
        expect("so does one with a volume", ingress.getresponse().read(), b"Hello")
        call(api, "DELETE", ACTIONS + "a", {})
        call(api, "PUT", ACTIONS + "twice", {"exec": PYTHON})
        expect("that node runs later functions", ask(older, "POST", ACTIONS + "twice" + WAIT, {"n": 2})[0], 200)


def check_bundle(new: str, old: str, folder: Path) -> None:
    """The older node has the most room."""
    mesh, code = f"127.0.0.1:{free_port()}", folder / "code"
    code.mkdir()
    (code / "main.py").write_text(PYTHON["code"])
    with agent([old], folder / "old", 4096, [f"--mesh={mesh}"]) as older:

        def deploy(api: HTTPConnection, *options: str) -> None:
            command = [new, f"--api=http://127.0.0.1:{api.port}", "deploy", str(code), *options]
            subprocess.check_output(command, env={"HOME": str(folder)})

        deploy(older, "--name=small")
        expect("the older node runs a main.py", ask(older, "POST", ACTIONS + "small" + WAIT, {"n": 2})[0], 200)
        (code / "weights").write_bytes(os.urandom(50 << 20))
        deploy(older)
        expect("it runs large code", ask(older, "POST", ACTIONS + "code" + WAIT, {"n": 2})[0], 200)
        with agent([new], folder / "new", 1024, joining(mesh)) as api:
            call(api, "POST", ACTIONS + "code" + WAIT, {"n": 2})
            for uploader, runner in ((older, api), (api, older)):
                name = ask(runner, "GET", "/mesh/v1/status")[1]["node_id"]
                (code / "weights").write_bytes(os.urandom(50 << 20))
                deploy(uploader, f"--name=at-{name}", f"--require=node={name}")
                result = json.loads(call(runner, "POST", f"{ACTIONS}at-{name}{WAIT}", {"n": 2}))
                expect(f"{name} runs large code that its peer was given", result, {"twice": 4})


def joining(mesh: str) -> list[str]:
    return [f"--mesh=127.0.0.1:{free_port()}", f"--join={mesh}"]


def check(owners_program: str, holders_program: str, folder: Path) -> None:
    mesh = free_port()
    with (
        warm_agent([owners_program], folder / "owner", 4, mesh) as owner,
        holder([holders_program], folder / "holder", mesh) as peer,
    ):
        containers = {json.loads(call(api, "POST", BLOCKING, {}))["container"] for api in [owner] + [peer] * 200}
        expect("calls at both nodes share one container", len(containers), 1)

        call(peer, "PUT", ACTIONS + "twice", {"exec": PYTHON})
        result = json.loads(call(peer, "POST", ACTIONS + "twice" + WAIT, {"n": 2}))
        expect("the owner starts the holder's code", result, {"twice": 4})
        accepted = ask(peer, "POST", ACTIONS + "twice", {"n": 3})[1]["activationId"]
        found = record(owner, accepted)
        expect("the owner finds the holder's record", found["response"]["result"], {"twice": 6})
        expect("it has the lines of the owner's container", [line[-4:] for line in found["logs"]], ["said"])

        call(peer, "PUT", ACTIONS + "large", {"exec": LARGE})
        result = json.loads(call(peer, "POST", ACTIONS + "large" + WAIT, {"bytes": 1_000_000, "x": "x" * 1_000_000}))
        expect("a megabyte passes both ways", len(result["x"]), 1_000_000)
        for what, body in [("result", {"bytes": 2 << 20}), ("call", {"bytes": 1, "x": "x" * (10 << 20)})]:
            status, answer = ask(peer, "POST", ACTIONS + "large" + WAIT, body)
            # An older node refuses a large call itself, and gives only the limit's value.
            is_named = "`limits.payload_max`" in answer.get("error", "") or status == 413
            expect(f"a larger {what} passes, or fails with the older node's limit", status == 200 or is_named, True)
            peer.close()
            peer.connect()

        call(peer, "POST", BLOCKING, {})
        outcome = ask(owner, "POST", f"/mesh/v1/containers/{containers.pop()}/remove", {})[1]
        expect("the holder vetoes a removal", outcome["outcome"], "vetoed")

        call(owner, "PUT", ACTION + "?overwrite=true", {"exec": builtin("sleep")})
        expect("an update reaches the holder", ask(peer, "GET", ACTION)[1]["exec"]["main"], "sleep")
        call(peer, "POST", BLOCKING, {"ms": 0})
        check_views(owner, peer)
        check_entities(owner, peer)
        check_shipping(owner, peer)
        check_limits(owner, peer)
        dropped = [ask(api, "GET", "/mesh/v1/status")[1]["gossip_dropped"] for api in (owner, peer)]
        expect("neither drops the other's gossip", dropped, [0, 0])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", nargs=2, type=Path, help="a build of the last release, and one of this checkout")
    programs = [str(path.resolve(strict=True)) for path in parser.parse_args().programs]
    for owners, holders in (programs, programs[::-1]):
        print(f"owner {owners}, holder {holders}")
        with tempfile.TemporaryDirectory() as folder:
            check(owners, holders, Path(folder))
    for check_beside_older in (check_service, check_bundle):
        with tempfile.TemporaryDirectory() as folder:
            check_beside_older(programs[1], programs[0], Path(folder))


if __name__ == "__main__":
    main()
