"""Full-screen terminal drawing and keyboard input."""

import math
import os
import re
import select
import signal
import sys
import termios
import time
import tty
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, Final

_HANDLED_SIGNALS: Final = (signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, signal.SIGTSTP)
_RESIZE_POLL_SECONDS: Final = 0.2  # SIGWINCH would be faster, but could interrupt any code
_ENTER_ALT_SCREEN, _LEAVE_ALT_SCREEN = "\x1b[?1049h\x1b[?25l", "\x1b[?25h\x1b[?1049l"
# Special keys arrive as ECMA-48 control sequences or application-mode sequences.
_KEY_SEQUENCE: Final = re.compile(r"\x1b(\[[0-9;]*[@-~]|O[A-Z])")
_KEY_NAMES: Final = {
    "\x1b[A": "up", "\x1b[B": "down", "\x1b[C": "right", "\x1b[D": "left",
    "\x1bOA": "up", "\x1bOB": "down", "\x1bOC": "right", "\x1bOD": "left",
    "\x1b[5~": "page up", "\x1b[6~": "page down",
    "\x1b[H": "home", "\x1b[F": "end", "\x1b[1~": "home", "\x1b[4~": "end", "\x1bOH": "home", "\x1bOF": "end",
    "\r": "enter", "\n": "enter", "\x7f": "back", "\x08": "back", "\x1b": "escape",
}  # fmt: skip


class Screen:
    """Context manager for the terminal's alternate screen.

    The terminal is restored on exit, and also when a signal terminates or suspends the process.
    """

    def __init__(self) -> None:
        self._fd = sys.stdin.fileno()
        self._saved_termios = list[Any]()
        self._input_buffer = ""
        self._last_frame: Sequence[str] = ("",)
        self._size = 0, 0
        self._saved_handlers: dict[int, Any] = {}

    @staticmethod
    def is_supported() -> bool:
        return sys.stdin.isatty() and sys.stdout.isatty() and os.environ.get("TERM") != "dumb"

    def __enter__(self) -> Screen:
        self._saved_termios = termios.tcgetattr(self._fd)
        for signum in _HANDLED_SIGNALS:
            self._saved_handlers[signum] = signal.signal(signum, self._on_signal)
        self._enter_fullscreen()
        return self

    def __exit__(self, *_: object) -> None:
        for signum, handler in self._saved_handlers.items():
            signal.signal(signum, handler)
        self._restore_terminal()

    def _enter_fullscreen(self) -> None:
        tty.setcbreak(self._fd)
        self._write(_ENTER_ALT_SCREEN)

    def _restore_terminal(self) -> None:
        # The terminal may have disconnected.
        with suppress(OSError, termios.error):
            self._write(_LEAVE_ALT_SCREEN)
            termios.tcsetattr(self._fd, termios.TCSADRAIN, self._saved_termios)

    def _on_signal(self, signum: int, _frame: object) -> None:
        """Restore the terminal and run the signal's default action. Redraw if the process resumes."""
        self._restore_terminal()
        signal.signal(signum, signal.SIG_DFL)
        os.kill(os.getpid(), signum)  # Returns only after a suspension (SIGTSTP), once the process is continued.
        signal.signal(signum, self._on_signal)
        self._enter_fullscreen()
        self.draw(self._last_frame)

    def measure(self) -> tuple[int, int]:
        """Return the current (columns, lines) and record them for resize detection."""
        # Query the terminal, because exported COLUMNS and LINES variables do not track resizes.
        size = os.get_terminal_size(sys.stdout.fileno())
        self._size = max(20, size.columns), max(6, size.lines)
        return self._size

    def draw(self, lines: Sequence[str]) -> None:
        """Replace the screen contents with `lines`, which must fit and be sanitized."""
        self._last_frame = lines
        # Erase before writing: after a full-width line, erasing would remove its last character.
        upper_lines = "".join(f"\x1b[K{line}\x1b[0m\r\n" for line in lines[:-1])
        last_line = f"\x1b[J{lines[-1]}\x1b[0m"
        self._write(f"\x1b[H{upper_lines}{last_line}")

    @contextmanager
    def suspend(self) -> Iterator[None]:
        """Restore the terminal temporarily so that another program can use it."""
        saved_termios = self._saved_termios
        self.__exit__()
        try:
            yield
        finally:
            self.__enter__()
            self._saved_termios = saved_termios  # ignore settings left behind by a killed program

    def read_key(self, timeout_seconds: float = math.inf) -> str:
        """Wait for a key and return its character or name, or "gone" at EOF.

        Return "" on timeout, resize or an unknown key sequence; the caller should then redraw.
        """
        if not self._input_buffer:
            if not self._wait_for_input(timeout_seconds):
                return ""
            self._input_buffer = os.read(self._fd, 1024).decode(errors="replace")
            if not self._input_buffer:  # EOF
                return "gone"

        # Take one key from the buffer: an escape sequence, or else a single character.
        escape_sequence = _KEY_SEQUENCE.match(self._input_buffer)
        key_code = escape_sequence[0] if escape_sequence is not None else self._input_buffer[0]
        self._input_buffer = self._input_buffer[len(key_code) :]
        if key_code in _KEY_NAMES:
            return _KEY_NAMES[key_code]
        return key_code if escape_sequence is None else ""

    def _wait_for_input(self, timeout_seconds: float) -> bool:
        """Return True once the terminal is readable, or False on a timeout or resize."""
        initial_size = self._size
        deadline = time.monotonic() + timeout_seconds
        while True:
            readable, _, _ = select.select([self._fd], [], [], min(timeout_seconds, _RESIZE_POLL_SECONDS))
            if readable:
                return True
            if self.measure() != initial_size or time.monotonic() >= deadline:
                return False

    def _write(self, text: str) -> None:
        # Bypass sys.stdout: it is not reentrant, and the signal handler also writes.
        remaining = text.encode(errors="replace")
        while remaining:
            n_written = os.write(sys.stdout.fileno(), remaining)
            remaining = remaining[n_written:]
