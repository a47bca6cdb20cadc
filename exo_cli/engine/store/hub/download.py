"""Hub search, file listings and resumable downloads. Runs in the hub subprocess, which may be killed at any time.

If a repository has weights in several layouts, only those that mlx-lm loads are listed. Code files are always listed;
the caller decides whether to download them.
"""

import re
import shutil
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

from exo_cli.engine.core.errors import BadDataError, FailedError, NotFoundError
from exo_cli.engine.core.models.weight_files import (
    FileSelection,
    has_native_weights,
    is_code_file,
    is_known_architecture,
    layers_by_file,
    requires_remote_code,
)
from exo_cli.engine.store.files import (
    CONFIG,
    FULL_MODEL,
    INDEX,
    TOKENIZER,
    is_auxiliary_file,
    missing_files,
    select_weight_files,
)
from exo_cli.engine.store.hub.http import HubEndpoint, HubResponse, TransientError
from exo_cli.engine.store.manifest import (
    Manifest,
    PartialFile,
    count_downloaded_bytes,
    etag_conflicts,
    file_size,
    is_safe_filename,
    lock_model_folder,
    parse_etag,
    partial_path,
    prepare_download,
    read_manifest,
)
from exo_cli.engine.system.files import parse_json_object

_MAX_LISTING_BYTES = 1 << 26
_MAX_INDEX_BYTES = 1 << 26
_MAX_CONFIG_BYTES = 1 << 22
_MAX_SEARCH_BYTES = 1 << 22
_MAX_SEARCH_RESULTS = 30
_DTYPE_BYTES = {"F64": 8, "I64": 8, "U64": 8, "F32": 4, "I32": 4, "U32": 4, "F16": 2, "BF16": 2, "I16": 2, "U16": 2}
_PERMANENT: dict[str, object] = {"permanent": True}


def fetch_manifest(hub: HubEndpoint, name: str) -> Manifest:
    """Resolve `org/name[@revision]` to a commit and return its manifest.

    Raises:
        ExoError: the hub rejects the request, or the repository has no runnable model.
    """
    manifest, weight_map = _list_files(hub, name)
    if len(set(weight_map.values())) < 2:
        return manifest
    model_config = _fetch_json(
        hub, name, _file_url_path(manifest.repository, manifest.commit, CONFIG), _MAX_CONFIG_BYTES
    )
    is_shardable = is_known_architecture(model_config) and has_native_weights(model_config, manifest.files.__contains__)
    return replace(manifest, layers=layers_by_file(weight_map)) if is_shardable else manifest


def _list_files(hub: HubEndpoint, name: str) -> tuple[Manifest, dict[str, str]]:
    """Return a repository's manifest, without layers, and its map of weight names to files."""
    repository, _, revision = name.partition("@")
    response = _fetch_json(
        hub, name, f"/api/models/{repository}/revision/{revision or 'main'}?blobs=true", _MAX_LISTING_BYTES
    )
    try:
        commit, siblings = str(response["sha"]), cast("list[dict[str, Any]]", response["siblings"])
        entries = {str(entry["rfilename"]): entry for entry in siblings if is_safe_filename(str(entry["rfilename"]))}
        if not is_safe_filename(commit):  # mirrors may use IDs that are not git hashes
            raise ValueError
    except (KeyError, TypeError, ValueError):
        raise BadDataError(
            f"the hub at {hub.address} returned an invalid file list for {name}", details=_PERMANENT
        ) from None
    index = (
        _fetch_json(hub, name, _file_url_path(repository, commit, INDEX), _MAX_INDEX_BYTES)
        if INDEX in entries
        else None
    )
    weights = _require_weight_files(name, entries, index)
    files, hashes = dict[str, int](), dict[str, str]()
    for file in sorted(file for file in entries if is_auxiliary_file(file) or is_code_file(file) or file in weights):
        files[file], hashes[file] = _parse_size_and_hash(entries[file]) or _fetch_size_and_hash(
            hub, name, _file_url_path(repository, commit, file)
        )
    weight_map = cast("dict[object, object]", index["weight_map"]) if index else {}
    if set(map(str, weight_map.values())) != set(weights):
        weight_map = {}  # A stale index cannot tell which files a shard needs.
    return Manifest(repository, commit, files, hashes), {str(weight): str(file) for weight, file in weight_map.items()}


def fetch_card_metadata(hub: HubEndpoint, name: str) -> dict[str, object]:
    """Fetch the inputs of a model card. Read the tokenizer config only if the repository contains code."""
    manifest, _ = _list_files(hub, name)

    def fetch_json_file(file: str) -> dict[str, object]:
        return _fetch_json(hub, name, _file_url_path(manifest.repository, manifest.commit, file), _MAX_CONFIG_BYTES)

    model_config, has_code = fetch_json_file(CONFIG), any(map(is_code_file, manifest.files))
    remote_code = requires_remote_code(
        model_config, fetch_json_file(TOKENIZER) if has_code and TOKENIZER in manifest.files else {}
    )
    weight_bytes = sum(size for file, size in manifest.files.items() if file.endswith(".safetensors"))
    return {"config": model_config, "weight_bytes": weight_bytes, "commit": manifest.commit, "own_code": remote_code}


def search_models(hub: HubEndpoint, query: str) -> dict[str, object]:
    """Search the hub for MLX models by name, most downloaded first."""
    search_terms = re.sub(r"[^\w.-]+", " ", query).strip()
    expand = "&expand=".join(("", "downloads", "gated", "safetensors"))
    path = f"/api/models?filter=mlx&search={search_terms}&sort=downloads&limit={_MAX_SEARCH_RESULTS}{expand}"
    try:
        response = parse_json_object(b'{"models": %b}' % hub.read("the hub", path, _MAX_SEARCH_BYTES), "the response")[
            "models"
        ]
        entries = cast("list[dict[str, Any]]", response)
        models = [_parse_search_result(entry) for entry in entries[:_MAX_SEARCH_RESULTS]]
    except (KeyError, TypeError, ValueError, NotFoundError):
        raise BadDataError(f"the hub at {hub.address} does not support search", details=_PERMANENT) from None
    return {"models": models}


def _parse_search_result(entry: Mapping[str, Any]) -> dict[str, object]:
    """Summarize one search hit, computing its size from the parameter counts per dtype if present."""
    repository, downloads = str(entry["id"]), entry.get("downloads")
    match entry.get("safetensors"):
        case {"parameters": dict(counts)} if all(isinstance(count, int) for count in counts.values()):
            size = sum(count * _DTYPE_BYTES.get(str(dtype), 1) for dtype, count in counts.items())
        case _:
            size = None
    return {
        "repository": repository,
        "bytes": size,
        "downloads": downloads if isinstance(downloads, int) else None,
        "gated": bool(entry.get("gated")),
    }


def _require_weight_files(name: str, files: Mapping[str, object], index: Mapping[str, object] | None) -> list[str]:
    try:
        weights = select_weight_files(files, index)
    except ValueError as error:
        raise BadDataError(f"{name}: {error}", details=_PERMANENT) from None
    if missing := [file for file in weights if file not in files]:
        raise BadDataError(f"{name} is missing {missing[0]}, which its index lists", details=_PERMANENT)
    if not weights or CONFIG not in files:
        raise NotFoundError(
            f"{name} has no safetensors weights with a {CONFIG}",
            "look for a repository in mlx-lm format, e.g. in mlx-community",
            details=_PERMANENT,
        )
    return weights


def _parse_size_and_hash(entry: Mapping[str, Any]) -> tuple[int, str] | None:
    """Return the size and hash in a listing entry, or None if a mirror omits them."""
    match entry:
        case {"lfs": {"sha256": str(sha256), "size": int(size)}}:
            return size, sha256.lower()
        case {"size": int(size), "blobId": str(blob)}:
            return size, blob.lower()
        case _:
            return None


def _fetch_size_and_hash(hub: HubEndpoint, name: str, path: str) -> tuple[int, str]:
    """Read a file's size and hash (or ETag) from its response headers."""

    def read_headers() -> tuple[int | None, str]:
        with hub.get(name, path) as response:
            return response.total_bytes, parse_etag(response.hub_headers)

    size, version = hub.with_retries(name, read_headers)
    if size is None:
        raise BadDataError(f"the hub at {hub.address} did not report the size of {path}", details=_PERMANENT)
    return size, version if re.fullmatch(r"[0-9a-f]{64}", version) else f"etag:{version}"


def _file_url_path(repository: str, commit: str, file: str) -> str:
    return f"/{repository}/resolve/{commit}/{file}"


def _fetch_json(hub: HubEndpoint, name: str, path: str, limit_bytes: int) -> dict[str, object]:
    try:
        return parse_json_object(hub.read(name, path, limit_bytes), path.rpartition("/")[2])
    except ValueError as error:
        raise BadDataError(f"{name}: {error}", details=_PERMANENT) from None


_CHUNK_BYTES = 1 << 20
_PROGRESS_INTERVAL_SECONDS = 0.1
_MIN_PROGRESS_BYTES = 1 << 16


class ProgressTracker:
    """Total download progress of a model, reported monotonically and at most ten times per second."""

    def __init__(
        self, total_bytes: int, downloaded: Mapping[str, int], on_progress: Callable[[int, int], None]
    ) -> None:
        """Report the initial progress. `on_progress(downloaded, total)` may later be called from any thread."""
        self._total, self._downloaded, self._on_progress = total_bytes, dict(downloaded), on_progress
        self._lock, self._reported_at = threading.Lock(), 0.0
        self.peak_bytes = min(sum(self._downloaded.values()), total_bytes)
        on_progress(self.peak_bytes, total_bytes)

    def has_advanced(self, previous_bytes: int) -> bool:
        """Return whether enough data arrived to reset the retry count; a few bytes per connection do not qualify."""
        return self.peak_bytes - previous_bytes >= min(_MIN_PROGRESS_BYTES, (self._total - previous_bytes) // 8)

    def update(self, file: str, count: int) -> None:
        """Set the downloaded byte count of `file`."""
        with self._lock:
            self._downloaded[file] = count
            downloaded = min(sum(self._downloaded.values()), self._total)
            if downloaded > self.peak_bytes:
                self.peak_bytes = downloaded
                if time.monotonic() - self._reported_at >= _PROGRESS_INTERVAL_SECONDS or downloaded == self._total:
                    self._reported_at = time.monotonic()
                    self._on_progress(downloaded, self._total)


class FileDownload:
    """The resumable download of one file. It restarts once if the content does not match the manifest."""

    def __init__(
        self, hub: HubEndpoint, manifest: Manifest, file: str, folder: Path, progress: ProgressTracker
    ) -> None:
        """Prepare the download without doing any I/O."""
        self._hub, self._manifest, self._file, self._folder, self._progress = hub, manifest, file, folder, progress
        self._hash = manifest.hashes.get(file, "")
        self._path = f"/{manifest.repository}/resolve/{manifest.commit}/{file}"

    def run(self, copy: Path | None) -> None:
        """Download and verify the file, first trying the local `copy`, which may have different content.

        Raises:
            ExoError: the download failed; `details["permanent"]` is false if a retry may succeed.
            OSError: the file cannot be written. Partial data is kept.
        """
        reason = None
        for source in (copy, None):
            with closing(PartialFile(self._manifest, self._file, self._folder)) as target:
                reason = self._download_remainder(target, source)
                if target.finish():
                    return
            self._progress.update(self._file, 0)
        message = f"{self._manifest.repository}: {self._file} {reason or 'failed checksum verification'} (2 attempts)"
        hint = f"curl -sSIL {self._hub.address}{self._path}  # on the downloading node"
        raise FailedError(message, hint, code="damaged", details={"permanent": True})

    def _download_remainder(self, target: PartialFile, copy: Path | None) -> str | None:
        """Download the missing bytes with retries. Return the reason if the file must be restarted, else None."""
        self._progress.update(self._file, target.offset)
        if copy is not None and not target.offset:
            with copy.open("rb") as source:
                for chunk in iter(lambda: source.read(_CHUNK_BYTES), b""):
                    self._write(target, chunk)
        retrier, peak_bytes = self._hub.new_retrier(self._manifest.repository), self._progress.peak_bytes
        while target.offset < target.size:
            try:
                if reason := self._download_once(target):
                    return reason
            except TransientError as error:
                if error.status == 416:
                    return "cannot be resumed"
                retrier.back_off(error, made_progress=self._progress.has_advanced(peak_bytes))
                peak_bytes = self._progress.peak_bytes
        return None

    def _download_once(self, target: PartialFile) -> str | None:
        """Append the body of one request to `target`. Return the reason if the response does not match, else None."""
        with self._hub.get(
            self._manifest.repository, self._path, f"{target.offset}-" if target.offset else ""
        ) as response:
            if response.start_offset not in {0, target.offset}:
                return "cannot be resumed"
            if response.total_bytes not in {None, target.size} or etag_conflicts(
                self._hash, parse_etag(response.hub_headers)
            ):
                return "does not match the hub's file list"
            if response.start_offset < target.offset:
                target.reset()
                self._progress.update(self._file, 0)
            for chunk in self._iter_chunks(response, target):
                self._write(target, chunk)
        return None

    def _iter_chunks(self, response: HubResponse, target: PartialFile) -> Iterator[bytes]:
        """Yield chunks until the file is complete. Raises TransientError if the connection closes or is too slow."""
        policy, window_start, window_offset = self._hub.retry_policy, time.monotonic(), target.offset
        while target.offset < target.size:
            if not (chunk := response.read()):
                position = f"{target.offset} of {target.size} bytes of {self._file}"
                raise TransientError(f"the connection was closed at {position}")
            yield chunk
            if (now := time.monotonic()) - window_start >= policy.slow_seconds:
                if (received := target.offset - window_offset) < policy.slow_bytes:
                    raise TransientError(
                        f"{self._file}: download too slow ({received} bytes in {now - window_start:.0f} s)"
                    )
                window_start, window_offset = now, target.offset

    def _write(self, target: PartialFile, chunk: bytes) -> None:
        target.write(chunk)
        self._progress.update(self._file, target.offset)


ProgressCallback = Callable[[int, int], None]
# Matches the default of huggingface_hub.
_MAX_CONCURRENT_DOWNLOADS = 8
_LOCK_POLL_SECONDS = 0.25


def download_model(
    hub: HubEndpoint,
    name: str,
    folder: Path,
    copies: list[Path],
    on_progress: ProgressCallback,
    selection: FileSelection = FULL_MODEL,
) -> None:
    """Download the selected files of `org/name[@revision]` into `folder`, reusing files from the `copies` directories.

    One process downloads at a time; others wait and report its progress. Reported progress never decreases.

    Raises:
        ExoError: the download failed; `details["permanent"]` is false if a retry may succeed.
        OSError: a file cannot be written. Partial data is kept for resuming.
    """
    if folder.is_symlink():
        raise FailedError(f"cannot download into {folder}: it is a symlink", details={"permanent": True})
    folder.mkdir(parents=True, exist_ok=True)
    with _wait_for_lock(folder, selection, on_progress):
        if (full_manifest := _resumable_manifest(folder, name)) is None:
            full_manifest = fetch_manifest(hub, name)
            prepare_download(full_manifest, folder)
        manifest, missing = full_manifest.select(selection), missing_files(folder, selection)
        downloaded = {
            file: file_size(partial_path(folder, file) if file in missing else folder / file) for file in manifest.files
        }
        needed, free = manifest.total_bytes - sum(downloaded.values()), shutil.disk_usage(folder).free
        if needed > free:
            raise no_space_error(name, folder, f"needs {needed} more bytes, {free} available")
        progress = ProgressTracker(manifest.total_bytes, downloaded, on_progress)

        def download_file(file: str) -> None:
            local_copies = (copy / file for copy in copies if file_size(copy / file) == manifest.files[file] > 0)
            FileDownload(hub, manifest, file, folder, progress).run(next(local_copies, None))

        pool = ThreadPoolExecutor(_MAX_CONCURRENT_DOWNLOADS)
        try:
            # Start with small files so that repository-wide errors surface early.
            for future in as_completed(
                [pool.submit(download_file, file) for file in sorted(missing, key=manifest.files.__getitem__)]
            ):
                future.result()
        finally:
            # After a failure the process exits, so do not wait for the other downloads.
            pool.shutdown(wait=False, cancel_futures=True)


def no_space_error(name: str, folder: Path | None, reason: str) -> FailedError:
    """Build the error for insufficient disk space."""
    details: dict[str, object] = {"permanent": True, "path": str(folder)}
    return FailedError(
        f"not enough disk space for {name} in {folder}: {reason}", f"df -h {folder}", code="no_space", details=details
    )


@contextmanager
def _wait_for_lock(folder: Path, selection: FileSelection, on_progress: ProgressCallback) -> Iterator[None]:
    """Acquire and hold the directory lock, reporting the current holder's progress while polling for it."""
    with ExitStack() as stack:
        reported = -1
        while True:
            try:
                stack.enter_context(lock_model_folder(folder))
                break
            except BlockingIOError:
                full_manifest = read_manifest(folder)
                if (
                    full_manifest
                    and (downloaded := count_downloaded_bytes(folder, manifest := full_manifest.select(selection)))
                    > reported
                ):
                    on_progress(downloaded, manifest.total_bytes)
                    reported = downloaded
                time.sleep(_LOCK_POLL_SECONDS)
        yield


def _resumable_manifest(folder: Path, name: str) -> Manifest | None:
    """Return the manifest of an earlier download, unless `name` requests a different revision."""
    manifest, revision = read_manifest(folder), name.partition("@")[2]
    return manifest if manifest and revision in {"", manifest.commit} else None
