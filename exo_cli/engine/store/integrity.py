"""Check model files against their expected checksums, and build manifests for copies that exo did not download.

Only `hash_files` reads large files. The other functions use the checksums that it cached, and block on disk I/O.
"""

from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import trio

from exo_cli.engine.core.models.adapter_config import ADAPTER_CONFIG
from exo_cli.engine.core.models.weight_files import (
    has_native_weights,
    is_code_file,
    is_known_architecture,
    layers_by_file,
)
from exo_cli.engine.store import diffusers_layout
from exo_cli.engine.store.checksums import ChecksumCache
from exo_cli.engine.store.files import (
    CONFIG,
    INDEX,
    gguf_parts,
    is_adapter_folder,
    is_diffusion_folder,
    is_metadata_file,
    is_weight_file,
    list_file_names,
    relative_name,
    weight_files,
)
from exo_cli.engine.store.gguf_projector import find_projector
from exo_cli.engine.store.manifest import (
    Manifest,
    file_size,
    is_checksum,
    is_intact,
    is_safe_path,
    lock_model_folder,
    read_manifest,
)
from exo_cli.engine.system.filesystem.files import read_json

_POLL_SECONDS = 0.05


async def hash_files(
    checksums: ChecksumCache, files: Collection[Path], on_progress: Callable[[int, int], None]
) -> None:
    """Wait until `files` are hashed and cached. If cancelled, hashing continues in the background. Raises OSError."""
    jobs = await trio.to_thread.run_sync(checksums.start, files)
    total_bytes = await trio.to_thread.run_sync(lambda: sum(map(file_size, files)))
    while any(job.result is None for job in jobs):
        remaining_bytes = sum(job.total_bytes - job.read_bytes for job in jobs)
        on_progress(max(0, total_bytes - remaining_bytes), total_bytes)
        await trio.sleep(_POLL_SECONDS)
    for job in jobs:
        if isinstance(job.result, OSError):
            raise job.result


def list_model_files(path: Path, *, code: bool = False, projector: bool = False, model_id: str = "") -> dict[str, Path]:
    """Return the files that a runner reads from a model directory or GGUF file, keyed by their name in a manifest.

    GGUF parts get standard names, so that a renamed copy is the same model. `code` adds a directory's Python files, and
    `projector` adds the image projector of the GGUF model `model_id`.

    Raises:
        OSError, ValueError: the directory or its index cannot be read.
    """
    if path.is_file():
        projector_file = find_projector(path, model_id) if projector else None
        return _name_gguf_files(path, projector_file)
    metadata_names = _list_metadata_names(path, code=code)
    metadata_files = [path / name for name in metadata_names if is_safe_path(name) and (path / name).is_file()]
    return {relative_name(path, file): file for file in sorted([*metadata_files, *weight_files(path)])}


def _list_metadata_names(folder: Path, *, code: bool) -> list[str]:
    """Return the names of the files other than weights that a runner reads. `code` adds Python files."""
    names = list_file_names(folder)
    if is_diffusion_folder(folder):
        return diffusers_layout.select_metadata(names)
    metadata_names = [
        name for name in names if is_metadata_file(name) or (code and "/" not in name and is_code_file(name))
    ]
    if is_adapter_folder(folder):
        metadata_names.append(ADAPTER_CONFIG)
    return metadata_names


def _name_gguf_files(path: Path, projector: Path | None) -> dict[str, Path]:
    """Give standard names to the parts and the projector of the GGUF model at `path`."""
    parts = gguf_parts(path)
    if len(parts) == 1:
        files = {"model.gguf": path}
    else:
        files = {f"model-{i:05}-of-{len(parts):05}.gguf": part for i, part in enumerate(parts, 1)}
    if projector:
        files["mmproj-model.gguf"] = projector
    return files


def build_manifest(repository: str, commit: str, files: Mapping[str, Path], hashes: Mapping[str, str]) -> Manifest:
    """Build the manifest of a complete model from its files and their checksums. Raises OSError or ValueError."""
    file_layers = _read_file_layers(files)
    sizes = {name: file.stat().st_size for name, file in files.items()}
    return Manifest(repository, commit, sizes, dict(hashes), file_layers)


def _read_file_layers(files: Mapping[str, Path]) -> dict[str, list[int]]:
    """Map each weight file to its layers, so that a shard can skip files. Return {} if the index cannot tell."""
    weight_map = read_json(files[INDEX]).get("weight_map") if INDEX in files else None
    if not isinstance(weight_map, dict):
        return {}
    config = read_json(files[CONFIG])
    is_shardable = is_known_architecture(config) and has_native_weights(config, has_file=files.__contains__)
    if not is_shardable:
        return {}
    file_layers = layers_by_file({str(weight): str(file) for weight, file in weight_map.items()})
    # The map helps only if there are several weight files and it covers exactly those.
    is_usable = len(file_layers) > 1 and file_layers.keys() == set(filter(is_weight_file, files))
    return file_layers if is_usable else {}


def blob_checksum(file: Path) -> str:
    """Return the checksum of a file in the Hugging Face cache, which is its blob's name; empty for any other file."""
    target = file.resolve()
    return target.name if target.parent.name == "blobs" and is_checksum(target.name) else ""


def describe_folder(folder: Path, repository: str, commit: str, *, code: bool = False) -> Manifest:
    """Return the manifest that is stored in a model directory, or else build one from the directory's files.

    A built manifest lists Python files only if `code` is set. Nothing is hashed: a file's checksum is empty unless the
    Hugging Face cache provides it. Raises OSError or ValueError.
    """
    if manifest := read_manifest(folder):
        return manifest
    files = list_model_files(folder, code=code)
    return build_manifest(repository, commit, files, {name: blob_checksum(file) for name, file in files.items()})


def unhashed_files(folder: Path, manifest: Manifest) -> list[Path]:
    """Return the complete files for which `manifest` has no checksum."""
    return [
        folder / name
        for name, size in manifest.files.items()
        if not is_checksum(manifest.hashes.get(name, "")) and file_size(folder / name) == size
    ]


def fill_checksums(checksums: ChecksumCache, folder: Path, manifest: Manifest, *, save: bool) -> Manifest:
    """Return `manifest` with its missing checksums filled in from the cache.

    With `save`, also write the result to `folder`, unless a download holds its lock or has changed its manifest.
    """
    cached_hashes = dict[str, str]()
    for file in unhashed_files(folder, manifest):
        if sha256 := checksums.get(file):
            cached_hashes[relative_name(folder, file)] = sha256
    filled = replace(manifest, hashes=manifest.hashes | cached_hashes)
    if cached_hashes and save:
        with suppress(OSError), lock_model_folder(folder):
            if read_manifest(folder) == manifest:
                filled.write(folder)
    return filled


def find_damaged(checksums: ChecksumCache, folder: Path, manifest: Manifest, files: Collection[Path]) -> list[Path]:
    """Return the files that are known to differ from their checksum in `manifest`.

    A checksum is a SHA-256 or, for the hub's small files, a git blob ID. Files with a SHA-256 can be huge, so they are
    not read here: such a file counts as damaged only if `checksums` has already cached a different value.
    """

    def is_damaged(file: Path) -> bool:
        expected = manifest.hashes.get(relative_name(folder, file), "")
        if not is_checksum(expected):
            return False
        is_sha256 = len(expected) == 64
        if is_sha256:
            cached = checksums.get(file)
            return cached is not None and cached != expected
        return not is_intact(file, expected)  # The file is small enough to hash now.

    return [file for file in files if file.is_file() and is_damaged(file)]
