"""Subprocess that checks a log's invariants while its parent builds the sidecar index."""

import json
import os
import sys

from exo_cli.engine.replay import replay
from exo_cli.engine.replay.source import LogSource


def main(path: str) -> None:
    """Check a log and print its findings and notes as JSON. Exit early if the parent process dies."""
    parent_pid = os.getppid()

    def exit_if_orphaned(_lines: int, _fraction: float | None) -> None:
        if os.getppid() != parent_pid:
            sys.exit(1)

    LogSource.on_progress = exit_if_orphaned
    item = replay(path, check=True)["item"]
    json.dump({"findings": item["findings"], "notes": item["notes"]}, sys.stdout)


if __name__ == "__main__":
    main(sys.argv[1])
