"""Resumable, verified downloads. Runs in the hub subprocess, which may be killed at any time."""

import hashlib
import shutil
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

import httpx2
from huggingface_hub.constants import MAX_HTTP_DOWNLOAD_SIZE

from exo_cli.engine.core.errors import PERMANENT, FailedError
from exo_cli.engine.core.hints import Hint, quote
from exo_cli.engine.core.lib.units import format_bytes
from exo_cli.engine.core.models.weight_files import FileSelection
from exo_cli.engine.store.files import FULL_MODEL, is_weight_file, missing_files
from exo_cli.engine.store.hub.endpoint import HubEndpoint, content_range
from exo_cli.engine.store.hub.metadata import MAX_CONCURRENT_REQUESTS, fetch_manifest, list_files
from exo_cli.engine.store.hub.preflight import check_config_and_tokenizer
from exo_cli.engine.store.hub.retry import TransientError
from exo_cli.engine.store.hub.xet import stream_xet_file
from exo_cli.engine.store.manifest import (
    Manifest,
    PartialFile,
    count_downloaded_bytes,
    etag_conflicts,
    file_size,
    is_checksum,
    lock_model_folder,
    partial_path,
    prepare_download,
    read_manifest,
)

_CHUNK_BYTES = 1 << 20
_PROGRESS_INTERVAL_SECONDS = 0.1
_MIN_PROGRESS_BYTES = 1 << 16
_MANIFEST_LOCK = threading.Lock()


class ProgressTracker:
    """Total download progress of a model, reported monotonically and at most ten times per second."""

    def __init__(
        self, total_bytes: int, downloaded: Mapping[str, int], on_progress: Callable[[int, int], None]
    ) -> None:
        """Report the initial progress. `on_progress(downloaded, total)` may later be called from any thread."""
        self._total = total_bytes
        self._downloaded = dict(downloaded)
        self._on_progress = on_progress
        self._lock = threading.Lock()
        self._reported_at = 0.0
        self.peak_bytes = min(sum(self._downloaded.values()), total_bytes)
        on_progress(self.peak_bytes, total_bytes)

    def has_advanced(self, previous_bytes: int) -> bool:
        """Return whether enough data has arrived since `previous_bytes` to reset the retry count.

        A few bytes per connection must not qualify. Near the end of a download, an eighth of the remainder does.
        """
        required_bytes = min(_MIN_PROGRESS_BYTES, (self._total - previous_bytes) // 8)
        return self.peak_bytes - previous_bytes >= max(1, required_bytes)

    def update(self, file: str, count: int) -> None:
        """Record that `count` bytes of a file have arrived. Report the total if it has reached a new peak."""
        with self._lock:
            self._downloaded[file] = count
            downloaded = min(sum(self._downloaded.values()), self._total)
            if downloaded <= self.peak_bytes:
                return
            self.peak_bytes = downloaded
            is_report_due = time.monotonic() - self._reported_at >= _PROGRESS_INTERVAL_SECONDS
            if is_report_due or downloaded == self._total:
                self._reported_at = time.monotonic()
                self._on_progress(downloaded, self._total)


class FileDownload:
    """The resumable download of one file. It restarts once if the content does not match the manifest."""

    def __init__(
        self, hub: HubEndpoint, manifest: Manifest, file: str, url: str, folder: Path, progress: ProgressTracker
    ) -> None:
        """Prepare the download without doing any I/O. `manifest` must be the full one, since it may be rewritten."""
        self._hub = hub
        self._manifest = manifest
        self._file = file
        self._folder = folder
        self._progress = progress
        self._hash = manifest.hashes.get(file, "")
        self._url = url
        self._next_attempt_tries_xet = is_weight_file(file)

    def run(self, copy: Path | None) -> None:
        """Download and verify the file, in up to two attempts. The first attempt may reuse the local `copy`.

        Raises:
            ExoError: the download failed; `details["permanent"]` is false if a retry may succeed.
            OSError: the file cannot be written. Partial data is kept.
        """
        can_verify_copy = is_checksum(self._hash)  # A hub mirror may give an ETag in place of a checksum.
        problem = self._attempt_download(copy if can_verify_copy else None)
        if problem:
            problem = self._attempt_download(copy=None)
        if problem:
            message = f"{self._manifest.repository}: {self._file} {problem} (2 attempts)"
            hint = Hint(f"curl -sSIL {quote(self._url)}", "on the downloading node")
            raise FailedError(message, hint, code="damaged", details=PERMANENT)

    def _attempt_download(self, copy: Path | None) -> str | None:
        """Download the file and return None. If the data is wrong or incomplete, delete it and return the reason."""
        with closing(PartialFile(self._manifest, self._file, self._folder)) as target:
            transfer_problem = self._download_remainder(target, copy)
            is_complete = target.offset == target.size
            if is_complete and not is_checksum(self._hash):  # A hub mirror may give only an ETag.
                self._add_checksum_to_manifest()
            if target.finish():  # This moves a good file into place, and deletes a bad one.
                return None
        self._progress.update(self._file, 0)
        return transfer_problem or "failed checksum verification"

    def _add_checksum_to_manifest(self) -> None:
        """Add the file's SHA-256, which the mirror omitted, to the manifest, so that it can be verified and shared."""
        with partial_path(self._folder, self._file).open("rb") as stream:
            checksum = hashlib.file_digest(stream, "sha256").hexdigest()
        with _MANIFEST_LOCK:
            self._manifest.hashes[self._file] = checksum
            self._manifest.write(self._folder)

    def _download_remainder(self, target: PartialFile, copy: Path | None) -> str | None:
        """Fill `target`: from the local `copy` if nothing has been downloaded yet, then from the hub with retries.

        Return None on success, or the reason why the file must be restarted.
        """
        self._progress.update(self._file, target.offset)
        if copy is not None and not target.offset:
            with copy.open("rb") as source:
                while chunk := source.read(_CHUNK_BYTES):
                    self._write(target, chunk)
        retrier = self._hub.new_retrier(self._manifest.repository)
        peak_bytes = self._progress.peak_bytes
        while target.offset < target.size:
            try:
                if reason := self._download_once(target):
                    return reason
            except TransientError as error:
                if error.status == 416:  # Range Not Satisfiable
                    return "cannot be resumed"
                retrier.back_off(error, made_progress=self._progress.has_advanced(peak_bytes))
                peak_bytes = self._progress.peak_bytes
        return None

    def _download_once(self, target: PartialFile) -> str | None:
        """Append one Xet or HTTP transfer to `target`. Return the reason if the file must be restarted, else None.

        Raises:
            TransientError: the transfer failed, or ended before the file was complete.
        """
        this_attempt_tries_xet = self._next_attempt_tries_xet
        # Firewalls may block the Xet hosts, so later attempts use HTTP, unless the file is too large for HTTP.
        self._next_attempt_tries_xet = target.size > MAX_HTTP_DOWNLOAD_SIZE
        xet_file = self._hub.find_xet_file(self._manifest.repository, self._url) if this_attempt_tries_xet else None
        if xet_file:
            file_hash, token_url = xet_file
            with closing(stream_xet_file(self._hub, file_hash, token_url, target.offset, target.size)) as chunks:
                for chunk in chunks:
                    self._write(target, chunk)
        else:
            restart_reason = self._download_over_http(target)
            if restart_reason:
                return restart_reason
        if target.offset < target.size:
            raise TransientError(f"the connection was closed at {target.offset} of {target.size} bytes of {self._file}")
        return None

    def _download_over_http(self, target: PartialFile) -> str | None:
        """Append one response body to `target`. Return the reason if the file must be restarted, else None."""
        byte_range = f"{target.offset}-" if target.offset else ""
        with self._hub.get(self._manifest.repository, self._url, byte_range) as response:
            start, total_bytes = content_range(response)
            if start not in {0, target.offset}:
                return "cannot be resumed"
            if total_bytes not in {None, target.size} or etag_conflicts(self._hash, self._hub.etag(response)):
                return "does not match the hub's file list"
            if start != target.offset:  # The server ignored the range and sends the whole file.
                target.reset()
                self._progress.update(self._file, 0)
            with suppress(httpx2.RemoteProtocolError):  # the caller reports where the connection closed
                for chunk in self._iter_chunks(response, target):
                    self._write(target, chunk)
        return None

    def _iter_chunks(self, response: httpx2.Response, target: PartialFile) -> Iterator[bytes]:
        """Yield chunks until the body ends or exceeds the file. Raises TransientError if the connection is too slow."""
        policy = self._hub.retry_policy
        window_start = time.monotonic()
        window_offset = target.offset
        for chunk in response.iter_bytes():
            if target.offset > target.size:
                return
            yield chunk
            now = time.monotonic()
            elapsed = now - window_start
            if elapsed < policy.slow_seconds:
                continue
            received = target.offset - window_offset
            if received < policy.slow_bytes:
                raise TransientError(f"{self._file}: download too slow ({received} bytes in {elapsed:.0f} s)")
            window_start = now
            window_offset = target.offset

    def _write(self, target: PartialFile, chunk: bytes) -> None:
        target.write(chunk)
        self._progress.update(self._file, target.offset)


ProgressCallback = Callable[[int, int], None]
_LOCK_POLL_SECONDS = 0.25


def download_model(
    hub: HubEndpoint,
    name: str,
    folder: Path,
    copies: list[Path],
    on_progress: ProgressCallback,
    selection: FileSelection = FULL_MODEL,
) -> None:
    """Download the selected files of the model `name` into `folder`, reusing files from the `copies` directories.

    One process downloads at a time; others wait and report its progress. Reported progress never decreases.

    Raises:
        ExoError: the download failed; `details["permanent"]` is false if a retry may succeed.
        OSError: a file cannot be written. Partial data is kept for resuming.
    """
    if folder.is_symlink():
        raise FailedError(f"cannot download into {folder}: it is a symlink", details=PERMANENT)
    folder.mkdir(parents=True, exist_ok=True)
    with _wait_for_lock(folder, selection, on_progress):
        full_manifest = _resumable_manifest(folder, name)
        if full_manifest is None or (selection.projector and not full_manifest.projector_file):
            full_manifest = fetch_manifest(hub, name, projector=selection.projector)
            prepare_download(full_manifest, folder)

        manifest = full_manifest.select(selection)
        missing = missing_files(folder, selection)
        downloaded = {
            file: file_size(partial_path(folder, file) if file in missing else folder / file) for file in manifest.files
        }
        _check_disk_space(name, folder, manifest.total_bytes - sum(downloaded.values()))
        progress = ProgressTracker(manifest.total_bytes, downloaded, on_progress)
        urls = _find_urls(hub, name, manifest, missing)

        def download_file(file: str) -> None:
            size = manifest.files[file]
            local_copies = (copy / file for copy in copies if size > 0 and file_size(copy / file) == size)
            FileDownload(hub, full_manifest, file, urls[file], folder, progress).run(copy=next(local_copies, None))

        # The small files come first, so that a model that cannot load is refused before its weights are downloaded.
        weights = sorted(filter(is_weight_file, missing), key=lambda file: manifest.files[file])  # By size.
        small_files = [file for file in missing if file not in weights]
        download_concurrently(download_file, small_files)
        if weights and not manifest.gguf_file:
            check_config_and_tokenizer(manifest.repository, folder, trusts_code=selection.code)
        download_concurrently(download_file, weights)


def _find_urls(hub: HubEndpoint, name: str, manifest: Manifest, files: Collection[str]) -> dict[str, str]:
    """Return the download URLs of the hub model `name` by file name, for at least the manifest's `files`."""
    urls = {file: hub.file_url(name, manifest.commit, file) for file in files}
    if files and manifest.gguf_file:
        # The manifest lists `Q8_0/model.gguf` as `model.gguf`, so overwrite the URLs with those from the hub's listing.
        needs_projector = manifest.projector_file in files
        urls |= list_files(hub, f"{manifest.repository}@{manifest.commit}", projector=needs_projector).urls
    return urls


def _check_disk_space(name: str, folder: Path, needed_bytes: int) -> None:
    free_bytes = shutil.disk_usage(folder).free
    if needed_bytes > free_bytes:
        reason = f"needs {format_bytes(needed_bytes)}, {format_bytes(free_bytes)} available"
        raise no_space_error(name, folder, reason, needed_bytes - free_bytes)


def download_concurrently(download_file: Callable[[str], None], files: list[str]) -> None:
    """Call `download_file` for each file in a thread pool, and raise the first error."""
    pool = ThreadPoolExecutor(MAX_CONCURRENT_REQUESTS)
    try:
        for future in as_completed([pool.submit(download_file, file) for file in files]):
            future.result()
    finally:
        # After a failure the process exits, so do not wait for the other downloads.
        pool.shutdown(wait=False, cancel_futures=True)


def no_space_error(name: str, folder: Path | None, reason: str, missing_bytes: int = 0) -> FailedError:
    """Build the error for insufficient disk space. `missing_bytes` is the shortfall, if known."""
    details: dict[str, object] = {"permanent": True, "path": str(folder)}
    if missing_bytes:
        details["missing_bytes"] = missing_bytes
    return FailedError(
        f"not enough disk space for {name} in {folder}: {reason}",
        f"df -h {quote(folder)}",
        code="no_space",
        details=details,
    )


@contextmanager
def _wait_for_lock(folder: Path, selection: FileSelection, on_progress: ProgressCallback) -> Iterator[None]:
    """Acquire and hold the directory lock, reporting the current holder's progress while polling for it."""
    with ExitStack() as stack:
        reported_bytes = -1
        while True:
            try:
                stack.enter_context(lock_model_folder(folder))
                break
            except BlockingIOError:
                if full_manifest := read_manifest(folder):
                    manifest = full_manifest.select(selection)
                    downloaded_bytes = count_downloaded_bytes(folder, manifest)
                    if downloaded_bytes > reported_bytes:
                        reported_bytes = downloaded_bytes
                        on_progress(downloaded_bytes, manifest.total_bytes)
                time.sleep(_LOCK_POLL_SECONDS)
        yield


def _resumable_manifest(folder: Path, name: str) -> Manifest | None:
    """Return the manifest of an earlier download, unless `name` requests a different revision."""
    manifest = read_manifest(folder)
    revision = name.partition("@")[2]
    return manifest if manifest and revision in {"", manifest.commit} else None
