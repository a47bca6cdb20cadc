"""Commands report an unusable EXO_HOME with a one-line error and a hint."""

from pathlib import Path

import pytest

ALL_COMMANDS = [
    "runners",
    "chat hi",
    "place m",
    "delete i-1",
    "node start",
    "node start --detach",
    "node list",
    "node stop",
    "node logs",
    "plugin list",
]
WRITING_COMMANDS = ["chat hi", "node start", "node start --detach"]


def assert_one_line_error(result, code, message):
    error, *hints = result.err.removeprefix("no node is running: starting one for this chat\n").splitlines()
    assert (result.code, result.out) == (code, "")
    assert error.startswith("error: ")
    assert message in error
    assert hints
    assert all(hint.startswith("hint: ") for hint in hints)


@pytest.mark.parametrize("line", ALL_COMMANDS)
def test_home_that_is_a_file_exits_2(exo, monkeypatch, tmp_path, line):
    (tmp_path / "file").write_text("")
    monkeypatch.setenv("EXO_HOME", str(tmp_path / "file"))
    assert_one_line_error(exo(*line.split()), 2, "EXO_HOME is not a directory")


@pytest.mark.parametrize("line", WRITING_COMMANDS)
def test_home_under_a_file_exits_2(exo, monkeypatch, tmp_path, line):
    (tmp_path / "file").write_text("")
    monkeypatch.setenv("EXO_HOME", str(tmp_path / "file" / "home"))
    assert_one_line_error(exo(*line.split()), 2, "Not a directory")


@pytest.mark.skipif(not Path("/proc/self").exists(), reason="requires /proc")
@pytest.mark.parametrize("line", WRITING_COMMANDS)
def test_uncreatable_home_exits_4(exo, monkeypatch, line):
    monkeypatch.setenv("EXO_HOME", "/proc/x")
    assert_one_line_error(exo(*line.split()), 4, "/proc/x")


def test_directory_at_node_log_path_is_reported(exo, home):
    (home / "state" / "node.log").mkdir(parents=True)
    assert_one_line_error(exo("node", "logs"), 2, "cannot read")
    assert_one_line_error(exo("node", "start", "--detach"), 2, "cannot write")
