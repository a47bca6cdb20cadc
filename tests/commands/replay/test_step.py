"""Tests for `exo replay --step`: navigation, search and terminal restoration."""

import os
import signal
import subprocess
import termios
from pathlib import Path

import pytest

from tests.support.terminal import Terminal

pytestmark = pytest.mark.long

LOG = Path("tests/data/recordings/node-lost.bin.zst").resolve()


@pytest.fixture
def stepper(program_path):
    terminal = Terminal(program_path, "replay", LOG, "--step")
    yield terminal
    terminal.close()


def test_step_keys_navigate_search_and_quit(stepper):
    stepper.wait_for_output("record 0 (1 of 93)")
    stepper.press("\x1b[C", "record 1 (2 of 93)")
    stepper.press("ll", "record 3 (4 of 93)")
    stepper.press("\x1b[D", "record 2 (3 of 93)")
    stepper.press("\x1b[6~", "(23 of 93)")
    stepper.press("G", "record 112 (93 of 93)")
    stepper.press("lh", "record 111 (92 of 93)")
    stepper.press("/NodeTimedOut\r", "record 96 (")
    assert "stale_runner runner-795e8229451abd81" in stepper.output
    stepper.press("/placed:\r", "record 15 (")
    stepper.press("n", "record 48 (")
    stepper.press("\x1b[3~l", "record 49 (")
    stepper.press("N", "record 48 (")
    stepper.press("N", "record 15 (")
    stepper.press("/moon\r", "no match for 'moon'")
    stepper.press("/x\x1bl", "record 16 (")
    stepper.press("\x1b[H", "record 0 (1 of 93)")
    os.write(stepper.master_fd, b"q")
    assert stepper.wait_for_exit() == 0


@pytest.mark.parametrize("signum", [signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT])
def test_fatal_signal_restores_terminal(stepper, signum):
    stepper.wait_for_output("record 0 (1 of 93)")
    stepper.process.send_signal(signum)
    assert stepper.wait_for_exit() == -signum


def test_resize_redraws_screen(stepper):
    stepper.wait_for_output("record 0 (1 of 93)")
    stepper.output = ""
    termios.tcsetwinsize(stepper.slave_fd, (12, 60))
    stepper.wait_for_output("…")


def test_step_past_last_record_exits_3(stepper, program_path):
    terminal = Terminal(program_path, "replay", LOG, "--step", "--at", "999")
    try:
        terminal.wait_for_output("the last record is 112")
        assert terminal.process.wait(60) == 3
    finally:
        terminal.close()


def test_sigint_restores_terminal(stepper):
    stepper.wait_for_output("record 0 (1 of 93)")
    stepper.process.send_signal(signal.SIGINT)
    assert stepper.wait_for_exit() == -signal.SIGINT


def test_step_requires_a_terminal(program_path):
    outcome = subprocess.run(
        [program_path, "replay", str(LOG), "--step"], stdin=subprocess.DEVNULL, capture_output=True, text=True
    )
    assert outcome.returncode == 2
    assert "--step requires stdin and stdout to be a terminal" in outcome.stderr
