"""Closed standard streams: a command fails only if it needs the closed stream."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.cli_fixtures import PROGRAM
from tests.support.fake_rpc_server import reply_with


def run_with_closed_fds(closed: str, *argv: str) -> subprocess.CompletedProcess[str]:
    """Run the CLI with the file descriptors in `closed` (one digit each) closed."""
    line = 'exec "$0" "$@" ' + " ".join(f"{fd}>&-" for fd in closed)
    return subprocess.run(
        ["sh", "-c", line, str(PROGRAM), *argv],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
    )


@pytest.mark.long
@pytest.mark.parametrize("argv", [("runners",), ("--version",), ("chat", "--help"), ("completion", "bash")])
def test_closed_stdout_prints_error_and_hint(node, argv):
    node(runners=reply_with({"revision": 1, "items": []}))
    process = run_with_closed_fds("1", *argv)
    assert process.returncode == 1
    assert process.stderr.splitlines() == [
        "error: cannot write output: Bad file descriptor",
        f"hint: exo {' '.join(argv)} > output.txt",
    ]
    for closed in ("12", "012"):
        process = run_with_closed_fds(closed, *argv)
        assert (process.returncode, process.stdout, process.stderr) == (1, "", "")


@pytest.mark.long
@pytest.mark.skipif(not Path("/dev/full").exists(), reason="needs /dev/full")
def test_version_reports_full_disk():
    with Path("/dev/full").open("wb") as full:
        process = subprocess.run([PROGRAM, "--version"], stdout=full, stderr=subprocess.PIPE, text=True, check=False)
    assert (process.returncode, process.stderr.splitlines()[1]) == (1, "hint: df -h")


@pytest.mark.long
def test_errors_reach_stderr_when_stdout_is_closed():
    process = run_with_closed_fds("01", "runners")
    assert process.returncode == 5
    assert process.stderr.startswith("error: no node is running")


@pytest.mark.long
def test_closed_stderr_discards_diagnostics():
    process = run_with_closed_fds("2", "--version")
    assert (process.returncode, process.stderr) == (0, "")
    assert process.stdout.startswith("exo ")
    process = run_with_closed_fds("2", "runners")
    assert (process.returncode, process.stdout, process.stderr) == (5, "", "")


@pytest.mark.parametrize("closed", ["1", "12"])
def test_completion_with_closed_stdout_is_silent(closed):
    process = run_with_closed_fds(closed, "__complete", "bash", "exo ru")
    assert (process.returncode, process.stderr) == (1, "")


def test_sockets_do_not_reuse_closed_stdio_descriptors():
    code = (
        "import os, socket\nfrom exo_cli.__main__ import _open_missing_stdio\n_open_missing_stdio()\n"
        "with socket.socket() as sock: assert sock.fileno() > 2, sock\n"
        "assert all(os.get_inheritable(number) for number in (0, 1, 2))"
    )
    process = subprocess.run(
        ["sh", "-c", 'exec "$0" -c "$1" 0>&- 1>&- 2>&-', sys.executable, code],
        cwd=Path(__file__).parents[1],
        env={**os.environ, "PYTHONDONTWRITEBYTECODE": "1"},
        timeout=30,
        check=False,
    )
    assert process.returncode == 0


@pytest.mark.long
def test_unreadable_stdin_exits_12(program_path, tmp_path):
    with (tmp_path / "for-writing").open("wb") as file:
        process = subprocess.run([program_path, "chat"], stdin=file, capture_output=True, text=True, check=False)
    assert process.returncode == 12
    assert process.stderr.startswith("error: cannot read stdin")
