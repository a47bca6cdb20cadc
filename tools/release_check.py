"""Run every test that CI samples or skips, resuming the last run: `python -m tools.release_check [STAGE...]`.

Each stage appends its results to build/release-check/STAGE.jsonl, and a later run repeats only what has not passed.
This module is also the pytest plugin that does so for single tests.
"""

import argparse
import ast
import hashlib
import json
import os
import random
import shutil
import subprocess
import sys
import tempfile
import time
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from tools import prerequisites

PROGRESS_DIR = Path("build/release-check")
SUITES_DIR = Path(__file__).parents[1] / "tests" / "accept"


class Progress:
    """The results of one stage, by test ID or command."""

    def __init__(self, file):
        self.file = file
        self._seconds_file = file.with_suffix(".seconds")

    def load(self):
        """Return the last `(outcome, detail)` of each name."""
        text = self.file.read_text() if self.file.exists() else ""
        lines = text.split("\n")[:-1]  # A killed run may have left half a line at the end.
        return {name: (outcome, detail) for name, outcome, detail in map(json.loads, lines)}

    def load_passed(self):
        return {name for name, (outcome, _) in self.load().items() if outcome == "passed"}

    def record(self, name, outcome, detail=""):
        with self.file.open("a") as file:
            file.write(json.dumps([name, outcome, detail]) + "\n")

    def keep_only_passed(self):
        self.file.write_text("".join(json.dumps([name, "passed", ""]) + "\n" for name in sorted(self.load_passed())))

    def load_seconds(self):
        """Return the time of all runs of the stage."""
        return float(self._seconds_file.read_text()) if self._seconds_file.exists() else 0.0

    def add_seconds(self, seconds):
        self._seconds_file.write_text(str(self.load_seconds() + seconds))

    def draw_seed(self):
        """Return a random seed, which stays the same on resuming so that a failure cannot be drawn away."""
        file = self.file.with_suffix(".seed")
        if not file.exists():
            file.write_text(str(random.randrange(10**6, 10**9)))
        return int(file.read_text())


class ResumePlugin:
    """Deselects the tests that have passed, and records the outcomes of the others."""

    def __init__(self, progress, is_xdist_worker):
        self._progress = progress
        self._is_xdist_worker = is_xdist_worker
        self._awaiting_teardown = set()

    def pytest_collection_modifyitems(self, config, items):
        passed = self._progress.load_passed()
        if any(item.get_closest_marker("ordered") and item.nodeid not in passed for item in items):
            return
        config.hook.pytest_deselected(items=[item for item in items if item.nodeid in passed])
        items[:] = [item for item in items if item.nodeid not in passed]

    def pytest_collectreport(self, report):
        if not report.passed:
            self._record(report)

    def pytest_runtest_logreport(self, report):
        if not report.passed:
            self._record(report)
        elif report.when == "call":
            self._awaiting_teardown.add(report.nodeid)
        elif report.when == "teardown" and report.nodeid in self._awaiting_teardown:
            self._record(report)

    def _record(self, report):
        if self._is_xdist_worker:  # The controller receives the same report.
            return
        reason = ""
        if hasattr(report, "wasxfail"):
            reason = f"expected failure: {report.wasxfail}"
        elif report.skipped:
            reason = report.longrepr[2].removeprefix("Skipped: ")
        self._progress.record(report.nodeid, report.outcome, reason)


def pytest_addoption(parser):
    parser.addoption("--progress-file", type=Path, help="record outcomes here, and deselect the tests that passed")


def pytest_configure(config):
    progress = Progress(config.getoption("progress_file"))
    config.pluginmanager.register(ResumePlugin(progress, hasattr(config, "workerinput")))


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


@dataclass(frozen=True)
class PytestStage:
    """One pytest run, which resumes test by test."""

    arguments: list[str]
    environment: dict[str, str] = field(default_factory=dict)
    needs: tuple[str, ...] = ()

    def run(self, progress):
        environment = dict(self.environment)
        for name in self.needs:
            try:
                environment |= prerequisites.install(name)
            except prerequisites.UnavailableError as error:
                progress.record(name, "unavailable", str(error))
                return
        plugin = ["-p", "tools.release_check", f"--progress-file={progress.file.absolute()}"]
        code = run_command([sys.executable, "-m", "pytest", "-q", "--tb=short", *plugin, *self.arguments], environment)
        outcomes = {outcome for outcome, _ in progress.load().values()}
        if code not in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED):
            if code != pytest.ExitCode.TESTS_FAILED or "failed" not in outcomes:
                progress.record("pytest", "failed", f"stopped with exit code {code}")
        elif "passed" not in outcomes:
            progress.record("pytest", "failed", "no test ran")


@dataclass(frozen=True)
class CommandStage:
    """Command lines, each of which passes or fails as a whole."""

    commands: list[str]

    def run(self, progress):
        passed = progress.load_passed()
        for command in self.commands:
            if command not in passed:
                print(command, flush=True)
                program, *arguments = command.split()
                code = run_command([sys.executable if program == "python" else program, *arguments], {})
                progress.record(command, "passed" if code == 0 else "failed")


@dataclass(frozen=True)
class SimulatorStage:
    """A simulator's command, run on consecutive seeds from a new random one."""

    command: str
    n_seeds: int
    batch_size: int

    def run(self, progress):
        seed = progress.draw_seed()
        print(f"seeds {seed} to {seed + self.n_seeds - 1}", flush=True)
        batches = range(seed, seed + self.n_seeds, self.batch_size)
        CommandStage([f"{self.command} --first {first} --seeds {self.batch_size}" for first in batches]).run(progress)


def discover_suites(folder):
    """Return a stage for each module in the folder, with the prerequisites that its `NEEDS` lists."""
    stages = {}
    for file in sorted(folder.glob("*.py")):
        if file.name == "conftest.py":
            continue
        needs = ()
        for statement in ast.parse(file.read_text()).body:
            if isinstance(statement, ast.Assign) and ast.unparse(statement.targets[0]) == "NEEDS":
                needs = ast.literal_eval(statement.value)
        stages[file.stem] = PytestStage(["--timeout", "7200", str(file)], needs=needs)
    return stages


XDIST = ["--max-worker-restart", "0", "--dist", "loadfile", "--no-loadscope-reorder"]
MLX_TESTS = "tests/engine/inference/mlx"
# Without the CPU kernels, the real test model takes longer to start than its tests allow.
EMULATED_LONG_TESTS = "long and not model and not system and not accept"
MODEL_CACHE = os.environ.get("MODEL_CACHE", "build/test-models")
RPC_TESTS = "tests/engine/inference/llamacpp/test_rpc.py"
BENCHMARKS = ("chat", "cli", "cluster", "inference", "placement", "replay", "serve", "store")
STAGES = {
    "sim": SimulatorStage("python -m tests.sim", n_seeds=200, batch_size=200),
    "search": CommandStage(["python -m tests.sim.search"]),
    "diagnosis": SimulatorStage("python -m tests.sim.diagnosis", n_seeds=550, batch_size=550),
    "gpu-path": PytestStage(
        [*XDIST, "-n", "3", "-m", "not system and not long and not accept"], {"EXO_EMULATE_GPU": "1"}
    ),
    "gpu-path-long": PytestStage(
        [*XDIST, "-n", "2", "-m", EMULATED_LONG_TESTS, "--ignore", f"{MLX_TESTS}/cpu", MLX_TESTS],
        {"EXO_EMULATE_GPU": "1"},
    ),
    "sweeps": PytestStage([*XDIST, "-n", "2", "-m", "accept", "--ignore", RPC_TESTS]),
    "rpc-sweeps": PytestStage([RPC_TESTS], needs=("llama-rpc",)),
    "soak": CommandStage(["python -m tests.soak --minutes 10"]),
    "models": PytestStage(["tests/models", f"--model-cache={MODEL_CACHE}"]),
    "bench": CommandStage([f"python -m bench {name}" for name in BENCHMARKS]),
    **discover_suites(SUITES_DIR),
    "arm": CommandStage([f"make test-arm CPUS={cpu}" for cpu in ("dotprod", "i8mm")]),  # That suite needs qemu.
}


def hash_source_tree():
    """Hash the names and current contents of the files that git tracks. A commit alone changes nothing."""
    names = subprocess.run(["git", "ls-files", "-z"], stdout=subprocess.PIPE, text=True, check=True).stdout
    digest = hashlib.sha256()
    for name in names.split("\0"):
        if Path(name).is_file():
            digest.update(os.fsencode(name) + b"\0" + hashlib.sha256(Path(name).read_bytes()).digest())
    return digest.hexdigest()


def prepare_progress_dir(tree_hash, keep):
    """Discard the progress of another source tree unless `keep` is set, and return whether such progress is left."""
    hash_file = PROGRESS_DIR / "tree-hash"
    if hash_file.exists() and (keep or hash_file.read_text() == tree_hash):
        print(f"resuming from {PROGRESS_DIR}; delete it to start over")
        is_mixed = hash_file.read_text() != tree_hash
        if is_mixed:
            hash_file.write_text("several")
        return is_mixed
    if PROGRESS_DIR.exists():
        print("tracked files have changed since the last run: starting over")
        shutil.rmtree(PROGRESS_DIR)
    PROGRESS_DIR.mkdir(parents=True)
    hash_file.write_text(tree_hash)
    return False


def run_stages(stages, folder, tree_hash=None):
    """Run the stages in order, even after a failure, and return the names of those that ran to their end.

    Given a `tree_hash`, stop when the source tree changes.
    """
    finished = []
    for name, stage in stages.items():
        print(f"== {name}", flush=True)
        progress, started_at = Progress(folder / f"{name}.jsonl"), time.monotonic()
        progress.keep_only_passed()
        try:
            stage.run(progress)
            finished.append(name)
        except KeyboardInterrupt:
            print("\ninterrupted")
        progress.add_seconds(time.monotonic() - started_at)
        if tree_hash and hash_source_tree() != tree_hash:
            print(f"tracked files changed during {name}: discarding its results")
            progress.file.unlink()
            return [other for other in finished if other != name]
        if name not in finished:
            break
    return finished


def print_summary(stages, folder, finished):
    """Count each stage's results and list what did not pass. Return whether all stages ran without a failure."""
    print("== summary")
    is_success, total_seconds = True, 0.0
    for stage in stages:
        progress = Progress(folder / f"{stage}.jsonl")
        results, seconds = progress.load(), progress.load_seconds()
        counts = Counter(outcome for outcome, _ in results.values())
        totals = ", ".join(f"{counts[outcome]} {outcome}" for outcome in ("passed", "failed", "skipped"))
        if counts["unavailable"]:
            totals += ", COULD NOT RUN"
        elif stage not in finished:
            totals += ", NOT FINISHED"
        print(f"{seconds:6.0f} s  {stage}: {totals}")
        for name, (outcome, detail) in sorted(results.items()):
            if outcome != "passed":
                print(f"  {outcome.upper()} {name}: {detail}" if detail else f"  {outcome.upper()} {name}")
        if counts["failed"] or counts["unavailable"] or stage not in finished:
            is_success = False
        total_seconds += seconds
    print(f"total: {total_seconds / 60:.0f} minutes")
    return is_success


def main(argv, stages=STAGES):
    parser = argparse.ArgumentParser(prog="python -m tools.release_check")
    parser.add_argument("names", nargs="*", metavar="STAGE", help="a stage to run (default: all)")
    parser.add_argument("--keep", action="store_true", help="keep what has passed, although the source has changed")
    parser.add_argument("--once", metavar="STAGE", help="run one whole stage, without reading or saving progress")
    args = parser.parse_args(argv)
    names = args.names if args.once is None else [args.once]
    if unknown := [name for name in names if name not in stages]:
        print(f"error: unknown stage {unknown[0]!r}; the stages are: {' '.join(stages)}", file=sys.stderr)
        return 2
    selected = {name: stages[name] for name in names or stages}
    if args.once:
        with tempfile.TemporaryDirectory() as folder:
            finished = run_stages(selected, Path(folder))
            return 0 if print_summary(selected, Path(folder), finished) else 1
    tree_hash = hash_source_tree()
    is_mixed = prepare_progress_dir(tree_hash, args.keep)
    finished = run_stages(selected, PROGRESS_DIR, None if args.keep else tree_hash)
    is_success = print_summary(selected, PROGRESS_DIR, finished)
    if is_mixed or (args.keep and hash_source_tree() != tree_hash):
        print("some results are from before the source changed")
    if others := [name for name in stages if name not in selected]:
        print(f"not selected: {' '.join(others)}")
    print("release check passed" if is_success else "release check failed; run it again with KEEP=1 to continue")
    return 0 if is_success else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
