"""`exo replay --step` on a terminal: keys move, a text is found, and the terminal is given back as it was."""

import os
import signal
import subprocess
import termios
from pathlib import Path

import pytest

from tests.support.terminal import Terminal

LOG = Path("tests/data/recordings/node-lost.bin.zst").resolve()


@pytest.fixture
def walker(program_path):
    walker = Terminal(program_path, "replay", LOG, "--step")
    yield walker
    walker.close()


def test_keys_move_find_and_leave(walker):
    walker.wait_shows("record 0 (1 of 93)")
    walker.press("\x1b[C", "record 1 (2 of 93)")
    walker.press("ll", "record 3 (4 of 93)")
    walker.press("\x1b[D", "record 2 (3 of 93)")
    walker.press("\x1b[6~", "(23 of 93)")
    walker.press("G", "record 112 (93 of 93)")
    walker.press("lh", "record 111 (92 of 93)")
    walker.press("/NodeTimedOut\r", "record 96 (")
    assert "stale_runner runner-795e8229451abd81" in walker.seen
    walker.press("/is placed\r", "record 15 (")
    walker.press("n", "record 48 (")
    walker.press("\x1b[3~l", "record 49 (")
    walker.press("N", "record 48 (")
    walker.press("N", "record 15 (")
    walker.press("/moon\r", "nowhere 'moon'")
    walker.press("/x\x1bl", "record 16 (")
    walker.press("\x1b[H", "record 0 (1 of 93)")
    os.write(walker.terminal, b"q")
    assert walker.wait_ends() == 0


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT])
def test_a_signal_that_ends_it_finds_the_terminal_given_back(walker, number):
    walker.wait_shows("record 0 (1 of 93)")
    walker.process.send_signal(number)
    assert walker.wait_ends() == -number


def test_a_screen_of_another_size_is_drawn_again(walker):
    walker.wait_shows("record 0 (1 of 93)")
    walker.seen = ""
    termios.tcsetwinsize(walker.other, (12, 60))
    walker.wait_shows("…")


def test_beyond_the_end_is_not_there(walker, program_path):
    other = Terminal(program_path, "replay", LOG, "--step", "--at", "999")
    try:
        other.wait_shows("its last one is 112")
        assert other.process.wait(10) == 3
    finally:
        other.close()


def test_an_interrupt_gives_the_terminal_back(walker):
    walker.wait_shows("record 0 (1 of 93)")
    walker.process.send_signal(signal.SIGINT)
    assert walker.wait_ends() == -signal.SIGINT


def test_without_a_terminal_it_says_so(program_path):
    ended = subprocess.run(
        [program_path, "replay", str(LOG), "--step"], stdin=subprocess.DEVNULL, capture_output=True, text=True
    )
    assert ended.returncode == 2
    assert "--step needs a terminal" in ended.stderr
