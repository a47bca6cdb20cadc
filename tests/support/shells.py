"""Drive tab completion in real shells on a pseudo-terminal.

The `exo` on their PATH is a wrapper that forwards completion requests and records the arguments of any other command.
"""

import os
import shutil
import time
import warnings
from itertools import cycle
from pathlib import Path

import pexpect

COMPLETIONS = Path(__file__).parents[2] / "completions"
PROMPT = "READY> "
RECORDER = """#!/bin/sh
[ "$1" = __complete ] && exec {program} "$@"
printf "%s\\n" "$@" > {argv_file}.new
mv {argv_file}.new {argv_file}
"""
# For each shell: arguments that skip user configuration, and setup commands.
STARTUP = {
    "bash": (["--norc", "--noprofile", "-i"], [f"PS1='{PROMPT}'", "source {scripts}/exo.bash"]),
    "zsh": (
        ["-f", "-i"],
        [
            f"PS1='{PROMPT}'; setopt no_list_ambiguous",
            "fpath=({scripts} $fpath); autoload -Uz compinit; compinit -u -D",
        ],
    ),
    "fish": (
        ["--no-config", "-i"],
        [
            f"function fish_prompt; echo -n '{PROMPT}'; end",
            "set -g fish_autosuggestion_enabled 0",
            "source {scripts}/exo.fish",
        ],
    ),
}
READLINE = """set bell-style none
set enable-bracketed-paste off
set completion-query-items 0
set page-completions off
set show-all-if-ambiguous on
"""


class Shell:
    """An interactive shell with the exo completions loaded."""

    def __init__(self, name: str, program: Path, directory: Path) -> None:
        self.name, self._argv_file, self._markers = name, directory / "argv", cycle("QWYZVUNO")
        recorder = directory / "bin" / "exo"
        recorder.parent.mkdir()
        recorder.write_text(RECORDER.format(program=program, argv_file=self._argv_file))
        recorder.chmod(0o755)
        (directory / "inputrc").write_text(READLINE)
        argv, setup_lines = STARTUP[name]
        environment = {
            **os.environ,
            "PATH": f"{recorder.parent}:/usr/bin:/bin",
            "HOME": str(directory),
            "INPUTRC": str(directory / "inputrc"),
            "TERM": "xterm",
        }
        path = shutil.which(name)
        assert path is not None, f"{name} is not installed"
        with warnings.catch_warnings():
            # Python warns about forking while threads run (a fake node's). This child execs immediately.
            warnings.simplefilter("ignore", DeprecationWarning)
            self.terminal = pexpect.spawn(
                path, argv, env=environment, cwd=str(directory), encoding="utf-8", timeout=60, dimensions=(40, 200)
            )
        self.terminal.delaybeforesend = None
        for line in setup_lines:
            self.type(line.format(scripts=COMPLETIONS) + "\r")
        self.type("echo be''gun\r")
        self.terminal.expect_exact("begun")
        self.terminal.expect_exact(PROMPT)

    def type(self, keys: str) -> None:
        self.terminal.send(keys)

    def clear(self) -> None:
        """Erase the current line with Ctrl-U."""
        self.type("\x15")

    def complete_line(self, line: str) -> list[str]:
        """Type `line`, press TAB and Enter, and return the arguments that `exo` receives."""
        self._argv_file.unlink(missing_ok=True)
        self.type(f"{line}\t\r")
        deadline = time.monotonic() + 60
        while not self._argv_file.exists():
            assert time.monotonic() < deadline, f"{self.name} ran nothing: {self.terminal.before!r}"
            time.sleep(0.01)
        return self._argv_file.read_text().splitlines()

    def time_completion(self, line: str) -> float:
        """Return the seconds from pressing TAB until the shell echoes the next key."""
        self.type(line)
        self.terminal.expect_exact(line.split()[-1])
        # Rotate markers so that a redraw of an earlier line does not match.
        marker = next(self._markers)
        start = time.perf_counter()
        self.type(f"\t{marker}")
        self.terminal.expect_exact(marker)
        elapsed = time.perf_counter() - start
        self.clear()
        return elapsed

    def close(self) -> None:
        self.terminal.close(force=True)
