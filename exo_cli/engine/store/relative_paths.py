"""Decide whether a command-line argument without a leading `./` is a path or a model name."""

from contextlib import suppress
from pathlib import Path

from exo_cli.engine.store.files import CONFIG, is_gguf_file, missing_files
from exo_cli.engine.store.locations import find_snapshot
from exo_cli.engine.store.models import ModelStore
from exo_cli.engine.system.home.paths import find_paths


def is_model_path(argument: str) -> bool:
    """Return whether an argument refers to a path under the current directory. Known model names take precedence.

    A single word may also be a host name or an ID, so it counts only if that file or directory is a model.
    `DIR/FILE.gguf` counts if the directory exists, so that a misspelled file name is not sent to the hub.
    """
    path = Path(argument)
    is_path = False
    with suppress(OSError, ValueError):
        if argument.endswith(".gguf"):
            is_path = path.parent.is_dir()
        elif "/" in argument:
            is_path = path.exists() or path.is_symlink()
        elif path.is_dir():
            has_config = CONFIG not in missing_files(path)
            is_path = has_config or any(path.glob("*.gguf")) or bool(find_snapshot(path))
        else:
            is_path = is_gguf_file(path)
        return is_path and argument.removeprefix("model/") not in ModelStore(find_paths().models).names()
    return is_path  # A check failed, so ignore the known names.
