"""Download a model's skeleton: its small files, and of each weight file only the safetensors header."""

from pathlib import Path

from exo_cli.engine.core.errors import BadDataError
from exo_cli.engine.store.files import (
    MAX_HEADER_BYTES,
    NESTED_TOKENIZER_FILES,
    is_auxiliary_file,
    safetensors_data_bytes,
)
from exo_cli.engine.store.hub.download import FileDownload, ProgressTracker, download_concurrently
from exo_cli.engine.store.hub.endpoint import HubEndpoint
from exo_cli.engine.store.hub.metadata import list_files
from exo_cli.engine.store.hub.retry import TransientError
from exo_cli.engine.store.manifest import create_subfolder
from exo_cli.engine.system.filesystem.files import parse_json_object

_LENGTH_PREFIX_BYTES = 8
_FIRST_READ_BYTES = 1 << 18
"""Enough for the headers of 2,000 tensors, so that a weight file nearly always takes one request."""


def download_skeleton(hub: HubEndpoint, name: str, folder: Path) -> dict[str, object]:
    """Write the skeleton of `org/name@commit` into the empty directory `folder`.

    Raises:
        ExoError: a request failed. The code is `bad_model` if a weight file is damaged on the hub.
    """
    listing = list_files(hub, name)
    manifest = listing.manifest
    progress = ProgressTracker(manifest.total_bytes, {}, lambda *_: None)

    def download(file: str) -> None:
        if is_auxiliary_file(file):
            FileDownload(hub, manifest, file, listing.urls[file], folder, progress).run(copy=None)
        elif file.endswith(".safetensors"):
            try:
                (folder / file).write_bytes(_fetch_header(hub, name, listing.urls[file], manifest.files[file]))
            except ValueError as error:
                raise BadDataError(f"{file} is damaged on the hub: {error}", code="bad_model") from None

    files = [file for file in manifest.files if "/" not in file or file in NESTED_TOKENIZER_FILES]
    for file in files:
        create_subfolder(folder, file)
    download_concurrently(download, files)
    return {"folder": str(folder)}


def _fetch_header(hub: HubEndpoint, name: str, url: str, size: int) -> bytes:
    """Download the length prefix and header of a safetensors file of `size` bytes. Raises ValueError if invalid."""
    head = b""
    if size:  # An empty file has no range to request.
        head = hub.with_retries(name, lambda: _fetch_start(hub, name, url, min(size, _FIRST_READ_BYTES)))
    header_end = _LENGTH_PREFIX_BYTES + int.from_bytes(head[:_LENGTH_PREFIX_BYTES], "little")
    if header_end > min(size, MAX_HEADER_BYTES):
        raise ValueError("it has no safetensors header")
    if len(head) < header_end:  # A long header takes a second request.
        head = hub.with_retries(name, lambda: _fetch_start(hub, name, url, header_end))
    head = head[:header_end]
    header = parse_json_object(head[_LENGTH_PREFIX_BYTES:], "header")
    expected_size = header_end + safetensors_data_bytes(header)
    if expected_size > size:
        raise ValueError(f"it has {size} of {expected_size} bytes")
    return head


def _fetch_start(hub: HubEndpoint, name: str, url: str, n_bytes: int) -> bytes:
    head = bytearray()
    with hub.get(name, url, f"0-{n_bytes - 1}") as response:
        for chunk in response.iter_bytes():
            head += chunk
            if len(head) > n_bytes:  # Some mirrors ignore the range.
                break
    if len(head) < n_bytes:
        raise TransientError("the connection was closed")
    return bytes(head[:n_bytes])
