"""The hub subprocess, which runs one operation:

    python -m exo_cli.engine.store.hub config ORG/NAME[@REVISION]
    python -m exo_cli.engine.store.hub files ORG/NAME[@REVISION] SELECTION DIR [COPY...]
    python -m exo_cli.engine.store.hub search QUERY

`config` returns the metadata for a model card. `files` downloads the selected files into DIR, reusing those in the
COPY directories. `search` lists models. The output is JSON lines: any number of `{"progress": [downloaded, total]}`
and `{"note": ...}`, then `{"answer": ...}` or `{"error": ...}`. The process exits when stdin closes.
"""

import contextlib
import errno
import json
import os
import sys
import threading
import traceback
from collections.abc import Callable, Iterator
from pathlib import Path

from exo_cli.engine.core.errors import ExoError, FailedError, InternalError, NotFoundError
from exo_cli.engine.core.models.weight_files import Need, need_in
from exo_cli.engine.store.files import MANIFEST
from exo_cli.engine.store.hub.download import config, fetch, found, no_space
from exo_cli.engine.store.hub.http import Patience, the_hub

# Short enough to report an unresponsive hub within the CLI's one-minute request timeout.
SHORT = Patience(stall_seconds=10.0, tries=3, first_wait_seconds=0.2, longest_wait_seconds=10.0)


def bring(name: str, need: Need, folder: Path, copies: list[Path]) -> dict[str, object]:
    """Run the `files` operation: download the selected model files into `folder`.

    Raises:
        ExoError: a file cannot be downloaded or written.
    """
    hub = the_hub(Patience(), _note)
    try:
        with _disk_errors(name, folder):
            fetch(hub, name, folder, copies, lambda downloaded, total: _say({"progress": [downloaded, total]}), need)
    except NotFoundError:
        # The pinned commit no longer exists. Unpin it so that the next download resolves the revision again.
        (folder / MANIFEST).unlink(missing_ok=True)
        raise
    return {"folder": str(folder)}


@contextlib.contextmanager
def _disk_errors(name: str, folder: Path) -> Iterator[None]:
    """Convert OSError to a permanent error, since retrying cannot fix a full or unwritable disk."""
    try:
        yield
    except OSError as error:
        if error.errno in {errno.ENOSPC, errno.EDQUOT, errno.EFBIG}:
            raise no_space(name, folder, str(error.strerror)) from error
        message = f"cannot write to {error.filename or folder}: {error.strerror}"
        raise FailedError(message, f"ls -ld {folder}", details={"permanent": True}) from error


_SAYING = threading.Lock()


def _note(line: str) -> None:
    _say({"note": line})


def _say(value: dict[str, object]) -> None:
    with _SAYING:
        sys.stdout.write(json.dumps(value) + "\n")
        sys.stdout.flush()


def _end_with_parent() -> None:
    while sys.stdin.buffer.read(1 << 10):
        pass
    os._exit(1)


def main(name: str, answer: Callable[[], dict[str, object]]) -> int:
    """Run `operation`, emit its result or error, and return the exit code."""
    threading.Thread(target=_end_with_parent, daemon=True).start()
    try:
        _say({"answer": answer()})
    except ExoError as error:
        _say_error(error)
    except Exception as error:
        # Report only the location: the message may contain the token.
        frame = traceback.extract_tb(error.__traceback__)[-1]
        message = f"{name}: {type(error).__name__} at {Path(frame.filename).name}:{frame.lineno}"
        _say_error(InternalError(message, details={"permanent": False}))
    else:
        return 0
    return 1


def _say_error(error: ExoError) -> None:
    fields = {"message": error.message, "hints": error.hints, "details": error.details}
    _say({"error": {"code": error.code, "exit": int(error.exit_code), **fields}})


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["config", name]:
            os._exit(main(name, lambda: config(the_hub(SHORT, _note), name)))
        case ["files", name, need, folder, *copies]:
            os._exit(main(name, lambda: bring(name, need_in(need), Path(folder), [Path(copy) for copy in copies])))
        case ["search", query]:
            os._exit(main(query, lambda: found(the_hub(SHORT, _note), query)))
        case _:
            sys.exit(__doc__)
