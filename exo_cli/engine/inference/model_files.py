"""Code that comes with a model: it runs only where the node trusts it, and only if it is the model's own.

A name that leads out of the model's folder, to another repository above all, is refused whoever is trusted: what is
there was neither fetched nor proved with the model.

The JSON files of a model folder. They come from anybody.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

from exo_cli.engine.core.gguf import Header
from exo_cli.engine.core.models.weight_files import own_code_refused
from exo_cli.engine.inference import EngineError
from exo_cli.engine.store.gguf_reader import read_headers
from exo_cli.engine.system.files import read_json


def json_of(folder: Path, name: str) -> dict[str, Any]:
    """What a file says.

    Raises:
        EngineError: it cannot be read, or is no JSON object.
    """
    try:
        return read_json(folder / name)
    except OSError as error:
        raise EngineError(f"{folder} has no {name} that can be read", "bad_model") from error
    except ValueError as error:
        raise EngineError(f"{folder}/{error}", "bad_model") from error


def json_if_any(folder: Path, name: str) -> dict[str, Any]:
    """The same of a file that need not be there."""
    return json_of(folder, name) if (folder / name).is_file() else {}


def model_headers(source: Path) -> dict[Path, Header]:
    """Return the header of each part of a model. Raises EngineError if a part is missing or damaged."""
    try:
        return read_headers(source)
    except (OSError, ValueError) as error:
        raise EngineError(f"{source} cannot be read as GGUF: {error}", "bad_model") from error


def check(folder: Path, *named: object, trusts_code: bool) -> None:
    """Let the code pass that a model's files name, as `model_file` or `auto_map` do.

    Raises:
        EngineError: the node does not trust it, or it is elsewhere.
    """
    if not trusts_code:
        raise EngineError(own_code_refused(folder.name), "foreign_code")
    for name in _names(named):
        if "/" in name or "--" in name or name.startswith("."):
            raise EngineError(f"{folder.name} wants code run that is not its own: {name!a}", "foreign_code")


def _names(named: object) -> Iterator[str]:
    match named:
        case str():
            yield named
        case dict():
            yield from _names(list(named.values()))
        case list() | tuple():
            for each in named:
                yield from _names(each)
        case _:
            pass
