"""Fixtures that run the CLI, in process or as a subprocess, and start fake nodes."""

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from exo_cli.app import main
from exo_cli.engine.system.home.paths import find_paths
from tests.support import fork_server
from tests.support.fake_rpc_server import FakeNode, Method

PROGRAM = fork_server.PROGRAM


@dataclass(frozen=True)
class CommandResult:
    """Exit code, stdout and stderr of a CLI invocation."""

    code: int
    out: str
    err: str


@pytest.fixture(autouse=True)
def default_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    """Reset the environment variables that affect terminal output."""
    for name in ("NO_COLOR", "FORCE_COLOR", "CLICOLOR_FORCE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("TERM", "xterm")


@pytest.fixture
def home(isolated_home: Path) -> Path:
    """The EXO_HOME of this test."""
    return isolated_home / "exo"


@pytest.fixture
def program_path() -> Path:
    """Path of the installed `exo` executable."""
    return PROGRAM


@pytest.fixture
def exo(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> Callable[..., CommandResult]:
    """Run the CLI in process. `stdin` is supplied as a file and defaults to /dev/null."""

    def run(*argv: str, stdin: str | bytes | None = None) -> CommandResult:
        stdin_path = Path(os.devnull)
        if stdin is not None:
            stdin_path = tmp_path / "stdin"
            stdin_path.write_bytes(stdin.encode() if isinstance(stdin, str) else stdin)
        with stdin_path.open() as file, monkeypatch.context() as patch:
            patch.setattr(sys, "stdin", file)
            code = main(list(map(str, argv)))
        captured = capsys.readouterr()
        return CommandResult(code, captured.out, captured.err)

    return run


@pytest.fixture
def program() -> Callable[..., CommandResult]:
    """Run the CLI as a subprocess. `stdin` is piped and defaults to /dev/null."""

    def run(*argv: str, stdin: str | bytes | None = None, timeout: float = 100, **environment: str) -> CommandResult:
        data = stdin.encode() if isinstance(stdin, str) else stdin
        process = fork_server.run([PROGRAM, *argv], input=data, env={**os.environ, **environment}, timeout=timeout)
        return CommandResult(process.returncode, process.stdout.decode(), process.stderr.decode())

    return run


@pytest.fixture
def start_program() -> Iterator[Callable[..., subprocess.Popen[bytes]]]:
    """Start the CLI as a background subprocess, which is killed at teardown."""
    processes: list[subprocess.Popen[bytes]] = []

    def start(*argv: str, **popen_options: Any) -> subprocess.Popen[bytes]:
        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        processes.append(fork_server.spawn([PROGRAM, *argv], **{**pipes, **popen_options}))
        return processes[-1]

    yield start
    for process in processes:
        process.kill()
        process.wait()
        for pipe in (process.stdin, process.stdout, process.stderr):
            if pipe is not None:
                with suppress(BrokenPipeError):  # The process did not read all its input.
                    pipe.close()


@pytest.fixture
def node(home: Path) -> Iterator[Callable[..., FakeNode]]:
    """Start a fake node on this test's control socket."""
    servers: list[FakeNode] = []

    def start(**methods: Method) -> FakeNode:
        servers.append(FakeNode(find_paths().control_socket, methods))
        return servers[-1]

    yield start
    for server in servers:
        server.close()
