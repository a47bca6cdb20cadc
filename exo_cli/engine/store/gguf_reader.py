"""Read the headers of a GGUF model from disk, including every part of a split model."""

import re
from collections.abc import Collection
from functools import lru_cache
from pathlib import Path

from exo_cli.engine.core.models.gguf_header import Header, ShortHeaderError, parse_header
from exo_cli.engine.store.files import gguf_parts
from exo_cli.engine.system.filesystem.file_identity import FileIdentity, identify_file

_FIRST_READ_BYTES, MAX_HEADER_BYTES = 1 << 22, 1 << 26


def read_headers(file: Path) -> dict[Path, Header]:
    """Return the header of each part of a model, in order. `file` is its first or only part.

    Raises:
        OSError: a part cannot be read.
        ValueError: a part is missing, damaged or belongs to another model.
    """
    first_header = read_cached_header(file)
    n_parts = first_header.metadata.get("split.count")
    if not isinstance(n_parts, int) or n_parts < 2:
        return {file: first_header}

    # The other parts are found by name or in Ollama's manifest, so this must be the first part.
    name_match = re.fullmatch(rf"(.*)-\d{{5}}-of-{n_parts:05}\.gguf", file.name)
    stem = name_match[1] if name_match else "NAME"
    first_name = f"{stem}-00001-of-{n_parts:05}.gguf"
    is_later_part = bool(first_header.metadata.get("split.no"))  # Parts are numbered from 0.
    if is_later_part:
        raise ValueError(f"not the first part of a split GGUF: use {first_name}")
    parts = gguf_parts(file)
    if len(parts) != n_parts and file.parent.name == "blobs":
        raise ValueError("Ollama's manifests do not tell which parts follow this first part of a split GGUF")
    if len(parts) != n_parts or parts[0] != file:
        raise ValueError(f"the first part of a split GGUF must be named {first_name}")

    headers = {file: first_header}
    n_tensors = first_header.metadata.get("split.tensors.count")
    for index, part in enumerate(parts[1:], 1):
        if not part.is_file():
            raise ValueError(f"part {index + 1} of {n_parts} is missing: {part.name}")
        try:
            headers[part] = read_cached_header(part)
        except ValueError as error:
            raise ValueError(f"{part.name}: {error}") from error
        if headers[part].metadata.get("split.no") != index:
            raise ValueError(f"{part.name} is not part {index + 1} of this model")
    tensor_names = {tensor.name for header in headers.values() for tensor in header.tensors}
    if len(tensor_names) != n_tensors:
        raise ValueError(f"the {n_parts} parts hold {len(tensor_names)} tensors, expected {n_tensors!a:.40}")
    return headers


def read_header(file: Path, arrays: Collection[str] = ()) -> Header:
    """Read ever more of a file until its header parses. Include the full contents of the named metadata arrays."""
    read_bytes = _FIRST_READ_BYTES
    while True:
        with file.open("rb") as stream:
            head = stream.read(read_bytes)
        try:
            return parse_header(head, file.stat().st_size, arrays)
        except ShortHeaderError:
            if read_bytes >= MAX_HEADER_BYTES:
                raise
            read_bytes *= 4


def read_cached_header(file: Path) -> Header:
    """Like `read_header`, but read a file again only after it has changed."""
    return _read_header_memoized(file, identify_file(file))


@lru_cache(maxsize=128)
def _read_header_memoized(file: Path, _identity: FileIdentity) -> Header:
    # Cached because skipping over the vocabulary takes about 0.1 s.
    return read_header(file)
