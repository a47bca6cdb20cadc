"""Real shells on a terminal of their own: a line is typed, TAB is pressed, and Enter tells what became of it.

The `exo` that they find answers a TAB as ever, and writes down the words of anything else instead of running it.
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
printf "%s\\n" "$@" > {heard}.new
mv {heard}.new {heard}
"""
# How each begins without anybody's settings, and what is typed before the first line.
BEGINNINGS = {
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
    """One of them, in a folder where it finds the program; what it says is read until the prompt is back."""

    def __init__(self, name: str, program: Path, folder: Path) -> None:
        """Begin it, with the completions loaded."""
        self.name, self._heard, self._marks = name, folder / "heard", cycle("QWYZVUNO")
        recorder = folder / "bin" / "exo"
        recorder.parent.mkdir()
        recorder.write_text(RECORDER.format(program=program, heard=self._heard))
        recorder.chmod(0o755)
        (folder / "inputrc").write_text(READLINE)
        words, typed = BEGINNINGS[name]
        environment = {
            **os.environ,
            "PATH": f"{recorder.parent}:/usr/bin:/bin",
            "HOME": str(folder),
            "INPUTRC": str(folder / "inputrc"),
            "TERM": "xterm",
        }
        path = shutil.which(name)
        assert path is not None, f"{name} is not installed"
        with warnings.catch_warnings():
            # Python warns of a fork beside threads, such as those of a fake node; this child becomes a shell at once.
            warnings.simplefilter("ignore", DeprecationWarning)
            self.terminal = pexpect.spawn(
                path, words, env=environment, cwd=str(folder), encoding="utf-8", timeout=20, dimensions=(40, 200)
            )
        self.terminal.delaybeforesend = None
        for line in typed:
            self.type(line.format(scripts=COMPLETIONS) + "\r")
        self.type("echo be''gun\r")
        self.terminal.expect_exact("begun")
        self.terminal.expect_exact(PROMPT)

    def type(self, keys: str) -> None:
        """Press keys."""
        self.terminal.send(keys)

    def clear(self) -> None:
        """Take back what is typed."""
        self.type("\x15")

    def completed(self, line: str) -> list[str]:
        """The words that the program gets when this is typed, then TAB, then Enter."""
        self._heard.unlink(missing_ok=True)
        self.type(f"{line}\t\r")
        end = time.monotonic() + 10
        while not self._heard.exists():
            assert time.monotonic() < end, f"{self.name} ran nothing: {self.terminal.before!r}"
            time.sleep(0.01)
        return self._heard.read_text().splitlines()

    def tab_seconds(self, line: str) -> float:
        """How long after TAB the shell takes the next key."""
        self.type(line)
        self.terminal.expect_exact(line.split()[-1])
        # Another one each time (of eight): what a shell draws again is no answer.
        mark = next(self._marks)
        began = time.perf_counter()
        self.type(f"\t{mark}")
        self.terminal.expect_exact(mark)
        taken = time.perf_counter() - began
        self.clear()
        return taken

    def close(self) -> None:
        """End it."""
        self.terminal.close(force=True)
