"""Find the GGUF models that Ollama, LM Studio and Hugging Face clients downloaded. Unreadable entries are skipped."""

import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from exo_cli.engine.core.models.hub_names import (
    gguf_tags,
    gguf_variants,
    match_gguf_tag,
    normalize_hub_name,
    parse_hub_name,
)
from exo_cli.engine.system.filesystem.files import read_json

_OLLAMA_WEIGHTS, _OLLAMA_ADAPTER = "application/vnd.ollama.image.model", "application/vnd.ollama.image.adapter"
_OLLAMA_PROJECTOR = "application/vnd.ollama.image.projector"


def list_repository_ggufs(folder: Path, name: str) -> Iterator[tuple[str, Path]]:
    """Yield the name `org/name:TAG[@revision]` and first part of each GGUF model in a copy of the repository `name`."""
    variants = _list_variants(folder)
    for tag, path in zip(gguf_tags(list(variants)), variants.values(), strict=True):
        yield str(parse_hub_name(name)._replace(tag=tag)), folder / path


def find_repository_gguf(folder: Path, name: str) -> Path | None:
    """Return the file that the tag of `name` selects in a copy of its repository, if it selects exactly one."""
    variants = _list_variants(folder)
    reference = parse_hub_name(name)
    matches = match_gguf_tag(list(variants), reference.tag, reference.repository)
    return folder / variants[matches[0]] if len(matches) == 1 else None


def _list_variants(folder: Path) -> dict[str, str]:
    """Map each GGUF variant in `folder` or a direct subdirectory to the relative path of its first part."""
    with suppress(OSError):
        files = (*folder.glob("[!.]*.gguf"), *folder.glob("[!.]*/[!.]*.gguf"))
        return gguf_variants(str(file.relative_to(folder)) for file in files if file.is_file())
    return {}


def list_ollama_models(root: Path) -> Iterator[tuple[str, Path]]:
    """Yield the name and weight blob of each model that has a manifest at `manifests/REGISTRY/OWNER/MODEL/TAG`.

    exo allows a tag only after `owner/name`, so the models of Ollama's own library get the owner `ollama`.
    """
    with suppress(OSError):
        for manifest in sorted(root.glob("manifests/*/*/*/*")):
            owner, model, tag = manifest.parts[-3:]
            if blob := _find_weight_blob(root, manifest):
                hub_owner = "ollama" if owner == "library" else owner
                yield normalize_hub_name(f"{hub_owner}/{model}:{tag}"), blob


def find_ollama_projector(blob: Path) -> Path | None:
    """Return the image projector that Ollama's manifests list with a weight blob, if any. Raises OSError."""
    if blob.parent.name != "blobs":
        return None
    root = blob.parent.parent
    for manifest in sorted(root.glob("manifests/*/*/*/*")):
        if _find_weight_blob(root, manifest) != blob:
            continue
        if projector := _find_blob(root, manifest, _OLLAMA_PROJECTOR):
            return projector
    return None


def _find_weight_blob(root: Path, manifest: Path) -> Path | None:
    """Return the blob with a model's weights, or None if the manifest also has a LoRA adapter or the blob is absent."""
    return _find_blob(root, manifest, _OLLAMA_WEIGHTS, _OLLAMA_ADAPTER)


def _find_blob(root: Path, manifest: Path, *media_types: str) -> Path | None:
    """Return the blob of the one layer in an Ollama manifest with any of `media_types`; None if absent or ambiguous."""
    with suppress(OSError, ValueError):
        layers = read_json(manifest).get("layers") if manifest.is_file() else None
        if not isinstance(layers, list):
            return None
        matches = [layer for layer in layers if isinstance(layer, dict) and layer.get("mediaType") in media_types]
        if len(matches) != 1:
            return None
        digest = str(matches[0].get("digest"))
        if re.fullmatch(r"sha256:[0-9a-f]{64}", digest):
            blob = root / "blobs" / digest.replace(":", "-")
            return blob if blob.is_file() else None
    return None
