"""Find the GGUF models that Ollama, LM Studio and Hugging Face clients downloaded. Unreadable entries are skipped."""

import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.models.hub_names import (
    gguf_tags,
    gguf_variants,
    match_gguf_tag,
    normalize_hub_name,
    parse_hub_name,
)
from exo_cli.engine.system.filesystem.files import read_json

_GGUF_RUNNERS = ("llamacpp", "ggml")
"""The first has standard GGUF files, and the second may have Ollama's own format."""
_SHADOW_NAME = re.compile(r"ollama/llamacpp:[0-9A-F]{64}")
"""Ollama tags each model that it converts a second time, so that its older releases do not prune the blobs."""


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


def list_ollama_models(root: Path, name: str | None = None) -> Iterator[tuple[str, Path]]:
    """Yield the name and first weight blob of each of Ollama's models, or only of the one called `name`."""
    blobs = dict[str, Path]()
    for model_name, layers in read_ollama_manifests(root, name):
        if blob := _find_weights(root, layers):
            blobs.setdefault(model_name, blob)
    yield from blobs.items()


def read_ollama_manifests(root: Path, name: str | None = None) -> Iterator[tuple[str, list[JsonObject]]]:
    """Yield the model name and layers of each manifest, or of those of `name`. A model's preferred one comes first."""
    for model_name, file in _index_manifests(root).items():
        if name not in {None, model_name}:
            continue
        with suppress(OSError, ValueError):
            for manifest in _expand_manifest_list(root, read_json(file)):
                yield model_name, _select_objects(manifest.get("layers"))


def _index_manifests(root: Path) -> dict[str, Path]:
    """Map each model's name to its file `TREE/REGISTRY/OWNER/MODEL/TAG`. As in Ollama, the newer tree wins.

    exo allows a tag only after `owner/name`, so the models of Ollama's own library get the owner `ollama`.
    """
    files = dict[str, Path]()
    for tree in ("manifests-v2", "manifests"):
        with suppress(OSError):
            for file in sorted(root.glob(f"{tree}/*/*/*/[!.]*")):
                owner, model, tag = file.parts[-3:]
                name = normalize_hub_name(f"{'ollama' if owner == 'library' else owner}/{model}:{tag}")
                if not _SHADOW_NAME.fullmatch(name) and file.is_file():
                    files.setdefault(name, file)
    return files


def _expand_manifest_list(root: Path, manifest: JsonObject) -> Iterator[JsonObject]:
    """Yield a manifest itself or, for a list with one child per runner, its GGUF children that were downloaded."""
    if "manifests" not in manifest:
        yield manifest
    for runner in _GGUF_RUNNERS:
        for child in _select_objects(manifest.get("manifests")):
            if child.get("runner") == runner:
                blob = _find_blob(root, child)
                yield read_json(blob) if blob else child  # A child may also be inline.


def _select_objects(value: object) -> list[JsonObject]:
    return [item for item in value if isinstance(item, dict)] if isinstance(value, list) else []


def read_ollama_layers(blob: Path, name: str) -> list[JsonObject]:
    """Return the layers of Ollama's model `name` if its weights are `blob`, else nothing. Models can share a blob."""
    root = blob.parent.parent
    manifests = read_ollama_manifests(root, name) if blob.parent.name == "blobs" else ()
    return next((layers for _, layers in manifests if _find_weights(root, layers) == blob), [])


def list_ollama_parts(blob: Path) -> list[Path]:
    """Return all weight blobs, present or not, of the model that starts with `blob`.

    The result is only `blob` unless it is in Ollama's store, and all manifests that start with it agree on the rest.
    """
    if blob.parent.name != "blobs":
        return [blob]
    root = blob.parent.parent
    models = {_list_weight_blobs(root, layers) for _, layers in read_ollama_manifests(root)}
    matches = [parts for parts in models if parts[:1] == (blob,)]
    return list(matches[0]) if len(matches) == 1 else [blob]


def _find_weights(root: Path, layers: list[JsonObject]) -> Path | None:
    """Return the first weight blob of a manifest, if it is present."""
    parts = _list_weight_blobs(root, layers)
    return parts[0] if parts and parts[0].is_file() else None


def _list_weight_blobs(root: Path, layers: list[JsonObject]) -> tuple[Path, ...]:
    """Return a manifest's weight blobs in order, one for each GGUF part, or none if a digest is invalid or repeated."""
    weight_layers = select_layers(layers, "model")
    parts = tuple(blob for layer in weight_layers if (blob := _locate_blob(root, layer)))
    return parts if len(set(parts)) == len(weight_layers) else ()


def find_ollama_projector(blob: Path, name: str) -> Path | None:
    """Return the image projector of Ollama's model `name`, whose weights are `blob`, if it has one. Raises OSError.

    A blob that was given by path has a projector only if the manifests list exactly one with it.
    """
    if blob.parent.name != "blobs":
        return None
    root = blob.parent.parent
    if layers := read_ollama_layers(blob, name):
        return find_layer(root, layers, "projector")
    projectors = set[Path]()
    for _, layers in read_ollama_manifests(root):
        if _find_weights(root, layers) == blob and (projector := find_layer(root, layers, "projector")):
            projectors.add(projector)
    return projectors.pop() if len(projectors) == 1 else None


def select_layers(layers: list[JsonObject], kind: str) -> list[JsonObject]:
    """Return a manifest's layers of a kind, such as `system`."""
    return [layer for layer in layers if layer.get("mediaType") == f"application/vnd.ollama.image.{kind}"]


def find_layer(root: Path, layers: list[JsonObject], kind: str) -> Path | None:
    """Return the blob of a manifest's one layer of a kind, such as `system`; None if it is absent or ambiguous."""
    matches = select_layers(layers, kind)
    return _find_blob(root, matches[0]) if len(matches) == 1 else None


def _find_blob(root: Path, descriptor: JsonObject) -> Path | None:
    blob = _locate_blob(root, descriptor)
    return blob if blob and blob.is_file() else None


def _locate_blob(root: Path, descriptor: JsonObject) -> Path | None:
    """Return where a descriptor's blob belongs, or None if its digest is invalid."""
    digest = str(descriptor.get("digest"))
    if not re.fullmatch(r"sha256:[0-9a-f]{64}", digest):
        return None
    return root / "blobs" / digest.replace(":", "-")
