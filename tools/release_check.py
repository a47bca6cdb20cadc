"""Run the sweeps that CI samples or skips, resuming the last run: `python -m tools.release_check [STAGE...]`.

Each stage appends its results to build/release-check/STAGE.jsonl, and a later run repeats only what has not passed.
This module is also the pytest plugin that does so for single tests.
"""

import hashlib
import json
import os
import shutil
import subprocess
import sys
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

import pytest

PROGRESS_DIR = Path("build/release-check")


class Progress:
    """The results of one stage, by test ID or command."""

    def __init__(self, file):
        self.file = file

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


class ResumePlugin:
    """Deselects the tests that have passed, and records the outcomes of the others."""

    def __init__(self, progress, is_xdist_worker):
        self._progress = progress
        self._is_xdist_worker = is_xdist_worker
        self._awaiting_teardown = set()

    def pytest_collection_modifyitems(self, config, items):
        passed = self._progress.load_passed()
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


def run_python(arguments, environment):
    """Return the exit code. After Ctrl-C, which the child receives too, wait until it has stopped its nodes."""
    # As in CI, a missing program fails its tests. Only a stage selects the code path.
    inherited = {name: value for name, value in os.environ.items() if name != "EXO_EMULATE_GPU"}
    process = subprocess.Popen([sys.executable, *arguments], env=inherited | {"EXO_TEST_NEED_ALL": "1"} | environment)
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

    def run(self, progress):
        plugin = ["-p", "tools.release_check", f"--progress-file={progress.file.absolute()}"]
        code = run_python(["-m", "pytest", "-q", "--tb=short", *plugin, *self.arguments], self.environment)
        outcomes = {outcome for outcome, _ in progress.load().values()}
        if code not in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED):
            if code != pytest.ExitCode.TESTS_FAILED or "failed" not in outcomes:
                progress.record("pytest", "failed", f"stopped with exit code {code}")
        elif "passed" not in outcomes:
            progress.record("pytest", "failed", "no test ran")


@dataclass(frozen=True)
class CommandStage:
    """Python command lines, each of which passes or fails as a whole."""

    commands: list[str]

    def run(self, progress):
        passed = progress.load_passed()
        for command in self.commands:
            name = f"python {command}"
            if name not in passed:
                print(name, flush=True)
                code = run_python(command.split(), {})
                progress.record(name, "passed" if code == 0 else "failed")


def accept_stage(*targets):
    """Return a stage for files or tests in tests/accept/, without the benchmarks that are among them."""
    paths = [f"tests/accept/{target}" for target in targets]
    return PytestStage(["--timeout", "7200", "-k", "not is_no_slower", *paths])


XDIST = ["--max-worker-restart", "0", "--dist", "loadfile", "--no-loadscope-reorder"]
MLX_TESTS = "tests/engine/inference/mlx"
# Without the CPU kernels, the real test model takes longer to start than its tests allow.
EMULATED_LONG_TESTS = "long and not model and not system and not accept"
MODEL_CACHE = os.environ.get("MODEL_CACHE", "build/test-models")
STAGES = {
    "sim": CommandStage([f"-m tests.sim --first {first} --seeds 10" for first in range(0, 200, 10)]),
    "diagnosis": CommandStage(["-m tests.sim.diagnosis"]),
    "gpu-path": PytestStage(
        [*XDIST, "-n", "3", "-m", "not system and not long and not accept"], {"EXO_EMULATE_GPU": "1"}
    ),
    "gpu-path-long": PytestStage(
        [*XDIST, "-n", "2", "-m", EMULATED_LONG_TESTS, "--ignore", f"{MLX_TESTS}/cpu", MLX_TESTS],
        {"EXO_EMULATE_GPU": "1"},
    ),
    "sweeps": PytestStage([*XDIST, "-n", "2", "-m", "accept", "--ignore", "tests/accept"]),
    "architectures": accept_stage(
        "architectures.py", "pipelines.py", "tensor.py", "memory.py", "vision.py", "gguf_families.py"
    ),
    "precision": accept_stage("cpu_precision.py", "invariance.py", "kv_quantization.py"),
    "faults": accept_stage(
        "self_test.py",
        "gpu_offload.py",
        "inference.py::test_queued_chat_survives_runner_startup_fault",
        "inference.py::test_generation_fault_fails_chat_only_if_the_runner_survives",
        "crash_recovery.py::test_log_truncation_and_corruption_are_detected_at_every_offset",
        "replay.py::test_replay_rejects_fuzzed_logs_without_crashing",
        "replay.py::test_simulator_recordings_rerun_identically",
    ),
    "soak": CommandStage(["-m tests.soak --minutes 10"]),
    "models": PytestStage(["tests/models", f"--model-cache={MODEL_CACHE}"]),
}


def hash_source_tree():
    """Hash the names and current contents of the files that git tracks. A commit alone changes nothing."""
    names = subprocess.run(["git", "ls-files", "-z"], stdout=subprocess.PIPE, text=True, check=True).stdout
    digest = hashlib.sha256()
    for name in names.split("\0"):
        if Path(name).is_file():
            digest.update(os.fsencode(name) + b"\0" + hashlib.sha256(Path(name).read_bytes()).digest())
    return digest.hexdigest()


def prepare_progress_dir(tree_hash):
    """Discard progress that belongs to another source tree."""
    hash_file = PROGRESS_DIR / "tree-hash"
    if hash_file.exists() and hash_file.read_text() == tree_hash:
        print(f"resuming from {PROGRESS_DIR}; delete it to start over")
        return
    if PROGRESS_DIR.exists():
        print("tracked files have changed since the last run: starting over")
        shutil.rmtree(PROGRESS_DIR)
    PROGRESS_DIR.mkdir(parents=True)
    hash_file.write_text(tree_hash)


def run_stages(stages, progress, tree_hash):
    """Run the stages in order, even after a failure, and return the names of those that ran to their end."""
    finished = []
    for name, stage in stages.items():
        print(f"== {name}", flush=True)
        progress[name].keep_only_passed()
        try:
            stage.run(progress[name])
            finished.append(name)
        except KeyboardInterrupt:
            print("\ninterrupted")
        if hash_source_tree() != tree_hash:
            print(f"tracked files changed during {name}: discarding its results")
            progress[name].file.unlink()
            return [other for other in finished if other != name]
        if name not in finished:
            break
    return finished


def print_summary(progress, finished):
    """Count each stage's results and list what did not pass. Return whether all stages finished without a failure."""
    print("== summary")
    is_success = True
    for stage in progress:
        results = progress[stage].load()
        counts = Counter(outcome for outcome, _ in results.values())
        totals = ", ".join(f"{counts[outcome]} {outcome}" for outcome in ("passed", "failed", "skipped"))
        print(f"{stage}: {totals}" if stage in finished else f"{stage}: {totals}, NOT FINISHED")
        for name, (outcome, detail) in sorted(results.items()):
            if outcome != "passed":
                print(f"  {outcome.upper()} {name}: {detail}" if detail else f"  {outcome.upper()} {name}")
        if counts["failed"] or stage not in finished:
            is_success = False
    return is_success


def main(names, stages=STAGES):
    if unknown := [name for name in names if name not in stages]:
        print(f"error: unknown stage {unknown[0]}; the stages are: {' '.join(stages)}", file=sys.stderr)
        return 2
    selected = {name: stages[name] for name in names or stages}
    progress = {name: Progress(PROGRESS_DIR / f"{name}.jsonl") for name in selected}
    tree_hash = hash_source_tree()
    prepare_progress_dir(tree_hash)
    finished = run_stages(selected, progress, tree_hash)
    is_success = print_summary(progress, finished)
    if others := [name for name in stages if name not in selected]:
        print(f"not selected: {' '.join(others)}")
    print("release check passed" if is_success else "release check failed; run it again to continue")
    return 0 if is_success else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
