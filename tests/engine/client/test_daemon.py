"""Starting a background node: an interrupt never leaves an orphan process, and a Mac warns about SSH sessions."""

import os
import signal
import sys
import time
from contextlib import suppress

import psutil
import pytest

from exo_cli.engine.client import daemon
from exo_cli.engine.system.home.cluster_files import generate_secret, write_secret
from exo_cli.engine.system.home.paths import find_paths
from tests.e2e.cluster import wait_until


@pytest.fixture
def program(tmp_path, monkeypatch):
    """Replace the node executable with a script that sleeps."""
    path = tmp_path / "sleeper"
    path.write_text("#!/bin/sh\nexec sleep 60\n")
    path.chmod(0o700)
    monkeypatch.setattr(sys, "executable", str(path))
    return path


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


def list_live_children():
    children = []
    for child in psutil.Process().children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            if child.status() != psutil.STATUS_ZOMBIE:
                children.append(child)
    return children


@pytest.mark.long
def test_interrupt_at_any_line_leaves_no_orphan(program, tmp_path):
    old_handler = signal.getsignal(signal.SIGINT)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        interrupt_at = 1
        while spawn_with_interrupt(tmp_path / "state" / "node.log", interrupt_at):
            deadline = time.monotonic() + 60
            while orphans := list_live_children():
                assert time.monotonic() < deadline, (interrupt_at, orphans)
                time.sleep(0.005)
            assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
            interrupt_at += 1
        assert interrupt_at > 20, "too few lines were interrupted"
        [process] = list_live_children()
        process.kill()
        wait_until(lambda: not psutil.Process().children(), "every child to be reaped")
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
