"""Subprocess that checks a log's invariants while its parent builds the sidecar index."""

import json
import os
import sys

from exo_cli.engine.replay import replay
from exo_cli.engine.replay.source import Source


def main(path: str) -> None:
    """Check a log and print its findings and notes as JSON. Exit early if the parent process dies."""
    parent_pid = os.getppid()

    def look(_lines: int, _part: float | None) -> None:
        if os.getppid() != parent_pid:
            sys.exit(1)

    Source.on_progress = look
    item = replay(path, check=True)["item"]
    assert isinstance(item, dict)
    json.dump({name: item[name] for name in ("findings", "notes")}, sys.stdout)


if __name__ == "__main__":
    main(sys.argv[1])
