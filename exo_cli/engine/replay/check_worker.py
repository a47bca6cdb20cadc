"""Checking beside: a process of its own that checks a log and prints what it found, while another indexes it."""

import json
import os
import sys

from exo_cli.engine.replay import replay
from exo_cli.engine.replay.source import Source


def main(path: str) -> None:
    """Print findings and notes as JSON; ends when nobody waits for them any more. Raises what `replay` raises."""
    parent = os.getppid()

    def look(_lines: int, _part: float | None) -> None:
        if os.getppid() != parent:
            sys.exit(1)

    Source.on_progress = look
    item = replay(path, check=True)["item"]
    assert isinstance(item, dict)
    json.dump({name: item[name] for name in ("findings", "notes")}, sys.stdout)


if __name__ == "__main__":
    main(sys.argv[1])
