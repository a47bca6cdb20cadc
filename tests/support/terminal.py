"""Drive full-screen commands with simulated key presses."""

import os
import pty
import select
import termios
import time

from tests.support import fork_server


class Terminal:
    """A subprocess attached to a pseudo-terminal."""

    def __init__(self, program, *argv):
        self.master_fd, self.slave_fd = pty.openpty()
        termios.tcsetwinsize(self.master_fd, (30, 120))
        self.initial_attributes = termios.tcgetattr(self.slave_fd)
        self.process = fork_server.spawn(
            [program, *argv],
            stdin=self.slave_fd,
            stdout=self.slave_fd,
            stderr=self.slave_fd,
            env={**os.environ, "TERM": "xterm"},
            start_new_session=True,
        )
        self.output = ""

    def press(self, keys, expected):
        """Send `keys` and wait until `expected` appears in the new output."""
        self.output = ""
        os.write(self.master_fd, keys.encode())
        self.wait_for_output(expected)

    def wait_for_output(self, text):
        deadline = time.monotonic() + 60
        while text not in self.output:
            assert time.monotonic() < deadline, self.output
            if select.select([self.master_fd], [], [], 0.1)[0]:
                self.output += os.read(self.master_fd, 65536).decode(errors="replace")

    def wait_for_exit(self):
        self.wait_for_output("\x1b[?1049l")
        code = self.process.wait(60)
        assert termios.tcgetattr(self.slave_fd) == self.initial_attributes
        return code

    def close(self):
        self.process.kill()
        self.process.wait()
        os.close(self.master_fd)
        os.close(self.slave_fd)
