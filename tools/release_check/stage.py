"""The two kinds of stage, and how each runs."""

import os
import pickle
import re
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass, field
from enum import Enum
from pathlib import Path

import pytest


class Load(Enum):
    """How much of the machine a stage takes."""

    WAITING = "mostly waits"
    ONE_CORE = "one core"
    TWO_CORES = "two cores"
    ALONE = "alone"


def run_command(command, environment):
    """Return the exit code. After Ctrl-C, which the child receives too, wait until it has stopped its nodes."""
    # As in CI, a missing program fails its tests. Only a stage selects the code path.
    inherited = {name: value for name, value in os.environ.items() if name != "EXO_EMULATE_GPU"}
    process = subprocess.Popen(command, env=inherited | {"EXO_TEST_NEED_ALL": "1"} | environment)
    try:
        return process.wait()
    except KeyboardInterrupt:
        process.wait()
        raise


@dataclass(frozen=True, kw_only=True)
class Stage:
    """The unit of scheduling. A stage without a `level` runs only by name."""

    level: str | None = "gate"
    areas: frozenset[str] = frozenset()
    load: Load = Load.ONE_CORE
    minutes: float = 1
    """The usual wall time without neighbors on its cores, which orders the stages."""
    memory_gb: int = 2
    needs: tuple[str, ...] = ()
    """The prerequisites to install."""
    after: tuple[str, ...] = ()
    """The stages, of an earlier level, whose output it reads."""


@dataclass(frozen=True)
class PytestStage(Stage):
    """One pytest run, which resumes test by test. Its parts are the test modules."""

    paths: tuple[str, ...]
    options: tuple[str, ...] = ()
    ignore: tuple[str, ...] = ()
    environment: dict[str, str] = field(default_factory=dict)

    def describe(self):
        return [self.options, self.environment]

    def list_parts(self, files):
        """Return the test code that each part starts from."""
        folders = tuple(f"{path}/" for path in self.paths)
        ignored = tuple(f"{path}/" for path in self.ignore)
        modules = [file for file in files if file.startswith(folders) and re.search(r"/test_[^/]*\.py$", file)]
        modules += [path for path in self.paths if path in files]
        return {module: {module} for module in modules if not f"{module}/".startswith(ignored)}

    def run(self, results, parts, environment):
        # pytest collects a file that it is given, whatever a plugin ignores.
        paths = [path for path in self.paths if path in parts or path not in results.keys]
        with tempfile.TemporaryDirectory() as folder:
            (stage_file := Path(folder, "stage")).write_bytes(pickle.dumps((results, parts)))
            command = [sys.executable, "-m", "pytest", "-q", "--tb=short", "--rootdir=.", *self.options]
            command += ["-p", "tools.release_check.pytest_plugin", f"--stage-file={stage_file}"]
            command += [*(f"--ignore={path}" for path in self.ignore), *paths]
            code = run_command(command, self.environment | environment)
        outcomes = {result.outcome for result in results.load()}
        if code == pytest.ExitCode.TESTS_FAILED and "failed" in outcomes:
            return  # No module counts as finished: after a worker's crash, xdist drops the queued tests.
        is_whole_stage = set(results.list_unfinished_parts()) <= set(parts)
        if code not in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED):
            results.record(parts[0], "pytest", "failed", detail=f"stopped with exit code {code}")
        elif is_whole_stage and "passed" not in outcomes:
            results.record(parts[0], "pytest", "failed", detail="no test ran")
        else:
            results.finish(parts)


@dataclass(frozen=True)
class CommandStage(Stage):
    """Command lines, each of which is a part that passes or fails as a whole. `{seed}` stands for a new random seed."""

    commands: tuple[str, ...]
    sources: tuple[str, ...] = ()
    """The path prefixes of the test code that the commands start from."""

    def describe(self):
        return []

    def list_parts(self, files):
        roots = {file for file in files if file.startswith(self.sources) and file.endswith(".py")}
        return dict.fromkeys(self.commands, roots)

    def run(self, results, parts, environment):
        for part in parts:
            command = part.format(seed=results.draw_seed()) if "{seed}" in part else part
            print(command, flush=True)
            program, *arguments = command.split()
            started_at = time.monotonic()
            code = run_command([sys.executable if program == "python" else program, *arguments], environment)
            seconds = round(time.monotonic() - started_at, 3)
            results.record(part, command, "passed" if code == 0 else "failed", seconds=seconds)
            if code == 0:
                results.finish([part])
        if not results.list_unfinished_parts():
            results.forget_seed()
