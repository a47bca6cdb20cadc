"""Drive full-screen commands with simulated key presses."""

import os
import pty
import select
import subprocess
import termios
import time


class Terminal:
    """A subprocess attached to a pseudo-terminal."""

    def __init__(self, program, *argv):
        self.terminal, self.other = pty.openpty()
        termios.tcsetwinsize(self.terminal, (30, 120))
        self.before = termios.tcgetattr(self.other)
        self.process = subprocess.Popen(
            [program, *argv],
            stdin=self.other,
            stdout=self.other,
            stderr=self.other,
            env={**os.environ, "TERM": "xterm"},
            start_new_session=True,
        )
        self.seen = ""

    def press(self, keys, shows):
        """Send `keys` and wait until `expected` appears in the new output."""
        self.seen = ""
        os.write(self.terminal, keys.encode())
        self.wait_shows(shows)

    def wait_shows(self, text):
        deadline = time.monotonic() + 10
        while text not in self.seen:
            assert time.monotonic() < deadline, self.seen
            if select.select([self.terminal], [], [], 0.1)[0]:
                self.seen += os.read(self.terminal, 65536).decode(errors="replace")

    def wait_ends(self):
        self.wait_shows("\x1b[?1049l")
        code = self.process.wait(10)
        assert termios.tcgetattr(self.other) == self.before
        return code

    def close(self):
        self.process.kill()
        self.process.wait()
        os.close(self.terminal)
        os.close(self.other)
