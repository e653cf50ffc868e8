"""Runs a Python action for the Embermesh proxy, which talks to it over the socket on fd 3.

An event loop on the main thread runs a coroutine function. A plain function runs on the main thread too, or on a pool's
threads if the concurrency is above 1. A context variable holds the current call, and threads and executors inherit it.
It attributes log lines, and selects the call's __OW_ values in os.environ.
"""

from __future__ import annotations

import _contextvars as contextvars
import _json
import _socket
import _thread
import io
import os
import select
import sys
import time
from _frozen_importlib import ModuleSpec
from _frozen_importlib_external import EXTENSION_SUFFIXES, PathFinder, SourceFileLoader

TYPE_CHECKING = False
if TYPE_CHECKING:
    from types import ModuleType, TracebackType
    from typing import Any, Awaitable, Callable, Dict, Iterator, List, Optional, Set, Tuple

    Request = Dict[str, Any]

# Only built-in modules are imported here. Others would double a cold start, and add to each paused container.
# A stem cell has the time for these, and the files of an archive must not hide them.
COMMON_MODULES = ("contextvars", "functools", "importlib.machinery", "json", "threading")

CHANNEL_FD = 3
LAUNCHER = __file__
ENTRY_ADVICE = os.path.join(os.path.dirname(LAUNCHER), ".embermesh-entry.py")
# The name of the action's module, as in OpenWhisk. Its `if __name__ == "__main__"` must not run.
MODULE = "main__"
CHUNK_BYTES = 65536
# A line has at most 64 KB, including its prefix. A longer one continues in the next.
MAX_LINE_BYTES = 65536 - 34
RESULT_TOO_LARGE = 507
MAX_THREADS = 256
# Answers share a write only after so many quick calls in a row, because a call that computes would hold them up.
QUICK_CALLS = 16
QUICK_S = 0.0005
# The usual stack size of a main thread. Python's recursion limit counts calls, and assumes that they fit.
STACK_BYTES = 8 * 1024 * 1024
MAX_OPEN_LINES = 1000
CALL_VALUES = ("NAMESPACE", "ACTION_NAME", "ACTION_VERSION", "ACTIVATION_ID", "TRANSACTION_ID", "DEADLINE")
# From then on, a container is worth the import of ctypes.
FEW_CALLS = 1000
CO_VARARGS = 0x04
CO_COROUTINE = 0x80
MAX_ERROR_LENGTH = 10000
MISSING_MODULE_ADVICE = (
    ": pack it with the action (pip install --target FOLDER, or in virtualenv/), or install it on the node's host or"
    " in its image. A requirements.txt needs `embermesh deploy --install`."
)
MACHINES = {3: "x86", 40: "arm", 62: "x86_64", 183: "aarch64"}

# The built-in part of the module signal.
signals = __import__("_signal")
current: contextvars.ContextVar[Optional[Call]] = contextvars.ContextVar("embermesh_call", default=None)
# Reentrant: a finaliser that prints may run while a line is written.
writing = _thread.RLock()
sending = _thread.allocate_lock()
forked = False
# Unfinished lines, by (prefix, fd, thread).
open_lines: Dict[Tuple[bytes, int, int], bytes] = {}
# Flushes C's stdout, once native code is loaded. known_modules is the module count at the last check for such code.
flush_c: Optional[Callable[[], Any]] = None
known_modules = 0
# Called when the code opens a port while it loads.
on_listen: Optional[Callable[[], None]] = None
pool_threads: Set[int] = set()
# The event loop that those threads share, because the code has made use of it while it loaded.
shared_loop: Any = None


class Call:
    """One activation. Most print nothing and read no variable, so nothing is computed ahead."""

    __slots__ = ("closed", "number", "request")

    def __init__(self, message: Request) -> None:
        self.number: int = message["id"]
        self.request: Request = message["run"]
        self.closed = False

    def prefix(self) -> bytes:
        return b"\x1e%d\x1f" % self.number

    def close(self) -> None:
        """Flushes all buffered output."""
        for name in () if type(sys.stdout) is type(sys.stderr) is Output else ("stdout", "stderr"):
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
            if open_lines:
                # Also end unattributed lines, so that they don't continue in the next call.
                end_lines(self.prefix(), b"")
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
            import functools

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
        prefix = b"" if call is None else call.prefix()
        key = (prefix, fd, _thread.get_ident())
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
        if call is not None and not call.closed and str(key).startswith("__OW_") and key.isupper():
            own = call.request.get(key[5:].lower())
            if own is not None:
                return str(own)
        value: str = super().__getitem__(key)
        return value


class Exporter:
    """Puts the values of the only call into the process's environment, for its children and for native code."""

    def __init__(self) -> None:
        self.data: Dict[bytes, bytes] = vars(os.environ)["_data"]
        self.names: Dict[str, bytes] = {}
        self.calls = 0
        self.was_traced = False
        self.put: Callable[[bytes, bytes], None] = os.putenv

    def export(self, request: Request) -> None:
        self.calls += 1
        if self.calls == FEW_CALLS:
            self.stop_leaking()
        for key, value in request.items():
            name = self.names.get(key) or self.names.setdefault(key, b"__OW_" + key.upper().encode())
            text = str(value).encode()
            if value is not None and self.data.get(name) != text:
                self.put(name, text)
                self.data[name] = text
        if self.was_traced and "traceparent" not in request:
            os.environ.pop("__OW_TRACEPARENT", None)
        self.was_traced = "traceparent" in request

    def stop_leaking(self) -> None:
        """os.putenv calls setenv, which keeps every value for ever. C's putenv uses the caller's memory."""
        try:
            import ctypes

            putenv = ctypes.PyDLL(None).putenv
        except Exception:
            return
        entries: Dict[bytes, bytes] = {}

        def put(name: bytes, text: bytes) -> None:
            entry = name + b"=" + text
            putenv(entry)
            entries[name] = entry

        self.put = put


def inherit_context(module: Any) -> None:
    """Makes threads part of the call that started them."""
    import functools

    start = module.Thread.start

    @functools.wraps(start)
    def start_in_context(self: Any) -> None:
        if current.get() is not None:
            self.run = functools.partial(contextvars.copy_context().run, self.run)
        start(self)

    module.Thread.start = start_in_context


def inherit_context_in_executors(module: Any) -> None:
    import functools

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


def give_pool_threads_loops(module: Any) -> None:
    """Only the main thread would get an event loop. Each takes three descriptors, so it is made on demand."""
    policy = getattr(module, "_BaseDefaultEventLoopPolicy", None) or getattr(module, "BaseDefaultEventLoopPolicy", None)
    if policy is None:
        return
    get = policy.get_event_loop

    def get_or_make(self: Any) -> Any:
        if _thread.get_ident() in pool_threads:
            try:
                loop = get(self)
            except RuntimeError:
                loop = shared_loop
            self.set_event_loop(self.new_event_loop() if loop is None or loop.is_closed() else loop)
        return get(self)

    policy.get_event_loop = get_or_make


def notice_servers(module: Any) -> None:
    """Calls on_listen. A server would keep the code from loading until its time is up."""

    def bind(self: Any, address: Any) -> None:
        # Clients bind to port 0. Some event loops listen in native code.
        if on_listen and isinstance(address, tuple) and any(address[1:2]):
            on_listen()
        _socket.socket.bind(self, address)

    def listen(self: Any, *backlog: int) -> None:
        if on_listen:
            on_listen()
        _socket.socket.listen(self, *backlog)

    # The action may have a socket.py of its own.
    if hasattr(module, "SocketIO"):
        module.socket.bind, module.socket.listen = bind, listen


PATCHES = {
    "asyncio.events": give_pool_threads_loops,
    "socket": notice_servers,
    "threading": inherit_context,
    "concurrent.futures.thread": inherit_context_in_executors,
    "multiprocessing.spawn": start_children_here,
}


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
    writing = _thread.RLock()
    open_lines.clear()
    # In a grandchild the descriptor is some other file.
    if not forked:
        forked = True
        try:
            os.close(CHANNEL_FD)
        except OSError:
            pass


def import_common() -> None:
    for name in COMMON_MODULES:
        __import__(name)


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


def named_loops(module: ModuleType) -> List[Any]:
    """The event loops among the module's variables that are ready to run."""
    import asyncio

    loops = [value for value in list(vars(module).values()) if issubclass(type(value), asyncio.BaseEventLoop)]
    return [loop for loop in loops if not loop.is_closed() and not loop.is_running()]


def has_connections(loop: Any) -> bool:
    return bool(getattr(loop, "_transports", None))


def loop_of_import(module: ModuleType) -> Any:
    """The event loop to which the module's connections and tasks belong. It may never have been set as current."""
    return next(filter(has_connections, named_loops(module)), None) or current_loop()


def share(loop: Any) -> None:
    """Has the pool's threads take turns at a loop, which only one can run at a time."""
    global shared_loop
    shared_loop, run, turn = loop, loop.run_until_complete, _thread.RLock()

    def run_in_turn(future: Any) -> Any:
        with turn:
            return run(future)

    loop.run_until_complete = run_in_turn


def find_entry(module: ModuleType, name: str) -> Any:
    found: Any = module
    for part in name.split("."):
        found = getattr(found, part, None)
    return found


def signature(target: Any) -> Tuple[Tuple[str, ...], bool]:
    """The parameters that a callable requires, and whether one argument may do. `inspect` would slow each start."""
    function, method = type(signature), type(Patcher().install)
    if isinstance(type(target).__call__, function) and not issubclass(type(target), type):
        target = object.__getattribute__(target, "__call__")
    bound = int(type(target) is method)
    target = target.__func__ if bound else target
    if type(target) is not function:
        return (), True
    code = target.__code__
    count, names = code.co_argcount, code.co_varnames
    positional = names[bound:count - len(target.__defaults__ or ())]
    named = [name for name in names[count:count + code.co_kwonlyargcount] if name not in (target.__kwdefaults__ or ())]
    takes_one = count > bound or bool(code.co_flags & CO_VARARGS)
    return (*positional, *(name + "=" for name in named)), takes_one and len(positional) <= 1 and not named


def why_unusable(module: ModuleType, name: str, listens: bool, is_loaded: bool) -> Optional[str]:
    """Why no call could use the entry point. In doubt, one can."""
    main = find_entry(module, name)
    if callable(main) and signature(main)[1]:
        return None
    try:
        advice: Any = type(sys)("entry")
        SourceFileLoader("entry", ENTRY_ADVICE).exec_module(advice)
        if not is_loaded and advice.may_still_define(module, name):
            return None
        return str(advice.explain(module, name, main, lambda target: signature(target)[0], listens))
    except Exception:
        # One of the action's modules may hide one that the advice needs.
        return "there is no function %s in the code that takes one argument" % name if is_loaded else None


def is_coroutine_function(function: Any) -> bool:
    code = getattr(function, "__code__", None)
    if code is not None:
        return bool(code.co_flags & CO_COROUTINE)
    import inspect

    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(function.__call__)


def is_awaitable(value: Any) -> bool:
    return type(value) is not dict and hasattr(type(value), "__await__")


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
    while trace is not None and trace.tb_frame.f_code.co_filename.startswith(("<launcher>", "<frozen importlib")):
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


def entry_file(folder: str) -> str:
    """OpenWhisk's names come first. The second may be a link to the third."""
    first, second, third = (os.path.join(folder, name) for name in ("__main__.py", MODULE + ".py", "main.py"))
    if os.path.isfile(first):
        return first
    is_link = os.path.islink(second) and os.readlink(second) == "main.py"
    return second if os.path.isfile(second) and not is_link else third


def enter_archive(folder: str, path_files: List[str]) -> None:
    """Makes the modules of an unpacked archive importable."""
    import_common()
    os.chdir(folder)
    entry = os.path.basename(entry_file(folder))
    if entry != MODULE + ".py":
        # Other processes import the module by its name.
        os.symlink(entry, ".embermesh-link")
        os.replace(".embermesh-link", MODULE + ".py")
    if os.path.isdir("virtualenv"):
        activate(os.path.join(folder, "virtualenv"))
    before = set(sys.path) - {folder}
    sys.path.insert(0, folder)
    for file in path_files:
        __import__("site").addpackage(*os.path.split(file), None)
        sys.path.sort(key=lambda path: path in before)


def load(folder: str) -> ModuleType:
    """Runs the action's file. Its module is also `__main__`, where pickles that the file made by itself look."""
    file = entry_file(folder)
    loader = SourceFileLoader(MODULE, file)
    module = sys.modules[MODULE] = sys.modules["__main__"] = type(sys)(MODULE)
    module.__spec__ = ModuleSpec(MODULE, loader, origin=file)
    vars(module).update(__file__=file, __loader__=loader, __package__="")
    if os.path.basename(file) == "main.py" and not os.path.isfile(os.path.join(folder, "main/__init__.py")):
        # Other modules would run it again by importing it.
        sys.modules["main"] = module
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


class Decoding:
    """The defaults of json.JSONDecoder."""

    strict, object_hook, object_pairs_hook, array_hook = True, None, None, None
    parse_int, parse_float, parse_constant = int, float, float


c_json: Any = _json
try:
    scan = c_json.make_scanner(Decoding)
except AttributeError:
    # A newer Python may ask for more.
    scan = __import__("json").JSONDecoder().scan_once


def as_json(result: Any) -> bytes:
    try:
        encode = c_json.make_encoder({}, None, c_json.encode_basestring, None, ":", ",", False, False, False)
        return "".join(encode(result, 0)).encode()
    except Exception as error:
        # The module explains the error, or the action has taught it the type. A lone surrogate needs an escape.
        import json

        escapes = isinstance(error, UnicodeEncodeError)
        return json.dumps(result, allow_nan=False, ensure_ascii=escapes, separators=(",", ":")).encode()


def as_error(text: str) -> bytes:
    return b'{"error":%b}' % c_json.encode_basestring_ascii(text).encode()


class Channel:
    """Lines of JSON from and to the proxy. The process ends with it."""

    def __init__(self) -> None:
        self.socket = _socket.socket(fileno=CHANNEL_FD)
        os.set_inheritable(CHANNEL_FD, False)
        self.poller = select.poll()
        self.poller.register(CHANNEL_FD, select.POLLIN)
        # The start of a message whose end has not arrived.
        self.parts: List[bytes] = []
        self.answers: List[bytes] = []

    def messages(self) -> Iterator[Request]:
        while True:
            # A blocking read would also wake each time that the proxy reads.
            self.poller.poll()
            yield from self.receive()

    def receive(self) -> List[Request]:
        """The complete messages that have arrived."""
        messages: List[Request] = []
        while True:
            try:
                data = self.socket.recv(CHUNK_BYTES, _socket.MSG_DONTWAIT)
            except BlockingIOError:
                return messages
            except ConnectionError:
                os._exit(0)
            if not data:
                os._exit(0)
            *lines, rest = data.split(b"\n")
            if lines and self.parts:
                lines[0], self.parts = b"".join([*self.parts, lines[0]]), []
            if rest:
                self.parts.append(rest)
            for line in lines:
                try:
                    messages.append(scan(line.decode("utf-8", "surrogatepass"), 0)[0])
                except (ValueError, RecursionError) as error:
                    number = int(line[len(b'{"id":'):line.index(b",")])
                    self.send(number, 400, as_error("the parameters cannot be read: " + describe(error)))
            if len(data) < CHUNK_BYTES:
                return messages

    def queue(self, number: int, status: int, body: bytes) -> None:
        self.answers.append(b'{"id":%d,"status":%d,"body":%b}\n' % (number, status, body))

    def flush(self) -> None:
        if self.answers:
            with sending:
                # Other threads may append meanwhile.
                answers = self.answers[:]
                del self.answers[:len(answers)]
                try:
                    self.socket.sendall(b"".join(answers))
                except OSError:
                    os._exit(0)

    def send(self, number: int, status: int, body: bytes) -> None:
        self.queue(number, status, body)
        self.flush()


class Pool:
    """Threads for a plain function. The thread that reads calls runs them itself, and answers them together.

    Before it begins a call while other calls or answers wait, it rings for an idle thread. That one gets the
    interpreter as soon as the call blocks, or after the switch interval.
    """

    def __init__(self, channel: Channel, run: Callable[[Request], None], threads: int) -> None:
        self.channel, self.run, self.threads_left = channel, run, threads
        self.context = contextvars.copy_context()
        self.calls: List[Request] = []
        # One entry for each idle thread: a list needs no lock.
        self.idle: List[None] = []
        self.reading = _thread.allocate_lock()
        self.bell, self.rope = os.pipe()
        self.has_rung = False
        self.quick_calls = 0
        self.poller = select.epoll()
        for fd in (CHANNEL_FD, self.bell):
            # An edge wakes only one thread.
            self.poller.register(fd, select.EPOLLIN | select.EPOLLET)
        os.set_blocking(self.bell, False)

    def serve(self) -> None:
        with self.reading:
            self.add_thread()
            has_thread = bool(self.idle)
        if not has_thread:
            self.idle.append(None)
            self.work()
        # The main thread stays free for signal handlers.
        self.channel.poller.modify(CHANNEL_FD, select.POLLHUP)
        self.channel.poller.poll()
        os._exit(0)

    def add_thread(self) -> None:
        import threading

        # Only the pool's own threads get this stack.
        before = threading.stack_size(STACK_BYTES)
        self.idle.append(None)
        try:
            threading.Thread(target=self.work).start()
            self.threads_left -= 1
        except RuntimeError:
            # Calls wait for the threads that exist.
            self.idle.pop()
        finally:
            threading.stack_size(before)

    def work(self) -> None:
        pool_threads.add(_thread.get_ident())
        try:
            while not forked:
                self.wait()
                self.run_calls()
                self.idle.append(None)
        except BaseException as error:
            put(2, format_trace(error).encode("utf-8", "backslashreplace"))
        finally:
            os._exit(0 if forked else 1)

    def wait(self) -> None:
        events = self.poller.poll(-1, 2)
        with self.reading:
            self.idle.pop()
            for fd, _ in events:
                if fd == CHANNEL_FD:
                    self.calls += self.channel.receive()
                    continue
                try:
                    os.read(self.bell, MAX_THREADS)
                except BlockingIOError:
                    pass
                self.has_rung = False
        self.channel.flush()

    def run_calls(self) -> None:
        while self.calls and not forked:
            try:
                message = self.calls.pop(0)
            except IndexError:
                break
            if not self.idle:
                self.channel.flush()
                with self.reading:
                    if self.threads_left and not self.idle:
                        self.add_thread()
            if not self.has_rung and (self.calls or self.channel.answers):
                self.has_rung = True
                os.write(self.rope, b"!")
            began = time.perf_counter()
            self.context.copy().run(self.run, message)
            self.quick_calls = self.quick_calls + 1 if time.perf_counter() - began < QUICK_S else 0
            if self.quick_calls < QUICK_CALLS:
                self.channel.flush()
        self.channel.flush()


class Launcher:
    main: Callable[[Any], Any]
    folder: str

    def __init__(self, channel: Channel) -> None:
        self.channel = channel
        self.concurrency = 1
        self.exporter = Exporter()
        self.max_result_bytes = 0
        self.loop: Any = None
        # The loop itself keeps tasks only weakly.
        self.tasks: Dict[int, Any] = {}
        self.has_own_alarm = False
        self.listens = False
        self.has_loop_thread = False
        self.starting_loop = _thread.allocate_lock()

    def init(self, number: int, request: Request) -> bool:
        """Loads the code; returns whether that worked."""
        global on_listen
        self.concurrency = request["concurrency"]
        self.max_result_bytes = request["max_result_bytes"]
        # The action's locale may lack some of the characters.
        os.environb.update({name.encode(): value.encode() for name, value in request["env"].items()})
        for name in CALL_VALUES:
            # Defaults for code that outlives its call.
            os.environ.setdefault("__OW_" + name, "")
        os.environ.__class__ = CallEnviron
        sys.dont_write_bytecode = sys.dont_write_bytecode or not request["compile_cache"]
        source, name = request["source"], request["main"]
        self.folder = source if os.path.isdir(source) else os.path.dirname(source)
        try:
            if self.folder == source:
                enter_archive(source, request["path_files"])
            on_listen = lambda: self.refuse_server(number, name)  # noqa: E731
            module = load(self.folder)
        except BaseException as error:
            why = format_trace(error).strip() + advice_for(error, self.folder)
            put(2, (why + "\n").encode("utf-8", "backslashreplace"))
            end_lines()
            self.channel.send(number, 502, as_error("the code cannot be loaded: " + shortened(why)))
            return False
        sys.dont_write_bytecode = True
        on_listen = None
        if refusal := why_unusable(module, name, self.listens, is_loaded=True):
            self.channel.send(number, 502, as_error(refusal))
            return False
        self.main = find_entry(module, name)
        if "asyncio" in sys.modules:
            self.loop = loop_of_import(module)
            for loop in [*named_loops(module), *filter(has_connections, [self.loop])] if self.concurrency > 1 else ():
                share(loop)
        self.has_own_alarm = signals.getitimer(signals.ITIMER_REAL)[0] > 0
        self.channel.send(number, 200, b'{"ok":true}')
        return True

    def refuse_server(self, number: int, name: str) -> None:
        """Ends the load of code that opens a port, unless it has a function too, or may come to have one."""
        self.listens = True
        if not forked and (refusal := why_unusable(sys.modules[MODULE], name, listens=True, is_loaded=False)):
            self.channel.send(number, 502, as_error(refusal))
            os._exit(1)

    def serve(self) -> None:
        if is_coroutine_function(self.main):
            import_standard("asyncio", self.folder)
            self.set_loop()
            self.loop.add_reader(CHANNEL_FD, self.on_readable)
            return self.run_loop()
        if self.concurrency > 1:
            return Pool(self.channel, self.run, min(self.concurrency, MAX_THREADS)).serve()
        for message in self.channel.messages():
            # The last call may have closed or unset the loop, as asyncio.run does.
            if "asyncio" in sys.modules and current_loop() is None:
                self.set_loop()
            contextvars.copy_context().run(self.run, message)
            self.channel.flush()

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
        for message in self.channel.receive():
            task = self.loop.create_task(self.run_coroutine(message))
            # The action's task factory may be eager.
            if not task.done():
                self.tasks[message["id"]] = task

    def run(self, message: Request) -> None:
        call = Call(message)
        try:
            result = self.main(self.enter(call))
            if is_awaitable(result):
                result = self.wait_for(result)
        except BaseException as error:
            return self.fail(call, error)
        self.succeed(call, result)

    def wait_for(self, awaitable: Awaitable[Any]) -> Any:
        async def finish() -> Tuple[Any, Optional[BaseException]]:
            try:
                return await awaitable, None
            except BaseException as error:
                # Return the error, because raising SystemExit here would stop the loop.
                return None, error

        import asyncio
        import threading

        if self.concurrency == 1:
            self.set_loop()
            result, error = self.loop.run_until_complete(finish())
        else:
            with self.starting_loop:
                if not self.has_loop_thread:
                    self.set_loop()
                    threading.Thread(target=self.run_loop, daemon=True).start()
                    self.has_loop_thread = True
            result, error = asyncio.run_coroutine_threadsafe(finish(), self.loop).result()
        if error is not None:
            raise error
        return result

    async def run_coroutine(self, message: Request) -> None:
        call = Call(message)
        try:
            result = await self.main(self.enter(call))
        except BaseException as error:
            self.fail(call, error)
        else:
            self.succeed(call, result)
        self.channel.flush()
        self.tasks.pop(call.number, None)

    def enter(self, call: Call) -> Any:
        """Returns the call's parameters."""
        current.set(call)
        value = call.request.pop("value", None)
        if self.concurrency == 1:
            self.exporter.export(call.request)
        return {} if value is None else value

    def succeed(self, call: Call, result: Any) -> None:
        if not isinstance(result, (dict, list, tuple)):
            kind = type(result).__name__
            return self.refuse(call, "The action did not return a dictionary or array, but " + kind)
        try:
            body = as_json(result)
        except Exception as error:
            return self.refuse(call, "the action's result cannot be written as JSON: " + describe(error))
        if len(body) > self.max_result_bytes:
            why = "the action's result has %d bytes, more than the %d that are passed on: return less"
            return self.refuse(call, why % (len(body), self.max_result_bytes), RESULT_TOO_LARGE)
        self.answer(call, 200, body)

    def fail(self, call: Call, error: BaseException) -> None:
        put(2, format_trace(error).encode("utf-8", "backslashreplace"))
        # As in OpenWhisk, an exception is an application error, and an exit or want of memory a developer error.
        is_own = isinstance(error, Exception) and not isinstance(error, MemoryError)
        status, text = (200, message_of(error)) if is_own else (502, describe(error))
        self.answer(call, status, as_error(shortened(text) + advice_for(error, self.folder)))

    def refuse(self, call: Call, error: str, status: int = 502) -> None:
        put(2, (error + "\n").encode("utf-8", "backslashreplace"))
        self.answer(call, status, as_error(error))

    def answer(self, call: Call, status: int, body: bytes) -> None:
        if self.concurrency == 1 and not self.has_own_alarm:
            # An alarm that the call left set would interrupt the next. A periodic timer is meant to stay.
            delay, interval = signals.getitimer(signals.ITIMER_REAL)
            if delay and not interval:
                signals.alarm(0)
        call.close()
        self.channel.queue(call.number, status, body)


def main() -> None:
    sys.stdout = sys.__stdout__ = Output(1, "<stdout>")  # type: ignore[assignment,misc]
    sys.stderr = sys.__stderr__ = Output(2, "<stderr>")  # type: ignore[assignment,misc]
    Patcher().install()
    os.register_at_fork(after_in_child=after_fork_in_child)
    channel = Channel()
    launcher = Launcher(channel)
    for message in channel.messages():
        if "init" in message:
            break
        import_common()
        channel.send(message["id"], 200, b"{}")
    # No call is sent before the answer to this message.
    if launcher.init(message["id"], message["init"]):
        launcher.serve()


if __name__ == "__main__":
    # Python shows the DeprecationWarnings of a module with that name.
    __name__ = "launcher"
    main()
elif __name__ == "__mp_main__":
    # multiprocessing makes these globals the `__main__` of its new process. Nothing else of this file runs there.
    folder = next(path for path in sys.path if os.path.isfile(os.path.join(path, MODULE + ".py")))
    globals().update(vars(sys.modules.get(MODULE) or load(folder)))
