"""Runs a Python action for the Embermesh proxy, which talks to it over the socket on fd 3.

With concurrency 1, a plain function runs on the main thread. Otherwise an event loop on the main thread runs
coroutines, and hands plain functions to threads. A context variable holds the current call, and threads and executors
inherit it. It attributes log lines, and selects the call's __OW_ values in os.environ.
"""

from __future__ import annotations

import _socket
import contextvars
import functools
import importlib
import io
import json
import os
import select
import sys
import threading
from importlib.machinery import PathFinder

TYPE_CHECKING = False
if TYPE_CHECKING:
    from concurrent.futures import ThreadPoolExecutor
    from types import TracebackType
    from typing import Any, Awaitable, Callable, Dict, List, Optional, Set, Tuple

    Request = Dict[str, Any]

# asyncio, concurrent.futures, inspect and traceback are imported lazily, and socket not at all. They would lengthen
# each cold start, and add megabytes to each paused container.

CHANNEL_FD = 3
EXECUTORS = "concurrent.futures.thread"
CHUNK_BYTES = 65536
# A line has at most 64 KB, including its prefix.
MAX_LINE_BYTES = 65536 - 34
RESULT_TOO_LARGE = 507
MAX_THREADS = 256
# The usual stack size of a main thread. Python's recursion limit counts calls, and assumes that they fit.
STACK_BYTES = 8 * 1024 * 1024
MAX_OPEN_LINES = 1000
CALL_VALUES = ("NAMESPACE", "ACTION_NAME", "ACTION_VERSION", "ACTIVATION_ID", "TRANSACTION_ID", "DEADLINE")
CO_COROUTINE = 0x80
MAX_ERROR_LENGTH = 10000
MISSING_MODULE_ADVICE = (
    ": pack it with the action (pip install --target FOLDER, or in virtualenv/), or install it on the node's host or"
    " in its image. A requirements.txt is not installed."
)

current: contextvars.ContextVar[Optional[Call]] = contextvars.ContextVar("embermesh_call", default=None)
# Reentrant: a finaliser that prints may run while a line is written.
writing = threading.RLock()
sending = threading.Lock()
forked = False
# Unfinished lines, by (prefix, fd, thread).
open_lines: Dict[Tuple[bytes, int, int], bytes] = {}
# Flushes C's stdout, once native code is loaded. known_modules is the module count at the last check for such code.
flush_c: Optional[Callable[[], Any]] = None
known_modules = 0


class Call:
    """One activation's log prefix and environment variables."""

    def __init__(self, number: int, request: Request) -> None:
        self.prefix = b"\x1e%d\x1f" % number
        self.env = {"__OW_" + k.upper(): str(v) for k, v in request.items() if k != "value" and v is not None}
        self.closed = False

    def close(self) -> None:
        """Flushes all buffered output."""
        for stream in (sys.stdout, sys.stderr):
            try:
                # The action may have replaced the stream with a buffered one.
                stream.flush()
            except Exception:
                pass
        flush_native()
        with writing:
            # Also end unattributed lines, so that they don't continue in the next call.
            end_lines(self.prefix, b"")
            self.closed = True


def flush_native() -> None:
    """Flushes C's stdout. Otherwise libc would buffer the output, and write it during a later call."""
    global flush_c, known_modules
    if flush_c is None:
        if len(sys.modules) == known_modules:
            return
        known_modules = len(sys.modules)
        files = [str(getattr(module, "__file__", "")) for module in list(sys.modules.values())]
        if "ctypes" not in sys.modules and not any(f.endswith(".so") and "/lib-dynload/" not in f for f in files):
            return
        try:
            import ctypes

            library = ctypes.CDLL(None)
            flush_c = functools.partial(library.fflush, ctypes.c_void_p.in_dll(library, "stdout"))
        except (ImportError, OSError, AttributeError, ValueError):
            flush_c = int
    flush_c()


def emit(fd: int, prefix: bytes, line: bytes) -> None:
    data = prefix + line[:MAX_LINE_BYTES] + b"\n"
    while data:
        try:
            data = data[os.write(fd, data):]
        except BlockingIOError:
            select.select([], [fd], [], 1)
        except OSError:
            return


def put(fd: int, data: bytes) -> None:
    """Writes complete lines of output, and buffers the rest until its newline."""
    with writing:
        call = current.get()
        # Late output keeps its finished call's prefix, so the proxy never attributes it to another call.
        prefix = b"" if call is None else call.prefix
        key = (prefix, fd, threading.get_ident())
        *lines, rest = (open_lines.pop(key, b"") + data).split(b"\n")
        for line in lines:
            emit(fd, prefix, line)
        if rest:
            open_lines[key] = rest[:MAX_LINE_BYTES]
            if len(open_lines) > MAX_OPEN_LINES:
                end_lines()


def end_lines(*prefixes: bytes) -> None:
    """Writes the unfinished lines with these prefixes, or all if none is given."""
    for key in [key for key in open_lines if not prefixes or key[0] in prefixes]:
        emit(key[1], key[0], open_lines.pop(key, b""))


class Bytes(io.RawIOBase):
    """The binary stream for Output.buffer."""

    def __init__(self, fd: int) -> None:
        self.fd = fd

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self.fd

    def write(self, data: Any) -> int:
        data = bytes(data)
        put(self.fd, data)
        return len(data)


class Output(io.TextIOBase):
    """Stands in for sys.stdout and sys.stderr."""

    encoding = "utf-8"
    errors = "backslashreplace"

    def __init__(self, fd: int, name: str) -> None:
        self.name = name
        self.mode = "w"
        self.buffer = Bytes(fd)

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self.buffer.fd

    def reconfigure(self, **_: Any) -> None:
        pass

    def write(self, text: str) -> int:
        if not isinstance(text, str):
            raise TypeError("write() argument must be str, not " + type(text).__name__)
        put(self.buffer.fd, text.encode(self.encoding, self.errors))
        return len(text)

    def flush(self) -> None:
        # Unfinished lines stay buffered, so that calls don't mix their output. A forked child has only one call.
        if forked:
            with writing:
                end_lines()

    def close(self) -> None:
        self.flush()


class CallEnviron(type(os.environ)):  # type: ignore[misc]
    """os.environ in which the current call's values override the process's."""

    def __getitem__(self, key: str) -> str:
        call = current.get()
        if call is not None and not call.closed and key in call.env:
            return call.env[key]
        value: str = super().__getitem__(key)
        return value


def inherit_context() -> None:
    """Makes threads and executors part of the call that started them."""
    start = threading.Thread.start

    @functools.wraps(start)
    def start_in_context(self: threading.Thread) -> None:
        if current.get() is not None:
            self.run = functools.partial(contextvars.copy_context().run, self.run)  # type: ignore[method-assign]
        return start(self)

    threading.Thread.start = start_in_context  # type: ignore[method-assign]
    if EXECUTORS in sys.modules:
        inherit_context_in_executors(sys.modules[EXECUTORS])
    else:
        sys.meta_path.insert(0, ExecutorsFinder())


def inherit_context_in_executors(module: Any) -> None:
    submit = module.ThreadPoolExecutor.submit

    @functools.wraps(submit)
    def submit_in_context(self: Any, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        return submit(self, contextvars.copy_context().run, fn, *args, **kwargs)

    module.ThreadPoolExecutor.submit = submit_in_context


class ExecutorsFinder:
    """Patches the executors' module when it is imported."""

    def find_spec(self, name: str, path: Any, target: Any = None) -> Any:
        spec: Any = PathFinder.find_spec(name, path, target) if name == EXECUTORS else None
        if spec is not None:
            execute = spec.loader.exec_module

            def execute_and_patch(module: Any) -> None:
                execute(module)
                if module.__name__ == EXECUTORS:
                    inherit_context_in_executors(module)

            spec.loader.exec_module = execute_and_patch
        return spec


def after_fork_in_child() -> None:
    # A child must not use the channel, or repeat its parent's buffered output.
    global forked, writing
    forked = True
    writing = threading.RLock()
    open_lines.clear()
    try:
        os.close(CHANNEL_FD)
    except OSError:
        pass


def is_coroutine_function(function: Any) -> bool:
    code = getattr(function, "__code__", None)
    if code is not None:
        return bool(code.co_flags & CO_COROUTINE)
    import inspect

    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(function.__call__)


def is_awaitable(value: Any) -> bool:
    return hasattr(type(value), "__await__")


def params(request: Request) -> Any:
    value = request.get("value")
    return {} if value is None else value


def message_of(error: BaseException) -> str:
    try:
        return str(error)
    except Exception:
        return type(error).__name__


def describe(error: BaseException) -> str:
    name, text = type(error).__name__, message_of(error)
    return name + ": " + text if text else name


def format_trace(error: BaseException, trace: Optional[TracebackType]) -> str:
    try:
        import traceback

        return "".join(traceback.format_exception(type(error), error, trace))
    except Exception:
        # Memory may be short, or one of the action's modules may hide one that traceback needs.
        return describe(error) + "\n"


def advice_for(error: BaseException) -> str:
    if isinstance(error, MemoryError):
        with open("/proc/self/statm", "rb") as pages:
            return " with %d MB resident" % (int(pages.read().split()[1]) * os.sysconf("SC_PAGE_SIZE") >> 20)
    return MISSING_MODULE_ADVICE if isinstance(error, ModuleNotFoundError) else ""


def enter_archive(folder: str) -> str:
    """Makes the modules of an unpacked archive importable, and returns the file of its main module."""
    os.chdir(folder)
    if os.path.isfile("__main__.py"):
        # The name __main__ is the launcher's.
        os.replace("__main__.py", "main__.py")
    elif not os.path.isfile("main__.py"):
        found = ", ".join(sorted(os.listdir())[:10])
        raise ImportError("Zip file does not include __main__.py at its root, which has: " + found)
    if os.path.isdir("virtualenv"):
        activate(os.path.join(folder, "virtualenv"))
    sys.path.insert(0, folder)
    return os.path.join(folder, "main__.py")


def activate(virtualenv: str) -> None:
    """Puts the packages of a virtualenv before the host's. It may come from `venv`, or from another Python version."""
    import glob
    import runpy
    import site

    def find(*patterns: str) -> List[str]:
        return [path for pattern in patterns for path in glob.glob(os.path.join(glob.escape(virtualenv), pattern))]

    scripts = find("bin/activate_this.py", "Scripts/activate_this.py")
    folders = find("lib/python*/site-packages", "Lib/site-packages")
    if not scripts and not folders:
        raise ImportError("Invalid virtualenv. Zip file does not include 'activate_this.py' or site-packages.")
    hosts = set(sys.path)
    if scripts:
        runpy.run_path(scripts[0])
    for folder in folders:
        if folder not in sys.path:
            site.addsitedir(folder)
    sys.path.sort(key=lambda path: path in hosts)


def as_json(result: Any) -> Tuple[str, int]:
    """Returns the JSON text and its size in bytes."""
    text = json.dumps(result, allow_nan=False, ensure_ascii=False, separators=(",", ":"))
    if text.isascii():
        return text, len(text)
    try:
        return text, len(text.encode())
    except UnicodeEncodeError:
        # A lone surrogate can only be written as an escape.
        text = json.dumps(result, allow_nan=False, separators=(",", ":"))
        return text, len(text)


class Launcher:
    main: Callable[[Any], Any]
    asyncio: Any
    loop: Any
    pool: ThreadPoolExecutor
    rest: bytes
    parts: List[bytes]

    def __init__(self, channel: _socket.socket) -> None:
        self.channel = channel
        self.concurrency = 1
        self.max_result_bytes = 0
        self.coroutine = False
        self.loop = None
        self.tasks: Set[Any] = set()

    def send(self, number: int, status: int, body: str) -> None:
        message = '{"id":%d,"status":%d,"body":%s}\n' % (number, status, body)
        with sending:
            try:
                self.channel.sendall(message.encode())
            except OSError:
                os._exit(0)

    def init(self, request: Request) -> bool:
        """Loads the code; returns whether that worked."""
        self.concurrency = request["concurrency"]
        self.max_result_bytes = request["max_result_bytes"]
        os.environ.update(request["env"])
        for name in CALL_VALUES:
            # Defaults for code that outlives its call.
            os.environ.setdefault("__OW_" + name, "")
        os.environ.__class__ = CallEnviron
        sys.dont_write_bytecode = True
        file, name = request["source"], request["main"]
        try:
            if os.path.isdir(file):
                file = enter_archive(file)
            sys.argv = [file]
            module = importlib.import_module("main__")
        except BaseException as error:
            trace = error.__traceback__
            while trace is not None and trace.tb_frame.f_code.co_filename != file:
                trace = trace.tb_next
            why = format_trace(error, trace)[-2000:].strip() + advice_for(error)
            put(2, (why + "\n").encode("utf-8", "backslashreplace"))
            end_lines()
            self.send(0, 502, json.dumps({"error": "the code cannot be loaded: " + why}))
            return False
        main: Any = module
        for part in name.split("."):
            main = getattr(main, part, None)
        if not callable(main):
            known = ", ".join(k for k, v in vars(module).items() if type(v) is type(describe)) or "none"
            why = "there is no function %s in the code: it defines %s" % (name, known)
            self.send(0, 502, json.dumps({"error": why}))
            return False
        self.main = main
        self.send(0, 200, '{"ok":true}')
        return True

    def serve(self, rest: bytes) -> None:
        self.coroutine = is_coroutine_function(self.main)
        if self.concurrency == 1 and not self.coroutine:
            return self.serve_one_at_a_time(rest)
        from concurrent.futures import ThreadPoolExecutor

        self.make_loop()
        self.pool = ThreadPoolExecutor(min(self.concurrency, MAX_THREADS))
        self.rest = rest
        self.start_waiting()
        self.loop.add_reader(CHANNEL_FD, self.on_readable)
        while True:
            try:
                self.loop.run_forever()
            except (SystemExit, KeyboardInterrupt):
                # A task tried to exit. Its call gets the exception, and the other calls continue.
                pass

    def read(self, line: bytes) -> Any:
        """Parses a message. On failure, such as too deep nesting, answers 400 and returns None."""
        try:
            return json.loads(line)
        except (ValueError, RecursionError) as error:
            number = int(line[len(b'{"id":'):line.index(b",")])
            body = json.dumps({"error": "the parameters cannot be read: " + describe(error)})
            self.send(number, 400, body)
            return None

    def make_loop(self) -> None:
        import asyncio

        self.asyncio = asyncio
        self.loop = asyncio.new_event_loop()
        asyncio.set_event_loop(self.loop)

    def serve_one_at_a_time(self, rest: bytes) -> None:
        while True:
            *lines, rest = rest.split(b"\n")
            for line in lines:
                message = self.read(line)
                if message is not None:
                    contextvars.copy_context().run(self.run, message["id"], message["run"])
            if not lines:
                data = self.channel.recv(CHUNK_BYTES)
                if not data:
                    os._exit(0)
                rest += data
                while not data.endswith(b"\n"):
                    data = self.channel.recv(CHUNK_BYTES)
                    if not data:
                        os._exit(0)
                    rest += data

    def on_readable(self) -> None:
        try:
            data = self.channel.recv(CHUNK_BYTES, _socket.MSG_DONTWAIT)
        except (BlockingIOError, InterruptedError):
            return
        except OSError:
            os._exit(0)
        if not data:
            os._exit(0)
        self.parts.append(data)
        if b"\n" in data:
            self.rest = b"".join(self.parts)
            self.start_waiting()

    def start_waiting(self) -> None:
        *lines, rest = self.rest.split(b"\n")
        self.rest = b""
        self.parts = [rest] if rest else []
        for line in lines:
            message = self.read(line)
            if message is None:
                continue
            if self.coroutine:
                task = self.loop.create_task(self.run_coroutine(message["id"], message["run"]))
                # The loop itself keeps tasks only weakly.
                self.tasks.add(task)
                task.add_done_callback(self.tasks.discard)
            else:
                self.submit(message["id"], message["run"])

    def submit(self, number: int, request: Request) -> None:
        # Only the pool's own threads get this stack.
        before = threading.stack_size(STACK_BYTES)
        try:
            self.pool.submit(self.run, number, request)
        except RuntimeError:
            # No thread could be started. The call stays queued for an existing thread, or one that a later call starts.
            pass
        finally:
            threading.stack_size(before)

    def run(self, number: int, request: Request) -> None:
        call = self.enter(number, request)
        try:
            result = self.main(params(request))
            if is_awaitable(result):
                result = self.wait_for(result)
        except BaseException as error:
            return self.fail(number, call, error)
        self.succeed(number, call, result)

    def wait_for(self, awaitable: Awaitable[Any]) -> Any:
        async def finish() -> Tuple[Any, Optional[BaseException]]:
            try:
                return await awaitable, None
            except BaseException as error:
                # Return the error, because raising SystemExit here would stop the loop.
                return None, error

        if self.loop is None:
            self.make_loop()
        if self.loop.is_running():
            result, error = self.asyncio.run_coroutine_threadsafe(finish(), self.loop).result()
        else:
            result, error = self.loop.run_until_complete(finish())
        if error is not None:
            raise error
        return result

    async def run_coroutine(self, number: int, request: Request) -> None:
        call = self.enter(number, request)
        try:
            result = self.main(params(request))
            if is_awaitable(result):
                result = await result
        except BaseException as error:
            return self.fail(number, call, error)
        self.succeed(number, call, result)

    def enter(self, number: int, request: Request) -> Call:
        call = Call(number, request)
        current.set(call)
        if self.concurrency == 1:
            os.environ.update(call.env)
        return call

    def succeed(self, number: int, call: Call, result: Any) -> None:
        if not isinstance(result, (dict, list, tuple)):
            kind = type(result).__name__
            return self.refuse(number, call, "The action did not return a dictionary or array, but " + kind)
        try:
            body, size = as_json(result)
        except Exception as error:
            return self.refuse(number, call, "the action's result cannot be written as JSON: " + describe(error))
        if size > self.max_result_bytes:
            why = "the action's result has %d bytes, more than the %d that are passed on: return less"
            return self.refuse(number, call, why % (size, self.max_result_bytes), RESULT_TOO_LARGE)
        call.close()
        self.send(number, 200, body)

    def fail(self, number: int, call: Call, error: BaseException) -> None:
        # Omit the launcher's own frame.
        trace = error.__traceback__.tb_next if error.__traceback__ else None
        put(2, format_trace(error, trace).encode("utf-8", "backslashreplace"))
        call.close()
        # As in OpenWhisk, an exception is an application error, and an exit or want of memory a developer error.
        is_own = isinstance(error, Exception) and not isinstance(error, MemoryError)
        status, text = (200, message_of(error)) if is_own else (502, describe(error))
        self.send(number, status, json.dumps({"error": text[:MAX_ERROR_LENGTH] + advice_for(error)}))

    def refuse(self, number: int, call: Call, error: str, status: int = 502) -> None:
        put(2, (error + "\n").encode("utf-8", "backslashreplace"))
        call.close()
        self.send(number, status, json.dumps({"error": error}))


def main() -> None:
    channel = _socket.socket(fileno=CHANNEL_FD)
    os.set_inheritable(CHANNEL_FD, False)
    sys.stdout = sys.__stdout__ = Output(1, "<stdout>")  # type: ignore[assignment,misc]
    sys.stderr = sys.__stderr__ = Output(2, "<stderr>")  # type: ignore[assignment,misc]
    inherit_context()
    os.register_at_fork(after_in_child=after_fork_in_child)
    data = b""
    while b"\n" not in data:
        chunk = channel.recv(CHUNK_BYTES)
        if not chunk:
            os._exit(0)
        data += chunk
    line, rest = data.split(b"\n", 1)
    launcher = Launcher(channel)
    if launcher.init(json.loads(line)["init"]):
        launcher.serve(rest)


# The action's child processes may import this file.
if __name__ == "__main__":
    main()
