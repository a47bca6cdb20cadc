"""Decide whether a command-line argument without a leading `./` is a path or a model name."""

from contextlib import suppress
from pathlib import Path

from exo_cli.engine.store.files import CONFIG, is_gguf_file, missing_files
from exo_cli.engine.store.locations import find_snapshot
from exo_cli.engine.store.models import ModelStore
from exo_cli.engine.system.home.paths import find_paths


def is_model_path(argument: str) -> bool:
    """Return whether an argument refers to a path under the current directory. Known model names take precedence."""
    is_path = False
    with suppress(OSError, ValueError):  # What cannot be examined is not a path.
        is_path = _looks_like_model_path(argument)
    if not is_path:
        return False
    try:
        return argument.removeprefix("model/") not in ModelStore(find_paths().models).names()
    except OSError, ValueError:  # The known names cannot be listed, so the path counts.
        return True


def _looks_like_model_path(argument: str) -> bool:
    path = Path(argument)
    if argument.endswith(".gguf"):  # The directory is enough, so that a misspelled file name is not sent to the hub.
        return path.parent.is_dir()
    if "/" in argument:
        return path.exists() or path.is_symlink()
    # A single word may also be a host name or an ID, so it counts only if that directory or file is a model.
    if path.is_dir():
        has_config = CONFIG not in missing_files(path)
        return has_config or any(path.glob("*.gguf")) or bool(find_snapshot(path))
    return is_gguf_file(path)
