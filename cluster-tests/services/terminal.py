"""Runs the command line that it is given in a terminal. Its program has to be Python's prompt."""

import fcntl
import os
import pty
import signal
import struct
import sys
import termios

signal.alarm(120)
pid, terminal = pty.fork()
if pid == 0:
    os.execvpe(sys.argv[1], sys.argv[1:], {**os.environ, "TERM": "vt100"})


def resize(rows: int, columns: int) -> None:
    fcntl.ioctl(terminal, termios.TIOCSWINSZ, struct.pack("4H", rows, columns, 0, 0))


def expect(typed: str, shown: str) -> None:
    os.write(terminal, typed.encode())
    seen = b""
    while shown.encode() not in seen:
        seen += os.read(terminal, 4096)
        print(seen[-200:], file=sys.stderr)


resize(30, 100)
expect("", ">>> ")
expect("import os, time; print(os.environ['TERM'], *os.get_terminal_size())\r", "vt100 100 30")
resize(40, 120)
expect("while os.get_terminal_size().lines == 30: time.sleep(0.01)\r\rprint(*os.get_terminal_size())\r", "120 40")
expect("print(6 * 7); time.sleep(600)\r", "42\r\n")
expect("\x03", "KeyboardInterrupt")
expect("import tty; _ = tty.setraw(0); print(7 * 8); print(os.read(0, 1)); os._exit(7)\r", "56")
expect("\x10", "x10")
assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 7
assert termios.tcgetattr(terminal)[3] & termios.ICANON
