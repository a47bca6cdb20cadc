"""Run real coding agents with an empty HOME and environment, in a network namespace that has only loopback.

EXO_TEST_AGENTS names a directory with `claude`, `codex`, `opencode` and `aider`. Mark a test with
`needs("root", "agents")` to install them.
"""

import json
import os
import re
import signal
import subprocess
import time
from contextlib import contextmanager, suppress
from pathlib import Path

import pexpect
import pyte

from tests.e2e.cluster import shared_kernel_cache, wait_until
from tests.e2e.namespaces import create_isolated_machine

BUGGY, FIXED = (f"def add(a, b):\n    return a {operator} b\n" for operator in "-+")
ENTER, DOWN = "\r", "\x1b[B"
FIRST_RUN_DIALOGS = {
    "claude": {
        "Choose the text style": [ENTER],
        "Press Enter to continue": [ENTER],
        "trust this folder": [DOWN, ENTER],
    },
    "codex": {"Trust and continue": [ENTER]},
    "opencode": {},
    "aider": {"Add .aider.* to .gitignore": [ENTER], "what's new": ["n", ENTER], "anonymous analytics": ["n", ENTER]},
}
READY = {"claude": r"\? for shortcuts", "codex": "coder.* · ", "opencode": "Ask anything", "aider": r"(?m)^\w*>$"}
_COLUMNS, _ROWS = 140, 50


def token(text):
    """Return the scripted engine's directive that emits `text`."""
    return f"token {json.dumps(text)}"


def format_unattended_arguments(agent, prompt, file):
    """Return what docs/guides/agents.md puts after `--` for a run without a terminal."""
    return {
        "claude": ("-p", prompt, "--allowedTools", "Edit,Bash"),
        "codex": ("exec", "--sandbox", "workspace-write", prompt),
        "opencode": ("run", prompt),
        "aider": ("--yes-always", "--message", prompt, file),
    }[agent]


@contextmanager
def create_agent_machine(root, agent):
    """Yield a machine whose `working_dir` is a git repository with a bug in calc.py."""
    agents_dir = os.environ["EXO_TEST_AGENTS"]
    assert (Path(agents_dir) / agent).exists(), f"{agent} is not in {agents_dir}"
    with create_isolated_machine(root) as machine:
        (home := root / "user").mkdir()
        (project := root / "project").mkdir()
        machine.working_dir = project
        machine.environment = {
            "HOME": str(home),
            "PATH": f"{agents_dir}:/usr/bin:/bin:/usr/sbin:/sbin",
            "EXO_HOME": str(machine.path),
            "EXO_SCRIPTED_ENGINE": "1",
            "EXO_NODE_START_IDLE_TIMEOUT": "0",
            **shared_kernel_cache(),
        }
        (project / "calc.py").write_text(BUGGY)
        for command in ("init -q", "config user.name A", "config user.email a@example.com", "add .", "commit -qm Add"):
            subprocess.run(["git", *command.split()], cwd=project, env=machine.environment, check=True)
        yield machine


def start_scripted_node(machine, script):
    # Unlike a real prefill, a script's `sleep` reports no progress to the watchdog.
    machine.node = machine.spawn("node", "start", "--engine", f"scripted:{script}", EXO_STALL_SECONDS="inf")
    wait_until(lambda: (machine.show() or {}).get("master_address"), "the node", 300)


class _Screen(pyte.Screen):
    """Accepts the private forms of two sequences, on which pyte fails."""

    def report_device_status(self, mode, **_):
        super().report_device_status(mode)

    def select_graphic_rendition(self, *_, **__):
        pass


class AgentTerminal:
    """A user at a terminal on a machine."""

    def __init__(self, machine, *argv):
        self._child = pexpect.spawn(
            "ip",
            ["netns", "exec", machine.namespace, *map(str, argv)],
            env=machine.environment | {"TERM": "xterm-256color"},
            cwd=machine.working_dir,
            dimensions=(_ROWS, _COLUMNS),
        )
        self._screen = _Screen(_COLUMNS, _ROWS)
        self._screen.write_process_input = self._child.send
        self._stream = pyte.ByteStream(self._screen)

    @property
    def text(self):
        return "\n".join(line.rstrip() for line in self._screen.display).strip()

    def wait_for(self, pattern, dialogs=None, seconds=300):
        """Wait until the screen matches `pattern`, and meanwhile answer each of `dialogs` (pattern: keys) once."""
        deadline, dialogs = time.monotonic() + seconds, dict(dialogs or {})
        while not re.search(pattern, text := self.text):
            assert time.monotonic() < deadline, f"no {pattern!r} on this screen:\n{text}"
            assert self._child.isalive(), f"exited before {pattern!r}:\n{text}"
            if dialog := next((each for each in dialogs if re.search(each, text)), None):
                self.type(*dialogs.pop(dialog))
            self._read(0.5)

    def type(self, *keys):
        """Send keys with pauses, since agents ignore early input and take fast input for a paste."""
        for key in keys:
            self._read(2)
            self._child.send(key)

    def _read(self, seconds):
        deadline = time.monotonic() + seconds
        with suppress(pexpect.TIMEOUT, pexpect.EOF):
            while (remaining := deadline - time.monotonic()) > 0:
                # pyte would print the last letter of the kitty keyboard protocol's sequences.
                self._stream.feed(re.sub(rb"\x1b\[[<=>?][\d;]*u", b"", self._child.read_nonblocking(65536, remaining)))

    def close(self):
        """Kill the command. Its children end with the machine's namespace."""
        self._child.kill(signal.SIGKILL)
        self._child.wait()
        self._child.close()
