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
    Need,
    has_own_code,
    has_plain_weights,
    is_code,
    is_known,
    layers_by_file,
)
from exo_cli.engine.store.files import (
    CONFIG,
    EVERYTHING,
    INDEX,
    TOKENIZER,
    is_beside_weights,
    missing_files,
    weights_among,
)
from exo_cli.engine.store.hub.http import Answer, Endpoint, PassingError
from exo_cli.engine.store.manifest import (
    Growing,
    Manifest,
    begin,
    bytes_here,
    contradicts,
    held,
    is_plain,
    partial_of,
    read_manifest,
    size_of,
    told_by,
)
from exo_cli.engine.system.files import parsed_json

_LIST_BYTES = 1 << 26
_INDEX_BYTES = 1 << 26
_CONFIG_BYTES = 1 << 22
_FOUND_BYTES = 1 << 22
_FOUND_MOST = 30
_WIDTHS = {"F64": 8, "I64": 8, "U64": 8, "F32": 4, "I32": 4, "U32": 4, "F16": 2, "BF16": 2, "I16": 2, "U16": 2}
_PERMANENT: dict[str, object] = {"permanent": True}


def listing(hub: Endpoint, name: str) -> Manifest:
    """Resolve `org/name[@revision]` to a commit and return its manifest.

    Raises:
        ExoError: the hub rejects the request, or the repository has no runnable model.
    """
    manifest, weight_map = _listed(hub, name)
    if len(set(weight_map.values())) < 2:
        return manifest
    model_config = _json(hub, name, _path(manifest.repository, manifest.commit, CONFIG), _CONFIG_BYTES)
    is_shardable = is_known(model_config) and has_plain_weights(model_config, manifest.files.__contains__)
    return replace(manifest, layers=layers_by_file(weight_map)) if is_shardable else manifest


def _listed(hub: Endpoint, name: str) -> tuple[Manifest, dict[str, str]]:
    """Return a repository's manifest, without layers, and its map of weight names to files."""
    repository, _, revision = name.partition("@")
    response = _json(hub, name, f"/api/models/{repository}/revision/{revision or 'main'}?blobs=true", _LIST_BYTES)
    try:
        commit, siblings = str(response["sha"]), cast("list[dict[str, Any]]", response["siblings"])
        entries = {str(entry["rfilename"]): entry for entry in siblings if is_plain(str(entry["rfilename"]))}
        if not is_plain(commit):  # mirrors may use IDs that are not git hashes
            raise ValueError
    except (KeyError, TypeError, ValueError):
        raise BadDataError(
            f"the hub at {hub.address} returned an invalid file list for {name}", details=_PERMANENT
        ) from None
    index = _json(hub, name, _path(repository, commit, INDEX), _INDEX_BYTES) if INDEX in entries else None
    weights = _weights(name, entries, index)
    files, hashes = dict[str, int](), dict[str, str]()
    for file in sorted(file for file in entries if is_beside_weights(file) or is_code(file) or file in weights):
        files[file], hashes[file] = _known(entries[file]) or _asked(hub, name, _path(repository, commit, file))
    weight_map = cast("dict[object, object]", index["weight_map"]) if index else {}
    if set(map(str, weight_map.values())) != set(weights):
        weight_map = {}  # A stale index cannot tell which files a shard needs.
    return Manifest(repository, commit, files, hashes), {str(weight): str(file) for weight, file in weight_map.items()}


def config(hub: Endpoint, name: str) -> dict[str, object]:
    """Fetch the inputs of a model card. Read the tokenizer config only if the repository contains code."""
    manifest, _ = _listed(hub, name)

    def read(file: str) -> dict[str, object]:
        return _json(hub, name, _path(manifest.repository, manifest.commit, file), _CONFIG_BYTES)

    model_config, has_code = read(CONFIG), any(map(is_code, manifest.files))
    remote_code = has_own_code(model_config, read(TOKENIZER) if has_code and TOKENIZER in manifest.files else {})
    weight_bytes = sum(size for file, size in manifest.files.items() if file.endswith(".safetensors"))
    return {"config": model_config, "weight_bytes": weight_bytes, "commit": manifest.commit, "own_code": remote_code}


def found(hub: Endpoint, words: str) -> dict[str, object]:
    """Search the hub for MLX models by name, most downloaded first."""
    search_terms = re.sub(r"[^\w.-]+", " ", words).strip()
    expand = "&expand=".join(("", "downloads", "gated", "safetensors"))
    path = f"/api/models?filter=mlx&search={search_terms}&sort=downloads&limit={_FOUND_MOST}{expand}"
    try:
        response = parsed_json(b'{"models": %b}' % hub.read("the hub", path, _FOUND_BYTES), "the response")["models"]
        entries = cast("list[dict[str, Any]]", response)
        models = [_found(entry) for entry in entries[:_FOUND_MOST]]
    except (KeyError, TypeError, ValueError, NotFoundError):
        raise BadDataError(f"the hub at {hub.address} does not support search", details=_PERMANENT) from None
    return {"models": models}


def _found(entry: Mapping[str, Any]) -> dict[str, object]:
    """Summarize one search hit, computing its size from the parameter counts per dtype if present."""
    repository, downloads = str(entry["id"]), entry.get("downloads")
    match entry.get("safetensors"):
        case {"parameters": dict(counts)} if all(isinstance(count, int) for count in counts.values()):
            size = sum(count * _WIDTHS.get(str(dtype), 1) for dtype, count in counts.items())
        case _:
            size = None
    return {
        "repository": repository,
        "bytes": size,
        "downloads": downloads if isinstance(downloads, int) else None,
        "gated": bool(entry.get("gated")),
    }


def _weights(name: str, files: Mapping[str, object], index: Mapping[str, object] | None) -> list[str]:
    try:
        weights = weights_among(files, index)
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


def _known(entry: Mapping[str, Any]) -> tuple[int, str] | None:
    """Return the size and hash in a listing entry, or None if a mirror omits them."""
    match entry:
        case {"lfs": {"sha256": str(sha256), "size": int(size)}}:
            return size, sha256.lower()
        case {"size": int(size), "blobId": str(blob)}:
            return size, blob.lower()
        case _:
            return None


def _asked(hub: Endpoint, name: str, path: str) -> tuple[int, str]:
    """Read a file's size and hash (or ETag) from its response headers."""

    def look() -> tuple[int | None, str]:
        with hub.ask(name, path) as response:
            return response.total_bytes, told_by(response.told)

    size, version = hub.patiently(name, look)
    if size is None:
        raise BadDataError(f"the hub at {hub.address} did not report the size of {path}", details=_PERMANENT)
    return size, version if re.fullmatch(r"[0-9a-f]{64}", version) else f"etag:{version}"


def _path(repository: str, commit: str, file: str) -> str:
    return f"/{repository}/resolve/{commit}/{file}"


def _json(hub: Endpoint, name: str, path: str, limit_bytes: int) -> dict[str, object]:
    try:
        return parsed_json(hub.read(name, path, limit_bytes), path.rpartition("/")[2])
    except ValueError as error:
        raise BadDataError(f"{name}: {error}", details=_PERMANENT) from None


_PIECE_BYTES = 1 << 20
_SAY_SECONDS = 0.1
_WORTH_BYTES = 1 << 16


class Progress:
    """Total download progress of a model, reported monotonically and at most ten times per second."""

    def __init__(self, total_bytes: int, here: Mapping[str, int], say: Callable[[int, int], None]) -> None:
        """Report the initial progress. `on_progress(downloaded, total)` may later be called from any thread."""
        self._total, self._here, self._say = total_bytes, dict(here), say
        self._lock, self._said_at = threading.Lock(), 0.0
        self.furthest = min(sum(self._here.values()), total_bytes)
        say(self.furthest, total_bytes)

    def has_moved(self, since: int) -> bool:
        """Return whether enough data arrived to reset the retry count; a few bytes per connection do not qualify."""
        return self.furthest - since >= min(_WORTH_BYTES, (self._total - since) // 8)

    def at(self, file: str, count: int) -> None:
        """Set the downloaded byte count of `file`."""
        with self._lock:
            self._here[file] = count
            downloaded = min(sum(self._here.values()), self._total)
            if downloaded > self.furthest:
                self.furthest = downloaded
                if time.monotonic() - self._said_at >= _SAY_SECONDS or downloaded == self._total:
                    self._said_at = time.monotonic()
                    self._say(downloaded, self._total)


class Transfer:
    """The resumable download of one file. It restarts once if the content does not match the manifest."""

    def __init__(self, hub: Endpoint, wanted: Manifest, file: str, folder: Path, progress: Progress) -> None:
        """Prepare the download without doing any I/O."""
        self._hub, self._wanted, self._file, self._folder, self._progress = hub, wanted, file, folder, progress
        self._hash = wanted.hashes.get(file, "")
        self._path = f"/{wanted.repository}/resolve/{wanted.commit}/{file}"

    def run(self, copy: Path | None) -> None:
        """Download and verify the file, first trying the local `copy`, which may have different content.

        Raises:
            ExoError: the download failed; `details["permanent"]` is false if a retry may succeed.
            OSError: the file cannot be written. Partial data is kept.
        """
        reason = None
        for source in (copy, None):
            with closing(Growing(self._wanted, self._file, self._folder)) as target:
                reason = self._fill(target, source)
                if target.finish():
                    return
            self._progress.at(self._file, 0)
        message = f"{self._wanted.repository}: {self._file} {reason or 'failed checksum verification'} (2 attempts)"
        hint = f"curl -sSIL {self._hub.address}{self._path}  # on the downloading node"
        raise FailedError(message, hint, code="damaged", details={"permanent": True})

    def _fill(self, target: Growing, copy: Path | None) -> str | None:
        """Download the missing bytes with retries. Return the reason if the file must be restarted, else None."""
        self._progress.at(self._file, target.here)
        if copy is not None and not target.here:
            with copy.open("rb") as source:
                for chunk in iter(lambda: source.read(_PIECE_BYTES), b""):
                    self._write(target, chunk)
        retrier, peak_bytes = self._hub.tries(self._wanted.repository), self._progress.furthest
        while target.here < target.size:
            try:
                if reason := self._receive(target):
                    return reason
            except PassingError as error:
                if error.status == 416:
                    return "cannot be resumed"
                retrier.failed(error, moved=self._progress.has_moved(peak_bytes))
                peak_bytes = self._progress.furthest
        return None

    def _receive(self, target: Growing) -> str | None:
        """Append the body of one request to `target`. Return the reason if the response does not match, else None."""
        with self._hub.ask(self._wanted.repository, self._path, f"{target.here}-" if target.here else "") as response:
            if response.start not in {0, target.here}:
                return "cannot be resumed"
            if response.total_bytes not in {None, target.size} or contradicts(self._hash, told_by(response.told)):
                return "does not match the hub's file list"
            if response.start < target.here:
                target.begin()
                self._progress.at(self._file, 0)
            for chunk in self._pieces(response, target):
                self._write(target, chunk)
        return None

    def _pieces(self, answer: Answer, target: Growing) -> Iterator[bytes]:
        """Yield chunks until the file is complete. Raises TransientError if the connection closes or is too slow."""
        policy, window_start, window_offset = self._hub.patience, time.monotonic(), target.here
        while target.here < target.size:
            if not (chunk := answer.read()):
                position = f"{target.here} of {target.size} bytes of {self._file}"
                raise PassingError(f"the connection was closed at {position}")
            yield chunk
            if (now := time.monotonic()) - window_start >= policy.slow_seconds:
                if (received := target.here - window_offset) < policy.slow_bytes:
                    raise PassingError(
                        f"{self._file}: download too slow ({received} bytes in {now - window_start:.0f} s)"
                    )
                window_start, window_offset = now, target.here

    def _write(self, target: Growing, piece: bytes) -> None:
        target.write(piece)
        self._progress.at(self._file, target.here)


Say = Callable[[int, int], None]
# Matches the default of huggingface_hub.
_AT_ONCE = 8
_LOOK_SECONDS = 0.25


def fetch(hub: Endpoint, name: str, folder: Path, copies: list[Path], say: Say, need: Need = EVERYTHING) -> None:
    """Download the selected files of `org/name[@revision]` into `folder`, reusing files from the `copies` directories.

    One process downloads at a time; others wait and report its progress. Reported progress never decreases.

    Raises:
        ExoError: the download failed; `details["permanent"]` is false if a retry may succeed.
        OSError: a file cannot be written. Partial data is kept for resuming.
    """
    if folder.is_symlink():
        raise FailedError(f"cannot download into {folder}: it is a symlink", details={"permanent": True})
    folder.mkdir(parents=True, exist_ok=True)
    with _alone(folder, need, say):
        if (full_manifest := _recorded(folder, name)) is None:
            full_manifest = listing(hub, name)
            begin(full_manifest, folder)
        manifest, missing = full_manifest.part(need), missing_files(folder, need)
        downloaded = {
            file: size_of(partial_of(folder, file) if file in missing else folder / file) for file in manifest.files
        }
        needed, free = manifest.total_bytes - sum(downloaded.values()), shutil.disk_usage(folder).free
        if needed > free:
            raise no_space(name, folder, f"needs {needed} more bytes, {free} available")
        progress = Progress(manifest.total_bytes, downloaded, say)

        def bring(file: str) -> None:
            local_copies = (copy / file for copy in copies if size_of(copy / file) == manifest.files[file] > 0)
            Transfer(hub, manifest, file, folder, progress).run(next(local_copies, None))

        pool = ThreadPoolExecutor(_AT_ONCE)
        try:
            # Start with small files so that repository-wide errors surface early.
            for future in as_completed(
                [pool.submit(bring, file) for file in sorted(missing, key=manifest.files.__getitem__)]
            ):
                future.result()
        finally:
            # After a failure the process exits, so do not wait for the other downloads.
            pool.shutdown(wait=False, cancel_futures=True)


def no_space(name: str, folder: Path | None, why: str) -> FailedError:
    """Build the error for insufficient disk space."""
    details: dict[str, object] = {"permanent": True, "path": str(folder)}
    return FailedError(
        f"not enough disk space for {name} in {folder}: {why}", f"df -h {folder}", code="no_space", details=details
    )


@contextmanager
def _alone(folder: Path, need: Need, say: Say) -> Iterator[None]:
    """Acquire and hold the directory lock, reporting the current holder's progress while polling for it."""
    with ExitStack() as stack:
        reported = -1
        while True:
            try:
                stack.enter_context(held(folder))
                break
            except BlockingIOError:
                full_manifest = read_manifest(folder)
                if (
                    full_manifest
                    and (downloaded := bytes_here(folder, manifest := full_manifest.part(need))) > reported
                ):
                    say(downloaded, manifest.total_bytes)
                    reported = downloaded
                time.sleep(_LOOK_SECONDS)
        yield


def _recorded(folder: Path, name: str) -> Manifest | None:
    """Return the manifest of an earlier download, unless `name` requests a different revision."""
    manifest, revision = read_manifest(folder), name.partition("@")[2]
    return manifest if manifest and revision in {"", manifest.commit} else None
