"""Find the image projector of a GGUF model on disk."""

import logging
from contextlib import suppress
from pathlib import Path

from exo_cli.engine.core.models.gguf_header import PROJECTOR_ARCHITECTURE, Header
from exo_cli.engine.core.models.gguf_projector import projects_into, select_projector
from exo_cli.engine.core.models.hub_names import split_gguf_name
from exo_cli.engine.store.external_gguf import find_ollama_projector
from exo_cli.engine.store.gguf_reader import read_cached_header
from exo_cli.engine.store.manifest import read_manifest

_LOG = logging.getLogger(__name__)


def find_projector(model_path: Path, name: str = "") -> Path | None:
    """Return the image projector (`mmproj` file) of the GGUF model whose first part is `model_path`, or None.

    Pass the path that the store gave, without resolving symlinks. Load the projector only if the instance's card has
    `projector_bytes`: otherwise no memory is reserved for it. `name` tells apart Ollama's models that share weights.
    """
    with suppress(OSError):
        manifest = read_manifest(model_path.parent)
        if manifest and manifest.gguf_file == model_path.name and manifest.projector_file:  # exo's own download
            file = model_path.parent / manifest.projector_file
            return file if file.is_file() else None
        if blob := find_ollama_projector(model_path, name):
            return blob if _is_compatible(blob, model_path) else None
        return _find_nearby_projector(model_path)
    return None


def is_projector(file: Path) -> bool:
    """Return whether `file`, which need not exist, is a GGUF image projector."""
    header = _read_header(file) if file.is_file() else None
    return header is not None and header.metadata.get("general.architecture") == PROJECTOR_ARCHITECTURE


def _is_compatible(projector_path: Path, model_path: Path) -> bool:
    projector_header = _read_header(projector_path)
    model_header = _read_header(model_path)
    return bool(projector_header and model_header and projects_into(projector_header, model_header))


def _find_nearby_projector(model_path: Path) -> Path | None:
    """Select a projector among the GGUF files in the model's directory and at the root of its repository."""
    folder = model_path.parent
    _, quantization = split_gguf_name(model_path.name)
    # Repositories keep each large quantization in a directory that is named after it.
    root = folder.parent if folder.name.upper() == quantization else folder
    gguf_paths = list[str]()
    for parent in {root, folder}:
        gguf_paths += (file.relative_to(root).as_posix() for file in parent.glob("[!.]*.gguf") if file.is_file())
    relative_model_path = model_path.relative_to(root).as_posix()
    projector = select_projector(relative_model_path, gguf_paths, lambda path: _read_header(root / path))
    return root / projector if projector else None


def _read_header(file: Path) -> Header | None:
    try:
        return read_cached_header(file)
    except (OSError, ValueError) as error:
        _LOG.info("cannot use %s for image input: %s", file, error)
        return None
