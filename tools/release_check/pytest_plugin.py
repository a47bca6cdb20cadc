"""A pytest plugin that runs only some modules of a stage, skips their passed tests and records the other outcomes."""

import os
import pickle
from collections import Counter
from pathlib import Path

import pytest

from tools.release_check.results import TEARDOWN

_MAX_MESSAGE_CHARS = 300


def measure_cpu_seconds():
    """Return the CPU time of this process and its finished children. Forks of the fork server are not children."""
    times = os.times()
    return times.user + times.system + times.children_user + times.children_system


class ResumePlugin:
    """Selects the tests of `parts` that have not passed, and records their outcomes and times."""

    def __init__(self, config, results, parts):
        self._config, self._results, self._parts = config, results, parts
        self._passed = {result.name for result in results.load() if result.outcome == "passed"}
        self._awaiting_teardown = set()
        self._seconds, self._cpu_seconds = Counter(), Counter()
        self._cpu_seconds_at_last_report = 0.0

    def pytest_ignore_collect(self, collection_path):
        module = os.path.relpath(collection_path, self._config.rootpath)
        return True if module in self._results.keys and module not in self._parts else None

    def pytest_collection_modifyitems(self, config, items):
        if any(item.get_closest_marker("ordered") and item.nodeid not in self._passed for item in items):
            return
        config.hook.pytest_deselected(items=[item for item in items if item.nodeid in self._passed])
        items[:] = [item for item in items if item.nodeid not in self._passed]

    def pytest_collection_finish(self):
        self._cpu_seconds_at_last_report = measure_cpu_seconds()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self):
        report = yield
        cpu_seconds = measure_cpu_seconds()
        report.cpu_seconds = cpu_seconds - self._cpu_seconds_at_last_report
        self._cpu_seconds_at_last_report = cpu_seconds
        return report

    def pytest_exception_interact(self, call):
        """Stop after Ctrl-C even if a test's cleanup, whose processes got the signal too, raised another error."""
        error = call.excinfo.value
        while error := error.__context__:
            if isinstance(error, KeyboardInterrupt):
                raise KeyboardInterrupt

    def pytest_collectreport(self, report):
        if not report.passed:
            self._record(report)

    def pytest_runtest_logreport(self, report):
        self._seconds[report.nodeid] += report.duration
        self._cpu_seconds[report.nodeid] += getattr(report, "cpu_seconds", 0.0)  # A crashed worker reports none.
        if not report.passed:
            self._record(report)
        elif report.when == "call":
            self._awaiting_teardown.add(report.nodeid)
        elif report.when == "teardown" and report.nodeid in self._awaiting_teardown:
            self._record(report)

    def _record(self, report):
        if hasattr(self._config, "workerinput"):  # xdist's controller receives the same report.
            return
        reason = ""
        if hasattr(report, "wasxfail"):
            reason = f"expected failure: {report.wasxfail}"
        elif report.skipped:
            reason = report.longrepr[2].removeprefix("Skipped: ")
        elif report.failed and report.when == "teardown":
            reason = TEARDOWN
        elif crash := getattr(report.longrepr, "reprcrash", None):  # The traceback appears only when the stage ends.
            message = crash.message.partition("\n")[0][:_MAX_MESSAGE_CHARS]
            reason = f"{Path(crash.path).name}:{crash.lineno}: {message}"
        test_id = report.nodeid
        module = test_id.partition("::")[0]
        self._results.record(
            module if module in self._parts else self._parts[0],
            test_id,
            report.outcome,
            detail=reason,
            seconds=round(self._seconds[test_id], 3),
            cpu_seconds=round(self._cpu_seconds[test_id], 3),
        )


def pytest_addoption(parser):
    parser.addoption("--stage-file", type=Path, help="a stage's results and the parts to run, pickled")


def pytest_configure(config):
    results, parts = pickle.loads(config.getoption("stage_file").read_bytes())
    config.pluginmanager.register(ResumePlugin(config, results, parts))
