"""Starting a background node: an interrupt never leaves an orphan process, and a Mac warns about SSH sessions."""

import os
import signal
import sys
from contextlib import suppress

import psutil
import pytest

from exo_cli.engine.client import daemon
from exo_cli.engine.system.home.cluster_files import generate_secret, write_secret
from exo_cli.engine.system.home.paths import find_paths
from tests.e2e.cluster import wait_until


@pytest.fixture
def program(monkeypatch):
    """Replace the node with a program that sleeps for longer than a test waits."""
    monkeypatch.setattr(daemon, "NODE_ARGV", ("sleep", "120"))


def spawn_with_interrupt(log, interrupt_at):
    """Spawn a node and raise SIGINT at the nth executed line. Return whether that line was reached."""
    lines = 0

    def interrupt_at_line(frame, event, _argument):
        nonlocal lines
        if frame.f_code.co_filename != daemon.__file__:
            return None
        if event == "line":
            lines += 1
            if lines == interrupt_at:
                signal.raise_signal(signal.SIGINT)
        return interrupt_at_line

    previous_tracer = sys.gettrace()
    sys.settrace(interrupt_at_line)
    try:
        with suppress(KeyboardInterrupt), daemon.spawn_node(log):
            sys.settrace(previous_tracer)
            return False
    finally:
        sys.settrace(previous_tracer)
    return True


def list_children():
    return set(psutil.Process().children())


@pytest.mark.long
def test_interrupt_at_any_line_leaves_no_orphan(program, tmp_path):
    others = list_children()  # An earlier test's process may still run.
    old_handler = signal.getsignal(signal.SIGINT)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        interrupt_at = 1
        while spawn_with_interrupt(tmp_path / "state" / "node.log", interrupt_at):
            wait_until(lambda: list_children() <= others, f"the child of line {interrupt_at} to be reaped", 60)
            assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
            interrupt_at += 1
        assert interrupt_at > 20, "too few lines were interrupted"
        [process] = list_children() - others
        process.kill()
        wait_until(lambda: list_children() <= others, "the child to be reaped")
    finally:
        signal.signal(signal.SIGINT, old_handler)


@pytest.mark.parametrize(
    ("system", "release", "is_ssh", "is_in_cluster", "warns"),
    [
        ("Darwin", "24.0.0", True, True, True),
        ("Darwin", "23.6.0", True, True, False),
        ("Darwin", "25.1.0", False, True, False),
        ("Darwin", "25.1.0", True, False, False),
        ("Linux", "26.1-custom", True, True, False),
    ],
)
def test_logout_warning(monkeypatch, system, release, is_ssh, is_in_cluster, warns):
    monkeypatch.setattr(os, "uname", lambda: os.uname_result((system, "host", release, "", "arm64")))
    monkeypatch.setenv("SSH_CONNECTION", "192.0.2.1 50000 192.0.2.2 22" * is_ssh)
    paths, lines = find_paths(), []
    if is_in_cluster:
        write_secret(paths.secret, generate_secret())
    daemon.warn_if_logout_isolates(paths, lines.append)
    hint = "hint: exo node stop && exo node service install --system"
    assert lines[1:] == [hint, "      (before you log out)"] * warns
