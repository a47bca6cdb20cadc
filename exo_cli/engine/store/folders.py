"""The card of what lies on this disk: a model folder, or a GGUF file. Never writes."""

import os
import re
import shlex
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from exo_cli.engine.core.cards import ModelCard, card_from_config
from exo_cli.engine.core.errors import AuthError, BadDataError, NotFoundError
from exo_cli.engine.core.gguf import Header, card_from_headers
from exo_cli.engine.core.gguf_mlx import converted_card
from exo_cli.engine.core.ids import derived, model_name_fault
from exo_cli.engine.gguf_reader import read_headers
from exo_cli.engine.parsed import read_json
from exo_cli.engine.store.files import CONFIG, brings_code, missing_files
from exo_cli.engine.store.manifest import weight_bytes
from exo_cli.engine.store.places import commit_of

NAMES = "exo place smollm2  # or org/name[@revision], ./folder, /a/file.gguf"
_PERMANENT: dict[str, object] = {"permanent": True}


def card_of_path(path: Path) -> ModelCard:
    """The card of a folder or a GGUF file that somebody named by its path."""
    path = Path(os.path.abspath(path))  # noqa: PTH100 - resolve() would follow links, and names come from paths
    look = f"ls -l {shlex.quote(str(path))}"
    if os.path.isdir(path):  # noqa: PTH112 - that of Path raises where nothing may be looked at
        if not os.access(path, os.R_OK | os.X_OK):
            raise AuthError(f"the node may not read {path}", f"ls -ld {shlex.quote(str(path))}", details=_PERMANENT)
        missing = missing_files(path)
        if CONFIG in missing:
            raise BadDataError(f"{path} holds no model (no {CONFIG})", look, NAMES, details=_PERMANENT)
        if missing:
            raise BadDataError(f"{path} is no whole model: it lacks {', '.join(missing[:3])}", look, details=_PERMANENT)
        return card_of_folder(path, _name_of(path), "folder")
    if not os.path.exists(path):  # noqa: PTH110
        raise NotFoundError(f"there is no {path}", f"ls -l {shlex.quote(str(path.parent))}", NAMES, details=_PERMANENT)
    if path.suffix == ".gguf" and path.is_file():
        return card_of_file(path, _name_of(path))
    raise BadDataError(f"{path} is neither a model folder nor a GGUF file", look, NAMES, details=_PERMANENT)


def card_of_folder(folder: Path, name: str, source: str) -> ModelCard:
    """The card of a folder with `config.json` and safetensors."""
    try:
        config = read_json(folder / CONFIG)
        own_code = brings_code(folder, config)
        storage_bytes = weight_bytes(folder)
        if source == "hub":
            return card_from_config(name, config, storage_bytes, commit=commit_of(folder), own_code=own_code)
        return card_from_config(name, config, storage_bytes, source=source, path=str(folder), own_code=own_code)
    except (OSError, ValueError) as error:
        raise BadDataError(f"{folder}: {error}", f"ls -l {shlex.quote(str(folder))}", details=_PERMANENT) from None


def card_of_facts(answer: Mapping[str, object], name: str) -> ModelCard:
    """The card of what the hub process found."""
    match answer:
        case {"config": dict() as config, "weight_bytes": int(size), "commit": str(commit), "own_code": bool(own_code)}:
            try:
                return card_from_config(name, config, size, commit=commit, own_code=own_code)
            except ValueError as error:
                raise BadDataError(f"{name}: {error}", details=_PERMANENT) from None
        case _:
            raise AssertionError(f"the hub process answered {answer}")


def card_of_file(file: Path, name: str) -> ModelCard:
    """The card of a GGUF file."""
    return read_gguf(file, name)[0]


def read_gguf(file: Path, name: str) -> tuple[ModelCard, list[Header]]:
    """Return the card of a GGUF model and the headers of its parts. Raises BadDataError."""
    try:
        headers = list(read_headers(file).values())
        return card_from_headers(name, headers, path=str(file)), headers
    except (OSError, ValueError) as error:
        raise BadDataError(f"{file}: {error}", f"ls -l {shlex.quote(str(file))}", details=_PERMANENT) from None


def is_the_one(file: Path, card: ModelCard) -> bool:
    """Whether a GGUF file is the one that the card was made of, wherever that lay."""
    if file.suffix != ".gguf":
        return False
    try:
        stored, headers = read_gguf(file, card.model_id)
    except BadDataError:
        return False
    candidates = [stored, converted_card(stored, headers)]
    # Cards in logs from 0.1.0 cover only the first part of a split model, and have the first layer's head counts.
    with suppress(ValueError):
        candidates.append(card_from_headers(card.model_id, headers[:1]))
    has_per_layer_heads = any("head_count" in k and isinstance(v, tuple) for k, v in headers[0].metadata.items())
    ignored = {"path", "n_heads", "n_kv_heads", "head_dim"} if has_per_layer_heads else {"path"}
    return any(each.model_dump(exclude=ignored) == card.model_dump(exclude=ignored) for each in candidates)


def _name_of(path: Path) -> str:
    """A model name made of a path's last part; one of its hash when nothing is left of that."""
    name = re.sub(r"[^A-Za-z0-9._]+|\.\.+", "-", path.stem if path.suffix == ".gguf" else path.name).strip("-._")[:95]
    return derived("m", str(path)) if model_name_fault(name) else name
