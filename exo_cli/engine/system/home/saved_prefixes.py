"""Keep the saved prefixes of `exo chat` from outlasting its history.

A chat's requests carry a *history tag*: a random number, which is stored beside this machine's saved prefixes. A runner
saves a tagged prefix only while that file holds its tag. So no other machine saves it, and once the file is deleted,
no runner saves what it still has in memory.
"""

import os
from contextlib import suppress
from pathlib import Path

from exo_cli.engine.system.filesystem.files import remove_files
from exo_cli.engine.system.home.paths import PREFIX_FILE_NAME

UNSAVED_TAG = 1
"""The tag of a chat that is not saved. No file holds it."""
_TAG_BYTES = 4


def _tag_path(prefixes: Path) -> Path:
    return prefixes.with_suffix(".tag")


def read_history_tag(prefixes: Path) -> int:
    """Return the tag that belongs to a folder of saved prefixes, or 0 if it has none."""
    with suppress(OSError):
        return int.from_bytes(_tag_path(prefixes).read_bytes()[:_TAG_BYTES])
    return 0


def ensure_history_tag(prefixes: Path) -> int:
    """Return the folder's tag, which is created if needed, or `UNSAVED_TAG` if that fails."""
    if not read_history_tag(prefixes):
        with suppress(OSError):
            prefixes.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            _tag_path(prefixes).write_bytes(os.urandom(_TAG_BYTES))
    return read_history_tag(prefixes) or UNSAVED_TAG


def delete_saved_prefixes(prefixes: Path) -> None:
    """Delete the tag, and then the saved prefixes of all models. Raises OSError."""
    _tag_path(prefixes).unlink(missing_ok=True)
    remove_files(prefixes, lambda file: PREFIX_FILE_NAME.fullmatch(file.name))
