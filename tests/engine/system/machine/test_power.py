"""Idle sleep prevention, with a script in place of caffeinate."""

import os

import psutil
import pytest

from exo_cli.engine.system.machine import power


def test_caffeinate_runs_for_the_duration_of_the_block(tmp_path, monkeypatch):
    program, pipe = tmp_path / "caffeinate", tmp_path / "pipe"
    program.write_text(f'#!/bin/sh\necho "$$ $*" > "{pipe}"\nexec sleep 60\n')
    program.chmod(0o755)
    os.mkfifo(pipe)
    monkeypatch.setattr(power, "CAFFEINATE", str(program))
    with power.prevent_idle_sleep("darwin"):
        pid, *argv = pipe.read_text().split()
        assert psutil.pid_exists(int(pid))
    assert argv == ["-i", "-w", str(os.getpid())]
    assert not psutil.pid_exists(int(pid))


@pytest.mark.parametrize(
    ("platform", "allow_sleep", "warns"), [("darwin", "", True), ("darwin", "1", False), ("linux", "", False)]
)
def test_missing_caffeinate_warns_only_where_it_is_needed(tmp_path, monkeypatch, caplog, platform, allow_sleep, warns):
    monkeypatch.setattr(power, "CAFFEINATE", str(tmp_path / "missing"))
    monkeypatch.setenv(power.ALLOW_SLEEP_ENV, allow_sleep)
    with power.prevent_idle_sleep(platform):
        assert ("cannot prevent idle sleep" in caplog.text) == warns
