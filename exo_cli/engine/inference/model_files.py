"""Read and validate untrusted model files: JSON configs, GGUF headers and remote code references."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

from exo_cli.engine.core.gguf import Header
from exo_cli.engine.core.models.weight_files import own_code_refused
from exo_cli.engine.inference import EngineError
from exo_cli.engine.store.gguf_reader import read_headers
from exo_cli.engine.system.files import read_json


def json_of(folder: Path, name: str) -> dict[str, Any]:
    """Load a JSON object from a model directory. Raises EngineError if it is unreadable or invalid."""
    try:
        return read_json(folder / name)
    except OSError as error:
        raise EngineError(f"cannot read {name} in {folder}", "bad_model") from error
    except ValueError as error:
        raise EngineError(f"{folder}/{error}", "bad_model") from error


def json_if_any(folder: Path, name: str) -> dict[str, Any]:
    """Load a JSON object from a model directory, or return {} if the file is missing."""
    return json_of(folder, name) if (folder / name).is_file() else {}


def model_headers(source: Path) -> dict[Path, Header]:
    """Return the header of each part of a model. Raises EngineError if a part is missing or damaged."""
    try:
        return read_headers(source)
    except (OSError, ValueError) as error:
        raise EngineError(f"{source} cannot be read as GGUF: {error}", "bad_model") from error


def check(folder: Path, *references: object, trusts_code: bool) -> None:
    """Check that the code referenced by `model_file` or `auto_map` may run.

    References outside the model directory are always rejected: that code was not downloaded or verified with the model.

    Raises:
        EngineError: The node does not trust remote code, or a reference is external.
    """
    if not trusts_code:
        raise EngineError(own_code_refused(folder.name), "foreign_code")
    for name in _names(references):
        if "/" in name or "--" in name or name.startswith("."):
            raise EngineError(f"{folder.name} references code outside its directory: {name!a}", "foreign_code")


def _names(named: object) -> Iterator[str]:
    match named:
        case str():
            yield named
        case dict():
            yield from _names(list(named.values()))
        case list() | tuple():
            for item in named:
                yield from _names(item)
        case _:
            pass
