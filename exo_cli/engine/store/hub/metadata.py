"""Hub search, file listings and the inputs of model cards.

If a repository has weights in several layouts, only those that mlx-lm loads are listed, or else one GGUF model. Code
files are always listed; the caller decides whether to download them.
"""

import base64
import re
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, cast

from huggingface_hub.errors import HFValidationError

from exo_cli.engine.core.errors import PERMANENT, BadDataError, NotFoundError
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.models.adapter_config import ADAPTER_CONFIG, is_adapter
from exo_cli.engine.core.models.capabilities import read_pooling_settings
from exo_cli.engine.core.models.gguf_projector import select_projector
from exo_cli.engine.core.models.hub_names import gguf_variants, parse_hub_name
from exo_cli.engine.core.models.weight_files import (
    has_native_weights,
    is_code_file,
    is_known_architecture,
    layers_by_file,
    requires_remote_code,
)
from exo_cli.engine.store import diffusers_layout
from exo_cli.engine.store.files import (
    CONFIG,
    INDEX,
    TOKENIZER,
    is_auxiliary_file,
    is_module_file,
    is_nested_file,
    select_weight_files,
)
from exo_cli.engine.store.hub.endpoint import HubEndpoint, content_range
from exo_cli.engine.store.hub.gguf import fetch_gguf_header, select_gguf_paths
from exo_cli.engine.store.manifest import Manifest, is_safe_filename
from exo_cli.engine.system.filesystem.files import parse_json_object

if TYPE_CHECKING:
    from huggingface_hub.hf_api import HfApi, ModelInfo, RepoSibling

    from exo_cli.engine.core.models.gguf_header import Header

# Matches the default of huggingface_hub.
MAX_CONCURRENT_REQUESTS = 8
# What the library raises when it parses an unexpected response.
_PARSE_ERRORS = (AttributeError, LookupError, TypeError, ValueError)
_MAX_INDEX_BYTES = 1 << 26
_MAX_CONFIG_BYTES = 1 << 22
_MAX_SEARCH_RESULTS = 30
_DTYPE_BYTES = {"F64": 8, "I64": 8, "U64": 8, "F32": 4, "I32": 4, "F16": 2, "BF16": 2, "I16": 2, "U16": 2}
_SCALE_BITS = 0.5
"""Per weight, for a 16-bit scale and bias in each group of 64."""


@dataclass(frozen=True, slots=True)
class Listing:
    """A model's manifest (without layers), the URL of each file, and the map of weight names to files."""

    manifest: Manifest
    urls: dict[str, str]
    weight_map: dict[str, str]


def fetch_manifest(hub: HubEndpoint, name: str, *, projector: bool = False) -> Manifest:
    """Resolve `org/name[:TAG][@revision]` to a commit and return the manifest of the files from `list_files`.

    If the model can be sharded, the manifest maps each weight file to its layers, so that a node can skip files.

    Raises:
        ExoError: the hub rejects the request, or the repository has no runnable model.
    """
    listing = list_files(hub, name, projector=projector)
    manifest = listing.manifest
    weight_map = listing.weight_map
    n_weight_files = len(set(weight_map.values()))
    if n_weight_files < 2:
        return manifest
    model_config = _fetch_json(hub, name, listing.urls[CONFIG], _MAX_CONFIG_BYTES)
    is_shardable = is_known_architecture(model_config) and has_native_weights(model_config, manifest.files.__contains__)
    return replace(manifest, layers=layers_by_file(weight_map)) if is_shardable else manifest


def list_files(hub: HubEndpoint, name: str, *, projector: bool = False) -> Listing:
    """List the files of the diffusion, GGUF or safetensors model `org/name[:TAG][@revision]`.

    GGUF is chosen when `name` has a tag or the repository has only GGUF weights.
    If `projector` is set, the files of a GGUF model include its image projector.
    """
    commit, entries = _fetch_entries(hub, name)
    top_level = {path: entry for path, entry in entries.items() if "/" not in path}
    weight_map = dict[str, str]()
    tag = parse_hub_name(name).tag
    if diffusers_layout.is_diffusion_model(has_file=lambda path: path in entries) and not tag:
        paths = _select_diffusion_paths(hub, name, commit, entries)
    elif tag or _has_only_gguf(entries, top_level):
        paths = select_gguf_paths(name, entries)
        if projector:
            read_header = partial(_fetch_parsed_header, hub, name, commit, entries)
            if projector_path := select_projector(paths[0], entries, read_header, is_repository=True):
                paths.append(projector_path)
    else:
        paths, weight_map = _select_safetensors_paths(hub, name, commit, top_level)
        paths += sorted(filter(is_nested_file, entries))
    manifest, urls = _describe_files(hub, name, commit, entries, paths)
    return Listing(manifest, urls, weight_map)


def _describe_files(
    hub: HubEndpoint, name: str, commit: str, entries: Mapping[str, RepoSibling], paths: Iterable[str]
) -> tuple[Manifest, dict[str, str]]:
    """Return the manifest of a repository's `paths`, and each file's URL. A GGUF file is keyed by its base name."""
    sizes = dict[str, int]()
    hashes = dict[str, str]()
    urls = dict[str, str]()
    for path in paths:
        file = path.rpartition("/")[2] if path.endswith(".gguf") else path
        urls[file] = hub.file_url(name, commit, path)
        sizes[file], hashes[file] = _listed_size_and_hash(entries[path]) or _fetch_size_and_hash(hub, name, urls[file])
    return Manifest(repository=name.partition("@")[0], commit=commit, files=sizes, hashes=hashes), urls


def _has_only_gguf(entries: Mapping[str, RepoSibling], top_level: Mapping[str, object]) -> bool:
    has_safetensors = CONFIG in top_level and any(path.endswith(".safetensors") for path in top_level)
    return not has_safetensors and bool(gguf_variants(entries))


def _fetch_parsed_header(
    hub: HubEndpoint, name: str, commit: str, entries: Mapping[str, RepoSibling], path: str
) -> Header | None:
    """Return the header of a GGUF file, or None if it is invalid."""
    from exo_cli.engine.core.models.gguf_header import parse_header  # Imports pydantic.

    url = hub.file_url(name, commit, path)
    size, _ = _listed_size_and_hash(entries[path]) or _fetch_size_and_hash(hub, name, url)
    try:
        return parse_header(fetch_gguf_header(hub, name, url, size), size)
    except BadDataError:
        return None


def _select_safetensors_paths(
    hub: HubEndpoint, name: str, commit: str, top_level: Mapping[str, object]
) -> tuple[list[str], dict[str, str]]:
    """Return the top-level files of a safetensors model, and its tensor-to-file map (empty without a current index)."""
    index = None
    if INDEX in top_level:
        index = _fetch_json(hub, name, hub.file_url(name, commit, INDEX), _MAX_INDEX_BYTES)
    weight_files = _require_weight_files(name, top_level, index)
    paths = sorted(file for file in top_level if is_auxiliary_file(file) or is_code_file(file) or file in weight_files)
    weight_map = cast("dict[object, object]", index["weight_map"]) if index else {}
    indexed_files = set(map(str, weight_map.values()))
    is_index_current = indexed_files == set(weight_files)
    if not is_index_current:
        return paths, {}  # A stale index cannot tell which files a shard needs.
    return paths, {str(weight): str(file) for weight, file in weight_map.items()}


def _select_diffusion_paths(hub: HubEndpoint, name: str, commit: str, entries: Mapping[str, object]) -> list[str]:
    """Return the config, tokenizer and weight files of a diffusion model. Raises ExoError if it is incomplete."""
    if missing := diffusers_layout.missing_components(entries):
        message = f"{name} is not a supported diffusion model: it has no {missing[0]}"
        raise NotFoundError(message, "exo image --help", details=PERMANENT)
    weights = diffusers_layout.select_weights(
        entries, lambda file: _fetch_json(hub, name, hub.file_url(name, commit, file), _MAX_INDEX_BYTES)
    )
    if missing := [file for file in weights if file not in entries]:
        raise BadDataError(f"{name} is missing {missing[0]}", details=PERMANENT)
    return [*diffusers_layout.select_metadata(entries), *weights]


def _fetch_entries(hub: HubEndpoint, name: str) -> tuple[str, dict[str, RepoSibling]]:
    """Return the commit of a revision and its files by path, leaving out unsafe paths."""
    repository, _, revision = parse_hub_name(name)
    try:
        info = hub.call_api(
            name, lambda api: api.model_info(repository, revision=revision or "main", files_metadata=True)
        )
        # Mirrors may use commit IDs that are not git hashes, so require only a safe name.
        if info.sha is None or info.siblings is None or not is_safe_filename(info.sha):
            raise ValueError  # Reported below as an invalid file list.
        safe_entries = [entry for entry in info.siblings if all(map(is_safe_filename, entry.rfilename.split("/")))]
        return info.sha, {entry.rfilename: entry for entry in safe_entries}
    except HFValidationError:
        raise NotFoundError(f"{name} is not a valid hub repository name", details=PERMANENT) from None
    except _PARSE_ERRORS:
        message = f"the hub at {hub.address} returned an invalid file list for {name}"
        raise BadDataError(message, details=PERMANENT) from None


def fetch_card_metadata(hub: HubEndpoint, name: str) -> dict[str, object]:
    """Fetch what the parent process needs to build a model's card (its metadata record).

    The kind of model decides the key: `gguf` has the size and base64 header of each part, and `pipeline` (diffusion),
    `adapter` or `config` has the model's config.
    """
    listing = list_files(hub, name, projector=True)
    manifest = listing.manifest

    def fetch_json_file(file: str) -> dict[str, object]:
        return _fetch_json(hub, name, listing.urls[file], _MAX_CONFIG_BYTES)

    def fetch_size_and_header(file: str) -> tuple[int, str]:
        size = manifest.files[file]
        return size, base64.b64encode(fetch_gguf_header(hub, name, listing.urls[file], size)).decode()

    if manifest.gguf_file:
        with ThreadPoolExecutor(MAX_CONCURRENT_REQUESTS) as pool:
            parts = list(pool.map(fetch_size_and_header, manifest.gguf_parts))
        projector_bytes = manifest.files.get(manifest.projector_file or "")
        return {"gguf": parts, "projector_bytes": projector_bytes, "commit": manifest.commit}

    weight_bytes = sum(
        size for file, size in manifest.files.items() if file.endswith(".safetensors") and not is_module_file(file)
    )
    metadata: dict[str, object] = {
        "weight_bytes": weight_bytes,
        "commit": manifest.commit,
        "files": list(manifest.files),
    }
    if diffusers_layout.is_diffusion_model(manifest.files.__contains__):
        return metadata | {"pipeline": diffusers_layout.read_pipeline_config(manifest.files, fetch_json_file)}
    if is_adapter(manifest.files):
        return metadata | {"adapter": fetch_json_file(ADAPTER_CONFIG)}
    return metadata | _fetch_config_metadata(manifest, fetch_json_file)


def _fetch_config_metadata(manifest: Manifest, fetch_json: Callable[[str], dict[str, object]]) -> dict[str, object]:
    """Return a safetensors model's config, whether it needs remote code, and whether an adapter lies beside it."""
    model_config = fetch_json(CONFIG)
    model_config |= read_pooling_settings(manifest.files.__contains__, fetch_json)
    # The tokenizer's config is read only to see whether it refers to the repository's code.
    has_code = any(map(is_code_file, manifest.files))
    tokenizer_config = fetch_json(TOKENIZER) if has_code and TOKENIZER in manifest.files else {}
    remote_code = requires_remote_code(model_config, tokenizer_config)
    return {"config": model_config, "own_code": remote_code, "has_unused_adapter": ADAPTER_CONFIG in manifest.files}


def search_models(hub: HubEndpoint, query: str) -> dict[str, object]:
    """Search the hub by name for MLX models and then for GGUF files, each with the most downloaded first."""
    search_terms = re.sub(r"[^\w.-]+", " ", query).strip()

    def search(api: HfApi) -> list[dict[str, object]]:
        summaries = dict[str, dict[str, object]]()
        for library in ("mlx", "gguf"):
            hits = api.list_models(
                filter=library,
                search=search_terms,
                sort="downloads",
                limit=_MAX_SEARCH_RESULTS,
                expand=["downloads", "gated", "safetensors", "config"],
            )
            summaries |= {hit.id: _summarize_hit(hit) for hit in hits}
        return list(summaries.values())

    try:
        return {"models": hub.call_api("the hub", search)}
    except (*_PARSE_ERRORS, NotFoundError):
        raise BadDataError(f"the hub at {hub.address} does not support search", details=PERMANENT) from None


def _summarize_hit(hit: ModelInfo) -> dict[str, object]:
    dtype_counts = hit.safetensors.parameters if hit.safetensors else {}
    bits = _read_bits(hit)
    size = _estimate_bytes(dtype_counts, bits)
    downloads = hit.downloads if isinstance(hit.downloads, int) else None
    return {"repository": str(hit.id), "bytes": size, "bits": bits, "downloads": downloads, "gated": bool(hit.gated)}


def _estimate_bytes(dtype_counts: Mapping[str, int], bits: int | None) -> int | None:
    """Estimate a model's size from the hub's number of parameters per dtype, or return None if that is impossible."""
    has_counts = bool(dtype_counts) and all(isinstance(count, int) for count in dtype_counts.values())
    if not has_counts:
        return None
    # Under U32, the hub counts the quantized weights that are packed into those words, and leaves out their scales.
    if "U32" in dtype_counts and not bits:
        return None
    bytes_per_packed_weight = ((bits or 0) + _SCALE_BITS) / 8
    dtype_bytes = {**_DTYPE_BYTES, "U32": bytes_per_packed_weight}
    return int(sum(count * dtype_bytes.get(dtype, 1) for dtype, count in dtype_counts.items()))


def _read_bits(hit: ModelInfo) -> int | None:
    """Return a search hit's bits per quantized weight, from its config or else its name; None if neither says."""
    match hit.config:
        case {"quantization_config": {"bits": int(bits)}} if 0 < bits <= 8:
            return bits
        case _:
            match = re.search(r"(?<![\d.])(?P<int>[2-8])-?bit|(?:mx|nv)fp(?P<float>[48])", str(hit.id).lower())
            return int(match["int"] or match["float"]) if match else None


def _require_weight_files(name: str, files: Mapping[str, object], index: Mapping[str, object] | None) -> list[str]:
    """Select a repository's weight files. Raises ExoError if they or its config are missing."""
    try:
        weights = select_weight_files(files, index)
    except ValueError as error:
        raise BadDataError(f"{name}: {error}", details=PERMANENT) from None
    if missing := [file for file in weights if file not in files]:
        raise BadDataError(f"{name} is missing {missing[0]}, which its index lists", details=PERMANENT)
    if not weights or (CONFIG not in files and not is_adapter(files)):
        raise NotFoundError(
            f"{name} has no safetensors weights with a {CONFIG}",
            Hint("exo models search mlx-community", "find a repository in mlx-lm format"),
            details=PERMANENT,
        )
    return weights


def _listed_size_and_hash(entry: RepoSibling) -> tuple[int, str] | None:
    """Return the size and hash in a listing entry, or None if a mirror omits them."""
    size, checksum = (entry.lfs.size, entry.lfs.sha256) if entry.lfs else (entry.size, entry.blob_id)
    return (size, checksum.lower()) if isinstance(size, int) and isinstance(checksum, str) else None


def _fetch_size_and_hash(hub: HubEndpoint, name: str, url: str) -> tuple[int, str]:
    """Return a file's size and its SHA-256 or `etag:ETAG` from a GET's headers. Without a size, measure the body."""

    def measure() -> tuple[int, str]:
        with hub.get(name, url) as response:
            etag = hub.etag(response)
            _, size = content_range(response)
            if size is None:
                size = _count_body_bytes(response.iter_bytes(), url)
            is_sha256 = re.fullmatch(r"[0-9a-f]{64}", etag)
            file_hash = etag if is_sha256 else f"etag:{etag}"
            return size, file_hash

    return hub.with_retries(name, measure)


def _count_body_bytes(chunks: Iterable[bytes], url: str) -> int:
    """Return the size of a small file by reading it. Raises BadDataError rather than reading a large one."""
    size = 0
    for chunk in chunks:
        size += len(chunk)
        if size > _MAX_INDEX_BYTES:
            raise BadDataError(f"the hub did not report the size of {url}", details=PERMANENT)
    return size


def _fetch_json(hub: HubEndpoint, name: str, url: str, limit_bytes: int) -> dict[str, object]:
    """Download and parse a JSON object of the model `name`. Raises BadDataError if it is invalid or too large."""
    file = url.rpartition("/")[2]

    def read_body() -> bytes:
        body = bytearray()
        with hub.get(name, url) as response:
            for chunk in response.iter_bytes():
                body += chunk
                if len(body) > limit_bytes:
                    raise ValueError(f"{file} exceeds {limit_bytes} bytes")
        return bytes(body)

    try:
        return parse_json_object(hub.with_retries(name, read_body), file)
    except ValueError as error:
        raise BadDataError(f"{name}: {error}", details=PERMANENT) from None
