"""The stored results of a stage. Each is valid while the key of its part, a hash of its inputs, stays the same."""

import fcntl
import json
import random
from contextlib import contextmanager
from typing import NamedTuple

TEARDOWN = "in teardown"
"""The detail of a failure after the test itself."""


class Result(NamedTuple):
    """The outcome of a test or command. `finished` is that of a part that ran to its end without a failure."""

    name: str
    outcome: str
    key: str
    detail: str = ""
    seconds: float = 0.0
    cpu_seconds: float | None = None


class StageResults:
    """The files of one stage, given the current key of each of its parts."""

    def __init__(self, folder, stage_name, keys):
        self.keys = keys
        self.log_file = folder / f"{stage_name}.log"
        self._file = folder / f"{stage_name}.jsonl"
        self._seed_file = folder / f"{stage_name}.seed"
        self._seconds_file = folder / f"{stage_name}.seconds"
        self._lock_file = folder / f"{stage_name}.lock"

    def _read(self):
        text = self._file.read_text() if self._file.exists() else ""
        lines = text.split("\n")[:-1]  # A killed run may have left half a line at the end.
        current_keys = set(self.keys.values())
        results = [Result(**fields) for fields in map(json.loads, lines) if isinstance(fields, dict)]
        return [result for result in results if result.key in current_keys]

    def load(self):
        """Return the last valid result of each test or command."""
        return list({result.name: result for result in self._read() if result.outcome != "finished"}.values())

    def list_unfinished_parts(self):
        finished = {result.name for result in self._read() if result.outcome == "finished"}
        return [part for part in self.keys if part not in finished]

    def record(self, part, name, outcome, **fields):
        with self._file.open("a") as file:
            file.write(json.dumps(Result(name, outcome, self.keys[part], **fields)._asdict()) + "\n")

    def finish(self, parts):
        for part in parts:
            self.record(part, part, "finished")

    def prepare(self, parts):
        """Drop the results that are out of date, and all but the passes of the parts that are about to run."""
        keys = {self.keys[part] for part in parts}
        earlier = [result for result in self.load() if result.key in keys]
        passed = [result for result in earlier if result.outcome == "passed"]
        if any(result.detail == TEARDOWN for result in earlier):
            passed = []  # A shared fixture blames the last test for what any of them did.
        others = [result for result in self._read() if result.key not in keys]
        self._write(others + passed)
        if not others and not passed:
            self._seconds_file.unlink(missing_ok=True)

    def discard(self, parts):
        keys = {self.keys[part] for part in parts}
        self._write([result for result in self._read() if result.key not in keys])

    def _write(self, results):
        self._file.write_text("".join(json.dumps(result._asdict()) + "\n" for result in results))

    def load_seconds(self):
        """Return the time of all runs since the stage last started from nothing."""
        return float(self._seconds_file.read_text()) if self._seconds_file.exists() else 0.0

    def add_seconds(self, seconds):
        self._seconds_file.write_text(str(self.load_seconds() + seconds))

    def draw_seed(self):
        """Return a random seed, which stays until `forget_seed` so that a failure cannot be drawn away."""
        if not self._seed_file.exists():
            self._seed_file.write_text(str(random.randrange(10**6, 10**9)))
        return int(self._seed_file.read_text())

    def forget_seed(self):
        self._seed_file.unlink(missing_ok=True)

    @contextmanager
    def lock(self):
        """Wait until no other process is running this stage."""
        with self._lock_file.open("w") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            yield
