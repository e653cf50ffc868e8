"""Runs a Python action for the Embermesh proxy, which talks to it over the socket on fd 3.

An event loop on the main thread runs a coroutine function. A plain function runs on the main thread too, or on a pool's
threads if the concurrency is above 1. A context variable holds the current call, and threads and executors inherit it.
It attributes log lines, and selects the call's __OW_ values in os.environ.
"""

from __future__ import annotations

import _socket
import contextvars
import functools
import io
import json
import os
import select
import sys
import threading
from importlib.machinery import EXTENSION_SUFFIXES, ModuleSpec, PathFinder, SourceFileLoader

TYPE_CHECKING = False
if TYPE_CHECKING:
    from concurrent.futures import ThreadPoolExecutor
    from types import ModuleType, TracebackType
    from typing import Any, Awaitable, Callable, Dict, Iterator, List, Optional, Set, Tuple

    Request = Dict[str, Any]

# asyncio, concurrent.futures, inspect and traceback are imported lazily, and socket not at all. They would lengthen
# each cold start, and add megabytes to each paused container.

CHANNEL_FD = 3
LAUNCHER = __file__
# The name of the action's module, as in OpenWhisk. Its `if __name__ == "__main__"` must not run.
MODULE = "main__"
CHUNK_BYTES = 65536
# A line has at most 64 KB, including its prefix. A longer one continues in the next.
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
MACHINES = {3: "x86", 40: "arm", 62: "x86_64", 183: "aarch64"}

# The built-in part of the module signal.
signals = __import__("_signal")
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
        for name in ("stdout", "stderr"):
            try:
                # The action may have replaced the stream with a buffered one.
                getattr(sys, name).flush()
            except ValueError:
                # It is closed, and would fail the next call.
                setattr(sys, name, getattr(sys, "__%s__" % name))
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
    data = prefix + line + b"\n"
    while data:
        try:
            data = data[os.write(fd, data):]
        except BlockingIOError:
            select.select([], [fd], [], 1)
        except OSError:
            return


def emit_excess(fd: int, prefix: bytes, line: bytes) -> bytes:
    """Writes pieces of a long line, split between characters, and returns the last one."""
    start = 0
    while len(line) - start > MAX_LINE_BYTES:
        most = start + MAX_LINE_BYTES
        end = next((at for at in range(most, most - 4, -1) if line[at] & 0xC0 != 0x80), most)
        emit(fd, prefix, line[start:end])
        start = end
    return line[start:]


def put(fd: int, data: bytes) -> None:
    """Writes complete lines of output, and buffers the rest until its newline."""
    with writing:
        call = current.get()
        # Late output keeps its finished call's prefix, so the proxy never attributes it to another call.
        prefix = b"" if call is None else call.prefix
        key = (prefix, fd, threading.get_ident())
        *lines, rest = (open_lines.pop(key, b"") + data).split(b"\n")
        for line in lines:
            emit(fd, prefix, emit_excess(fd, prefix, line))
        if rest:
            open_lines[key] = emit_excess(fd, prefix, rest)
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

    def close(self) -> None:
        """Stays open: a wrapper that one call made closes its buffer when it is dropped."""


class Output(io.TextIOBase):
    """Stands in for sys.stdout and sys.stderr."""

    encoding = "utf-8"
    errors = "backslashreplace"
    line_buffering = True

    def __init__(self, fd: int, name: str) -> None:
        self.name = name
        self.mode = "w"
        self.buffer = Bytes(fd)

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self.buffer.fd

    def detach(self) -> Any:
        return self.buffer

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
    """Makes threads part of the call that started them."""
    start = threading.Thread.start

    @functools.wraps(start)
    def start_in_context(self: threading.Thread) -> None:
        if current.get() is not None:
            self.run = functools.partial(contextvars.copy_context().run, self.run)  # type: ignore[method-assign]
        return start(self)

    threading.Thread.start = start_in_context  # type: ignore[method-assign]


def inherit_context_in_executors(module: Any) -> None:
    submit = module.ThreadPoolExecutor.submit

    @functools.wraps(submit)
    def submit_in_context(self: Any, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        return submit(self, contextvars.copy_context().run, fn, *args, **kwargs)

    module.ThreadPoolExecutor.submit = submit_in_context


def start_children_here(module: Any) -> None:
    """Has a spawned process run this file. It would run the action's once as its main module, and import it again."""
    prepare = module.get_preparation_data

    def prepare_with_launcher(name: str) -> Dict[str, Any]:
        data = {key: value for key, value in prepare(name).items() if key != "init_main_from_name"}
        return {**data, "init_main_from_path": LAUNCHER}

    module.get_preparation_data = prepare_with_launcher


PATCHES = {"concurrent.futures.thread": inherit_context_in_executors, "multiprocessing.spawn": start_children_here}


class Patcher:
    """Applies PATCHES to modules when they are imported."""

    def install(self) -> None:
        sys.meta_path.insert(0, self)
        for name in PATCHES.keys() & sys.modules.keys():
            PATCHES[name](sys.modules[name])

    def find_spec(self, name: str, path: Any, target: Any = None) -> Any:
        spec: Any = PathFinder.find_spec(name, path, target) if name in PATCHES else None
        if spec is not None:
            execute = spec.loader.exec_module

            def execute_and_patch(module: Any) -> None:
                execute(module)
                if module.__name__ == name:
                    PATCHES[name](module)

            spec.loader.exec_module = execute_and_patch
        return spec


def after_fork_in_child() -> None:
    # A child must not use the channel, or repeat its parent's buffered output.
    global forked, writing
    writing = threading.RLock()
    open_lines.clear()
    # In a grandchild the descriptor is some other file.
    if not forked:
        forked = True
        try:
            os.close(CHANNEL_FD)
        except OSError:
            pass


def import_standard(name: str, folder: str) -> None:
    """Imports a module for the launcher. Files of the action, such as a queue.py, must not hide those that it needs."""
    library = os.path.dirname(os.__file__)
    own = [file.partition(".")[0] for file in os.listdir(folder) if os.path.exists(os.path.join(library, file))]
    path, hidden = sys.path, {module: sys.modules.pop(module) for module in own if module in sys.modules}
    if own:
        sys.path = [entry for entry in path if entry != folder]
    __import__(name)
    for module in own:
        sys.modules.pop(module, None)
    sys.path = path
    sys.modules.update(hidden)


def current_loop() -> Any:
    """This thread's event loop, if it has one that is open."""
    import asyncio

    try:
        loop = asyncio.get_event_loop()
    except (RuntimeError, DeprecationWarning):
        return None
    return None if loop.is_closed() else loop


def loop_of_import(module: ModuleType) -> Any:
    """The event loop to which the module's connections and tasks belong. It may never have been set as current."""
    import asyncio

    for loop in list(vars(module).values()):
        if issubclass(type(loop), asyncio.BaseEventLoop) and not loop.is_closed() and not loop.is_running():
            if getattr(loop, "_transports", None):
                return loop
    return current_loop()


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


def shortened(text: str) -> str:
    """An error's start and end. The log has all of it."""
    half, excess = MAX_ERROR_LENGTH // 2, len(text) - MAX_ERROR_LENGTH
    return text if excess <= 0 else "%s (%d characters are left out) %s" % (text[:half], excess, text[-half:])


def format_trace(error: BaseException) -> str:
    trace: Optional[TracebackType] = error.__traceback__
    while trace is not None and trace.tb_frame.f_code.co_filename.startswith((LAUNCHER, "<frozen importlib")):
        trace = trace.tb_next
    try:
        import traceback

        return "".join(traceback.format_exception(type(error), error, trace))
    except Exception:
        # Memory may be short, or one of the action's modules may hide one that traceback needs.
        places = ""
        while trace is not None:
            places += '  File "%s", line %d\n' % (trace.tb_frame.f_code.co_filename, trace.tb_lineno)
            trace = trace.tb_next
        return places + describe(error) + "\n"


def advice_for(error: BaseException, folder: str) -> str:
    if isinstance(error, MemoryError):
        with open("/proc/self/statm", "rb") as pages:
            return " with %d MB resident" % (int(pages.read().split()[1]) * os.sysconf("SC_PAGE_SIZE") >> 20)
    # Packages such as numpy replace the loader's error with their own. ctypes raises OSError.
    causes = [cause for cause in (error, error.__context__) if isinstance(cause, (ImportError, OSError))]
    text = " ".join(message_of(cause) for cause in causes if isinstance(cause, ImportError) or ".so" in str(cause))
    for file in native_modules(folder, text):
        if target := foreign_target(file):
            version, machine = "%d.%d" % sys.version_info[:2], os.uname().machine
            return (
                f": {os.path.relpath(file, folder)} is built for {target}, and this is Python {version} on Linux"
                f" {machine}. Install it with pip install --target FOLDER --only-binary :all: --python-version"
                f" {version} --platform manylinux2014_{machine}"
            )
    return MISSING_MODULE_ADVICE if isinstance(error, ModuleNotFoundError) else ""


def native_modules(folder: str, text: str) -> Iterator[str]:
    """The files of native modules that `text` names. If one of a module's builds has a name that fits, only that."""
    words = set("".join(letter if letter.isalnum() or letter == "_" else " " for letter in text).split())
    for parent, _, names in os.walk(folder) if words else ():
        for name in names:
            stem = name.partition(".")[0]
            if stem in words and name.endswith((".so", ".pyd")):
                fitting = [stem + suffix for suffix in EXTENSION_SUFFIXES if stem + suffix in names]
                yield os.path.join(parent, fitting[0] if fitting else name)


def foreign_target(file: str) -> str:
    """What a native module is built for, unless it is this interpreter."""
    try:
        with open(file, "rb") as its, open("/proc/self/exe", "rb") as ours:
            head, own = its.read(20), ours.read(20)
    except OSError:
        return ""
    if head[:4] != own[:4]:
        return "Windows" if file.endswith(".pyd") or head[:2] == b"MZ" else "macOS or another system"
    if head[18:] != own[18:]:
        return "another processor (%s)" % MACHINES.get(int.from_bytes(head[18:], "little"), "unknown")
    suffix = "." + os.path.basename(file).partition(".")[2]
    return "" if suffix in EXTENSION_SUFFIXES else "another Python (%s)" % suffix[1:-3]


def enter_archive(folder: str) -> None:
    """Makes the modules of an unpacked archive importable."""
    os.chdir(folder)
    if os.path.isfile("__main__.py"):
        # Other processes import the module by its name.
        os.symlink("__main__.py", ".embermesh-link")
        os.replace(".embermesh-link", MODULE + ".py")
    if os.path.isdir("virtualenv"):
        activate(os.path.join(folder, "virtualenv"))
    sys.path.insert(0, folder)


def load(folder: str) -> ModuleType:
    """Runs the action's file. Its module is also `__main__`, where pickles that the file made by itself look."""
    file = os.path.join(folder, "__main__.py")
    if not os.path.isfile(file):
        file = os.path.join(folder, MODULE + ".py")
    loader = SourceFileLoader(MODULE, file)
    module = sys.modules[MODULE] = sys.modules["__main__"] = type(sys)(MODULE)
    module.__spec__ = ModuleSpec(MODULE, loader, origin=file)
    vars(module).update(__file__=file, __loader__=loader, __package__="")
    sys.argv[0] = file
    loader.exec_module(module)
    return module


def activate(virtualenv: str) -> None:
    """Puts the packages of a virtualenv before the host's. It may come from `venv`, or from another Python version."""
    import glob
    import runpy
    import site

    def find(*patterns: str) -> List[str]:
        return [path for pattern in patterns for path in glob.glob(os.path.join(glob.escape(virtualenv), pattern))]

    scripts = find("bin/activate_this.py", "Scripts/activate_this.py")
    folders = find("lib/python*/site-packages", "Lib/site-packages")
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
    folder: str
    pool: ThreadPoolExecutor

    def __init__(self, channel: _socket.socket) -> None:
        self.channel = channel
        self.concurrency = 1
        self.was_traced = False
        self.max_result_bytes = 0
        # The start of a message whose end has not arrived.
        self.parts: List[bytes] = []
        self.loop: Any = None
        self.tasks: Set[Any] = set()
        self.has_own_alarm = False
        self.loop_thread: Optional[threading.Thread] = None
        self.starting_loop = threading.Lock()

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
        source, name = request["source"], request["main"]
        self.folder = source if os.path.isdir(source) else os.path.dirname(source)
        try:
            if self.folder == source:
                enter_archive(source)
            module = load(self.folder)
        except BaseException as error:
            why = format_trace(error).strip() + advice_for(error, self.folder)
            put(2, (why + "\n").encode("utf-8", "backslashreplace"))
            end_lines()
            self.send(0, 502, json.dumps({"error": "the code cannot be loaded: " + shortened(why)}))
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
        if "asyncio" in sys.modules:
            self.loop = loop_of_import(module)
        self.has_own_alarm = signals.getitimer(signals.ITIMER_REAL)[0] > 0
        self.send(0, 200, '{"ok":true}')
        return True

    def serve(self) -> None:
        if is_coroutine_function(self.main):
            import_standard("asyncio", self.folder)
            self.set_loop()
            self.loop.add_reader(CHANNEL_FD, self.on_readable)
            return self.run_loop()
        start = self.run_alone
        if self.concurrency > 1:
            import_standard("concurrent.futures.thread", self.folder)
            from concurrent.futures import ThreadPoolExecutor

            self.pool = ThreadPoolExecutor(min(self.concurrency, MAX_THREADS))
            start = self.submit
        while True:
            for message in self.receive():
                start(message["id"], message["run"])

    def receive(self, flags: int = 0) -> List[Any]:
        """Reads from the channel once, and returns the messages that are complete."""
        try:
            data = self.channel.recv(CHUNK_BYTES, flags)
        except BlockingIOError:
            return []
        except ConnectionError:
            os._exit(0)
        if not data:
            os._exit(0)
        *lines, rest = data.split(b"\n")
        if lines:
            lines[0], self.parts = b"".join([*self.parts, lines[0]]), []
        self.parts.append(rest)
        return [message for message in map(self.read, lines) if message is not None]

    def read(self, line: bytes) -> Any:
        """Parses a message. On failure, such as too deep nesting, answers 400 and returns None."""
        try:
            return json.loads(line)
        except (ValueError, RecursionError) as error:
            number = int(line[len(b'{"id":'):line.index(b",")])
            body = json.dumps({"error": "the parameters cannot be read: " + describe(error)})
            self.send(number, 400, body)
            return None

    def set_loop(self) -> None:
        """Makes the loop of the import this thread's, or a new one if that is closed or another thread runs it."""
        import asyncio

        if self.loop is None or self.loop.is_closed() or self.loop.is_running():
            self.loop = asyncio.new_event_loop()
        asyncio.set_event_loop(self.loop)

    def run_loop(self) -> None:
        while True:
            try:
                self.loop.run_forever()
            except (SystemExit, KeyboardInterrupt):
                # A task tried to exit. Its call gets the exception, and the other calls continue.
                pass

    def on_readable(self) -> None:
        for message in self.receive(_socket.MSG_DONTWAIT):
            task = self.loop.create_task(self.run_coroutine(message["id"], message["run"]))
            # The loop itself keeps tasks only weakly.
            self.tasks.add(task)
            task.add_done_callback(self.tasks.discard)

    def run_alone(self, number: int, request: Request) -> None:
        # The last call may have closed or unset the loop, as asyncio.run does.
        if "asyncio" in sys.modules and current_loop() is None:
            self.set_loop()
        contextvars.copy_context().run(self.run, number, request)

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

        import asyncio

        if self.concurrency == 1:
            self.set_loop()
            result, error = self.loop.run_until_complete(finish())
        else:
            with self.starting_loop:
                if self.loop_thread is None:
                    self.set_loop()
                    self.loop_thread = threading.Thread(target=self.run_loop, daemon=True)
                    self.loop_thread.start()
            result, error = asyncio.run_coroutine_threadsafe(finish(), self.loop).result()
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
            if self.was_traced and "__OW_TRACEPARENT" not in call.env:
                os.environ.pop("__OW_TRACEPARENT", None)
            self.was_traced = "__OW_TRACEPARENT" in call.env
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
        self.answer(number, call, 200, body)

    def fail(self, number: int, call: Call, error: BaseException) -> None:
        put(2, format_trace(error).encode("utf-8", "backslashreplace"))
        # As in OpenWhisk, an exception is an application error, and an exit or want of memory a developer error.
        is_own = isinstance(error, Exception) and not isinstance(error, MemoryError)
        status, text = (200, message_of(error)) if is_own else (502, describe(error))
        self.answer(number, call, status, json.dumps({"error": shortened(text) + advice_for(error, self.folder)}))

    def refuse(self, number: int, call: Call, error: str, status: int = 502) -> None:
        put(2, (error + "\n").encode("utf-8", "backslashreplace"))
        self.answer(number, call, status, json.dumps({"error": error}))

    def answer(self, number: int, call: Call, status: int, body: str) -> None:
        if self.concurrency == 1 and not self.has_own_alarm:
            # An alarm that the call left set would interrupt the next. A periodic timer is meant to stay.
            delay, interval = signals.getitimer(signals.ITIMER_REAL)
            if delay and not interval:
                signals.alarm(0)
        call.close()
        self.send(number, status, body)


def main() -> None:
    channel = _socket.socket(fileno=CHANNEL_FD)
    os.set_inheritable(CHANNEL_FD, False)
    sys.stdout = sys.__stdout__ = Output(1, "<stdout>")  # type: ignore[assignment,misc]
    sys.stderr = sys.__stderr__ = Output(2, "<stderr>")  # type: ignore[assignment,misc]
    inherit_context()
    Patcher().install()
    os.register_at_fork(after_in_child=after_fork_in_child)
    launcher = Launcher(channel)
    # No call is sent before the answer to this message.
    while not (messages := launcher.receive()):
        pass
    if launcher.init(messages[0]["init"]):
        launcher.serve()


if __name__ == "__main__":
    # Python shows the DeprecationWarnings of a module with that name.
    __name__ = "launcher"
    main()
elif __name__ == "__mp_main__":
    # multiprocessing makes these globals the `__main__` of its new process. Nothing else of this file runs there.
    folder = next(path for path in sys.path if os.path.isfile(os.path.join(path, MODULE + ".py")))
    globals().update(vars(sys.modules.get(MODULE) or load(folder)))
