"""Explains why a Python action has no function that a call could use. The launcher loads this file only then."""

from __future__ import annotations

import ast
import os
import sys
from types import FunctionType, ModuleType
from typing import Any, Callable, List, Optional, Tuple

# The names of a callable's parameters that have no default.
Required = Callable[[Any], Tuple[str, ...]]

WSGI_SERVER = "gunicorn --bind :$PORT"
ASGI_SERVER = "uvicorn --port $PORT"
# Calls that start a server, as they stand below `if __name__ == "__main__"`.
SERVING = ("serve_forever(", "run_app(", "uvicorn.run(", "app.run(", "start_server(", ".listen(", "serve(", ".launch(")
# By these, code may define a name without spelling it.
DYNAMIC = ("globals", "vars", "exec", "setattr", "__getattr__", "*")


def explain(module: ModuleType, name: str, main: Any, required: Required, listens: bool) -> str:
    """`main` is what the module has under that name, if anything."""
    own = {key: value for key, value in vars(module).items() if not key.startswith("_") and callable(value)}
    functions = [key for key, value in own.items() if type(value) is FunctionType]
    if callable(main):
        why = "a call passes one argument, its parameters, and %s takes (%s)" % (name, ", ".join(required(main)))
        own = {name: main, **own}
    else:
        why = "there is no function %s in the code: it defines %s" % (name, ", ".join(functions) or "none")
    advice = advise(str(module.__file__), [(key, required(value)) for key, value in own.items()], listens)
    if advice is None and callable(main):
        advice = "Write it as `def %s(args):`" % name.rpartition(".")[2]
    return why if advice is None else why + ". " + advice


def advise(file: str, callables: List[Tuple[str, Tuple[str, ...]]], listens: bool) -> Optional[str]:
    install = "--install " if any(map(os.path.exists, ("requirements.txt", "pyproject.toml"))) else ""
    script = as_service("a server, which has to listen on $PORT", "python3 " + os.path.basename(file), install)
    if listens:
        return script
    for key, names in callables:
        server = ASGI_SERVER if names[1:] == ("receive", "send") else WSGI_SERVER if is_wsgi(names) else None
        if server:
            what = "a web app, which needs %s among its requirements" % server.split()[0]
            stem = os.path.basename(file)[:-len(".py")]
            if stem == "__main__":
                what, stem = what + ", and its file renamed to main.py", "main"
            return as_service(what, "%s %s:%s" % (server, stem, key), "--install ")
    pairs = [(key, names) for key, names in callables if len(names) == 2]
    handlers = [key for key, names in pairs if names[1].strip("_") in ("context", "ctx")]
    handlers += [key for key, names in pairs if names[0].strip("_") == "event" or key.endswith("handler")]
    if handlers:
        return from_lambda(min(handlers, key=lambda key: key != "main" and not key.endswith("handler")))
    return script if any(call.encode() in read(file) for call in SERVING) else None


def is_wsgi(names: Tuple[str, ...]) -> bool:
    return len(names) == 2 and (names[0] in ("env", "environ") or names[1].startswith("start"))


def as_service(what: str, command: str, options: str) -> str:
    return "This is %s. Deploy it as a service:\n\nembermesh deploy FOLDER %s--run '%s'" % (what, options, command)


def from_lambda(handler: str) -> str:
    lines = "def main(args):\n    return %s(args, None)" % handler
    if handler == "main":
        lines = "lambda_main = main\ndef main(args): return lambda_main(args, None)"
    return "This is a handler for AWS Lambda. Add these lines, and deploy it with `--main main`:\n\n" + lines


def may_still_define(module: ModuleType, name: str) -> bool:
    """Whether the module, which this thread may be running, can give `name` a new value."""
    frame: Any = sys._getframe()
    while frame and not (frame.f_globals is vars(module) and frame.f_code.co_name == "<module>"):
        frame = frame.f_back
    if frame is None or "." in name:
        return True
    for statement in ast.parse(read(str(module.__file__))).body:
        is_ahead = (statement.end_lineno or 0) >= frame.f_lineno
        for node in ast.walk(statement):
            words = [getattr(node, field, None) for field in ("id", "name", "asname", "attr")]
            if any(word in DYNAMIC for word in words) or (isinstance(node, ast.Global) and name in node.names):
                return True
            if is_ahead and name in words and not isinstance(getattr(node, "ctx", None), ast.Load):
                return True
    return False


def read(file: str) -> bytes:
    with open(file, "rb") as source:
        return source.read()
