"""The process that speaks with the hub, for one question:

    python -m exo_cli.engine.store.hub config ORG/NAME[@REVISION]
    python -m exo_cli.engine.store.hub files ORG/NAME[@REVISION] NEED FOLDER [COPY...]
    python -m exo_cli.engine.store.hub search WORDS

The first tells what a card is made of. The second brings the files that NEED says into FOLDER; what a folder COPY has
of them is not fetched. The third tells which models there are. Prints JSON lines: `{"progress": [here, total]}` and
`{"note": ...}` as often as it likes, then `{"answer": ...}` or `{"error": ...}`. It ends when its standard input does.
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

# Somebody waits for a card and looks on: a hub that is silent is named within the minute that a command waits.
SHORT = Patience(stall_seconds=10.0, tries=3, first_wait_seconds=0.2, longest_wait_seconds=10.0)


def bring(name: str, need: Need, folder: Path, copies: list[Path]) -> dict[str, object]:
    """Bring the files of a model into a folder.

    Raises:
        ExoError: they cannot be had, or not be written.
    """
    hub = the_hub(Patience(), _note)
    try:
        with _disk_errors(name, folder):
            fetch(hub, name, folder, copies, lambda here, total: _say({"progress": [here, total]}), need)
    except NotFoundError:
        # The commit that was begun is gone: the next fetch begins with what there is then.
        (folder / MANIFEST).unlink(missing_ok=True)
        raise
    return {"folder": str(folder)}


@contextlib.contextmanager
def _disk_errors(name: str, folder: Path) -> Iterator[None]:
    """What the disk refuses, as errors of ours. A full one stays full: only people can help."""
    try:
        yield
    except OSError as error:
        if error.errno in {errno.ENOSPC, errno.EDQUOT, errno.EFBIG}:
            raise no_space(name, folder, str(error.strerror)) from error
        line = f"cannot write to {error.filename or folder}: {error.strerror}"
        raise FailedError(line, f"ls -ld {folder}", details={"permanent": True}) from error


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
    """Say the answer about `name`, or why there is none."""
    threading.Thread(target=_end_with_parent, daemon=True).start()
    try:
        _say({"answer": answer()})
    except ExoError as error:
        _say_error(error)
    except Exception as error:
        # Where, and not its words: they may hold what nobody is to see.
        at = traceback.extract_tb(error.__traceback__)[-1]
        line = f"{name}: {type(error).__name__} at {Path(at.filename).name}:{at.lineno}"
        _say_error(InternalError(line, details={"permanent": False}))
    else:
        return 0
    return 1


def _say_error(error: ExoError) -> None:
    said = {"message": error.message, "hints": error.hints, "details": error.details}
    _say({"error": {"code": error.code, "exit": int(error.exit_code), **said}})


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["config", name]:
            os._exit(main(name, lambda: config(the_hub(SHORT, _note), name)))
        case ["files", name, need, folder, *copies]:
            os._exit(main(name, lambda: bring(name, need_in(need), Path(folder), [Path(copy) for copy in copies])))
        case ["search", words]:
            os._exit(main(words, lambda: found(the_hub(SHORT, _note), words)))
        case _:
            sys.exit(__doc__)
