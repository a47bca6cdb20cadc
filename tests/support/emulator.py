"""Check what a user would see, by running output through the pyte terminal emulator."""

import os
import time

import pexpect
import pyte


class Emulator:
    """A terminal screen with scrollback, and a text file that writes to it."""

    encoding = "utf-8"

    def __init__(self, columns=80, rows=24):
        self.screen = _ScrollbackScreen(columns, rows)
        self._stream = pyte.Stream(self.screen)
        self.output = ""

    def write(self, text):
        self.output += text
        self._stream.feed(text.replace("\n", "\r\n"))

    def flush(self):
        pass

    @property
    def _rows(self):
        return [*self.screen.scrollback, *(self.screen.buffer[y] for y in range(self.screen.lines))]

    @property
    def text(self):
        lines = ("".join(row[x].data for x in range(self.screen.columns)).rstrip() for row in self._rows)
        return "\n".join(lines).rstrip()

    @property
    def prose(self):
        """The text with single spaces in place of padding and line breaks."""
        return " ".join(self.text.split())

    @property
    def has_color(self):
        return any({cell.fg, cell.bg} != {"default"} for row in self._rows for cell in row.values())


class _ScrollbackScreen(pyte.Screen):
    """Much faster than pyte's HistoryScreen, which intercepts every attribute access."""

    def __init__(self, columns, rows):
        super().__init__(columns, rows)
        self.scrollback = []

    def index(self):
        if self.cursor.y == self.lines - 1:
            self.scrollback.append(self.buffer[0])
        super().index()


class EmulatedProcess(Emulator):
    """A process on a pseudo-terminal."""

    def __init__(self, program, *argv, columns=80, **environment):
        super().__init__(columns)
        self.child = pexpect.spawn(
            str(program), list(argv), env=os.environ | environment, dimensions=(24, columns), encoding="utf-8"
        )
        self.child.ptyproc.delayafterclose = 0

    def wait_for(self, *texts):
        deadline = time.monotonic() + 60
        while not all(text in self.prose for text in texts):
            assert time.monotonic() < deadline, self.text
            assert self._read(), self.text

    def wait_for_exit(self):
        while self._read():
            pass
        return self.child.wait()

    def _read(self):
        try:
            self.write(self.child.read_nonblocking(65536, 60))
        except pexpect.EOF:
            return False
        return True
