"""Taking over a model folder of another program: links where the disk can, else copies. The source stays as it is."""

import shlex
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from exo_cli.engine.core.errors import BadDataError, FailedError
from exo_cli.engine.core.needs import Need, is_code
from exo_cli.engine.once import made_once
from exo_cli.engine.store.files import EVERYTHING, gguf_parts, is_beside_weights, missing_files, weight_files

_PIECE_BYTES = 1 << 24


def taken_over(source: Path, target: Path, on_progress: Callable[[int, int], None], need: Need = EVERYTHING) -> None:
    """Make `target` of the files of a whole model folder that are needed: whole, or not at all.

    If `source` is a GGUF file, `target` gets all of its parts unchanged.
    `on_progress(here_bytes, total_bytes)` may raise, which ends it.

    Raises:
        BadDataError: what came is not whole: somebody changes the source.
        FailedError: the disk refuses.
    """

    def make(draft: Path) -> None:
        draft.mkdir()
        if is_gguf := source.is_file():
            files = gguf_parts(source)
        else:
            beside = (file for file in source.iterdir() if is_beside_weights(file.name) or is_code(file.name))
            files = [*weight_files(source), *(file for file in beside if need.has(file.name))]
        here, total = 0, sum(file.stat().st_size for file in files)
        for file in files:
            # What a link points to, as in the hub's cache: the link would not outlive it.
            for size in _brought(file.resolve(), draft / file.name):
                here += size
                on_progress(here, total)
        if not is_gguf and (missing := missing_files(draft)):
            raise BadDataError(
                f"{source} changed while it was copied: {missing[0]}", f"ls -l {shlex.quote(str(source))}"
            )

    try:
        made_once(target, make)
    except OSError as error:
        raise FailedError(
            f"cannot make {target}: {error.strerror}", f"df -h {shlex.quote(str(target.parent))}"
        ) from None


def _brought(source: Path, target: Path) -> Iterable[int]:
    """Link a file, or copy it; yields how many bytes more are there."""
    try:
        target.hardlink_to(source)
    except OSError:
        return _copied(source, target)
    return [source.stat().st_size]


def _copied(source: Path, target: Path) -> Iterator[int]:
    with source.open("rb") as reading, target.open("xb") as writing:
        while piece := reading.read(_PIECE_BYTES):
            writing.write(piece)
            yield len(piece)
