"""Read and validate untrusted model files: JSON configs, GGUF headers and remote code references."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

from exo_cli.engine.core.models.gguf_header import Header
from exo_cli.engine.core.models.model_config import normalize_config
from exo_cli.engine.core.models.weight_files import format_remote_code_error
from exo_cli.engine.inference import EngineError
from exo_cli.engine.store.gguf_reader import read_headers
from exo_cli.engine.system.filesystem.files import read_json


def load_model_json(folder: Path, name: str) -> dict[str, Any]:
    """Load a JSON object from a model directory. Raises EngineError if it is unreadable or invalid."""
    try:
        return read_json(folder / name)
    except OSError as error:
        raise EngineError(f"cannot read {name} in {folder}", "bad_model") from error
    except ValueError as error:
        # The error's message starts with the file name, as in "config.json: expected a JSON object".
        raise EngineError(f"{folder}/{error}", "bad_model") from error


def load_model_config(folder: Path) -> dict[str, Any]:
    """Load and normalize a model's config.json. Raises EngineError if it is unreadable or invalid."""
    try:
        return normalize_config(load_model_json(folder, "config.json"))
    except ValueError as error:
        raise EngineError(f"{folder.name} has an invalid config.json: {error}", "bad_model") from error


def load_optional_model_json(folder: Path, name: str) -> dict[str, Any]:
    """Load a JSON object from a model directory, or return {} if the file is missing."""
    return load_model_json(folder, name) if (folder / name).is_file() else {}


def read_gguf_headers(source: Path) -> dict[Path, Header]:
    """Return the header of each part of a model. Raises EngineError if a part is missing or damaged."""
    try:
        return read_headers(source)
    except (OSError, ValueError) as error:
        raise EngineError(f"{source} cannot be read as GGUF: {error}", "bad_model") from error


def check_remote_code(folder: Path, *references: object, trusts_code: bool) -> None:
    """Check that the code referenced by `model_file` or `auto_map` may run.

    References outside the model directory are always rejected: that code was not downloaded or verified with the model.

    Raises:
        EngineError: The node does not trust remote code, or a reference is external.
    """
    if not trusts_code:
        raise EngineError(format_remote_code_error(folder.name), "foreign_code")
    for name in _iter_strings(references):
        is_external = "/" in name or "--" in name or name.startswith(".")  # `REPO--module` is another repository.
        if is_external:
            raise EngineError(f"{folder.name} references code outside its directory: {name!a}", "foreign_code")


def _iter_strings(references: object) -> Iterator[str]:
    match references:
        case str():
            yield references
        case dict():
            yield from _iter_strings(list(references.values()))
        case list() | tuple():
            for item in references:
                yield from _iter_strings(item)
        case _:
            pass
