"""The hub subprocess, which runs one operation:

    python -m exo_cli.engine.store.hub config ORG/NAME[:TAG][@REVISION]
    python -m exo_cli.engine.store.hub skeleton ORG/NAME@COMMIT DIR
    python -m exo_cli.engine.store.hub files ORG/NAME[:TAG][@REVISION] SELECTION DIR [COPY...]
    python -m exo_cli.engine.store.hub search QUERY

`config` returns the metadata for a model card. `skeleton` writes a model without its tensor data into DIR. `files`
downloads the selected files into DIR, reusing those in the COPY directories. `search` lists models.

The output is JSON lines: any number of `{"progress": [downloaded, total]}` and `{"note": ...}`, then `{"answer": ...}`
or `{"error": ...}`. The process exits when stdin closes.
"""

import errno
import json
import logging
import os
import sys
import threading
import traceback
from collections.abc import Callable
from functools import partial
from pathlib import Path

from exo_cli.engine.core.errors import PERMANENT, ExoError, FailedError, InternalError, NotFoundError
from exo_cli.engine.core.hints import quote
from exo_cli.engine.core.models.weight_files import FileSelection, parse_file_selection
from exo_cli.engine.store.hub.download import download_model, no_space_error
from exo_cli.engine.store.hub.endpoint import default_hub
from exo_cli.engine.store.hub.metadata import fetch_card_metadata, search_models
from exo_cli.engine.store.hub.retry import RetryPolicy
from exo_cli.engine.store.hub.skeleton import download_skeleton
from exo_cli.engine.store.manifest import discard_manifest

# Short enough to report an unresponsive hub within the CLI's one-minute request timeout.
INTERACTIVE_RETRY_POLICY = RetryPolicy(
    stall_seconds=10.0, max_attempts=3, initial_backoff_seconds=0.2, max_retry_after_seconds=10.0
)


def handle_files(name: str, selection: FileSelection, folder: Path, copies: list[Path]) -> dict[str, object]:
    """Download the selected model files into `folder`. Raises ExoError if one cannot be downloaded or written."""
    hub = default_hub(RetryPolicy(), _emit_log)
    try:
        download_model(hub, name, folder, copies, lambda *counts: _emit({"progress": counts}), selection)
    except NotFoundError:
        # The pinned commit no longer exists. Unpin it so that the next download resolves the revision again.
        discard_manifest(folder)
        raise
    except OSError as error:  # Retrying cannot fix a full or unwritable disk.
        if error.errno in {errno.ENOSPC, errno.EDQUOT, errno.EFBIG}:
            raise no_space_error(name, folder, str(error.strerror)) from error
        message = f"cannot write to {error.filename or folder}: {error.strerror}"
        raise FailedError(message, f"ls -ld {quote(folder)}", details=PERMANENT) from error
    return {"folder": str(folder)}


_STDOUT_LOCK = threading.Lock()


def _emit_log(message: str) -> None:
    _emit({"note": message})


class _NoteHandler(logging.Handler):
    """Passes log messages to the parent, which discards this process's stderr."""

    def emit(self, record: logging.LogRecord) -> None:
        _emit_log(record.getMessage())


def _emit(value: dict[str, object]) -> None:
    with _STDOUT_LOCK:
        sys.stdout.write(json.dumps(value) + "\n")
        sys.stdout.flush()


def _exit_with_parent() -> None:
    while sys.stdin.buffer.read(1 << 10):
        pass
    os._exit(1)


def main(name: str, operation: Callable[[], dict[str, object]]) -> int:
    """Run `operation`, emit its result or error, and return the exit code."""
    threading.Thread(target=_exit_with_parent, daemon=True).start()
    logging.getLogger("exo_cli").addHandler(_NoteHandler())
    try:
        _emit({"answer": operation()})
    except ExoError as error:
        _emit_error(error)
    except Exception as error:
        # Report only the location: the message may contain the token.
        frame = traceback.extract_tb(error.__traceback__)[-1]
        message = f"{name}: {type(error).__name__} at {Path(frame.filename).name}:{frame.lineno}"
        _emit_error(InternalError(message, details={"permanent": False}))
    else:
        return 0
    return 1


def _emit_error(error: ExoError) -> None:
    fields = {"message": error.message, "hints": error.hints, "details": error.details}
    _emit({"error": {"code": error.code, "exit": int(error.exit_code), **fields}})


if __name__ == "__main__":
    interactive_hub = partial(default_hub, INTERACTIVE_RETRY_POLICY, _emit_log)
    match sys.argv[1:]:
        case ["config", name]:
            code = main(name, lambda: fetch_card_metadata(interactive_hub(), name))
        case ["files", name, selection, folder, *copies]:
            code = main(
                name, lambda: handle_files(name, parse_file_selection(selection), Path(folder), [*map(Path, copies)])
            )
        case ["skeleton", name, folder]:
            code = main(name, lambda: download_skeleton(interactive_hub(), name, Path(folder)))
        case ["search", query]:
            code = main(query, lambda: search_models(interactive_hub(), query))
        case _:
            sys.exit(__doc__)
    os._exit(code)
