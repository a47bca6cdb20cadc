"""The environment variables for debugging CPU graph capture. Runners inherit them from their node."""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from exo_cli.engine.core.errors import UsageError

NO_CAPTURE_VARIABLE = "EXO_NO_GRAPH_CAPTURE"
DUMP_DIR_VARIABLE = "EXO_GRAPH_DUMP_DIR"


class GraphOptions(NamedTuple):
    """Whether forward passes are captured, and the directory that receives a listing of each program."""

    captures: bool = True
    dump_dir: Path | None = None


def read_graph_options(environ: Mapping[str, str] = os.environ) -> GraphOptions:
    """Parse the variables. Raises UsageError for an invalid value."""
    no_capture = environ.get(NO_CAPTURE_VARIABLE, "")
    dump_dir = environ.get(DUMP_DIR_VARIABLE, "")
    if no_capture not in ("", "0", "1"):
        raise UsageError(f"{NO_CAPTURE_VARIABLE}: {no_capture!a} is not 0 or 1", f"export {NO_CAPTURE_VARIABLE}=1")
    if dump_dir and not Path(dump_dir).is_absolute():  # A service or a detached node has another working directory.
        raise UsageError(
            f"{DUMP_DIR_VARIABLE}: {dump_dir!a} is not an absolute path", f'export {DUMP_DIR_VARIABLE}="$PWD/graphs"'
        )
    return GraphOptions(captures=no_capture != "1", dump_dir=Path(dump_dir) if dump_dir else None)
