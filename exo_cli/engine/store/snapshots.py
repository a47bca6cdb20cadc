"""Which files a snapshot in the Hugging Face cache should have. Everything here blocks on disk I/O.

Programs download only the files that they need, and a model still loads without its chat template or its pooling
settings. A snapshot is therefore compared with its commit's *listing*. exo never writes to that cache.
"""

import json
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from exo_cli.engine.core.models.capabilities import MODULES_FILE, SENTENCE_CONFIG, TRANSFORMER_CONFIG
from exo_cli.engine.system.filesystem.files import atomic_write, read_json
from exo_cli.engine.system.home.paths import ensure_dir, find_paths

_GENERATOR_CLASSES = ("ForCausalLM", "ForConditionalGeneration", "LMHeadModel")


def find_repository(folder: Path) -> str | None:
    """Return the `org/name` of a snapshot, `models--org--name/snapshots/COMMIT`, or None for any other directory."""
    name = folder.parent.parent.name
    if folder.parent.name != "snapshots" or not name.startswith("models--"):
        return None
    return name.removeprefix("models--").replace("--", "/", 1)


def read_listing(snapshot: Path) -> list[str] | None:
    """Return the files of a snapshot's commit, if huggingface_hub or exo has saved them."""
    for file in (snapshot.parent.parent / "trees" / f"{snapshot.name}.json", _listing_path(snapshot)):
        with suppress(OSError, ValueError):
            if isinstance(files := read_json(file).get("files"), dict | list):
                return list(map(str, files))
    return None


def save_listing(snapshot: Path, files: Iterable[str]) -> None:
    """Remember the files of a snapshot's commit. Raises OSError."""
    file = _listing_path(snapshot)
    ensure_dir(file.parent)
    atomic_write(file, json.dumps({"files": sorted(files)}).encode())


def _listing_path(snapshot: Path) -> Path:
    return find_paths().models / ".listings" / f"{snapshot.parent.parent.name}--{snapshot.name}.json"


def list_possible_files(snapshot: Path) -> list[str]:
    """Return the files of a snapshot's commit or, without a listing, those that it may have and that change answers."""
    if (listing := read_listing(snapshot)) is not None:
        return listing
    if (snapshot / ".gitattributes").exists():  # Only a download of the whole repository fetches that.
        return []
    config: dict[str, object] = {}
    with suppress(OSError, ValueError):  # Reading the card reports a damaged config.
        config = read_json(snapshot / "config.json")
    is_generator = any(name in str(config.get("architectures")) for name in _GENERATOR_CLASSES)
    if is_generator and not (snapshot / MODULES_FILE).exists():
        names = ["chat_template.jinja", "generation_config.json"]
    else:
        names = [MODULES_FILE, SENTENCE_CONFIG, TRANSFORMER_CONFIG, "1_Pooling/config.json"]
    if "vision_config" in config:
        names += ["chat_template.json", "preprocessor_config.json", "processor_config.json"]
    absent = snapshot.parent.parent / ".no_exist" / snapshot.name  # It has an empty file for each 404 response.
    return [name for name in (*names, "tokenizer_config.json") if not (absent / name).exists()]
