"""The directory and file names of cached GGUF conversions, which runners write."""

import hashlib
import re
from pathlib import Path

from exo_cli.engine.system.filesystem.file_identity import identify_file
from exo_cli.engine.system.filesystem.files import remove_files

_FORMAT_VERSION = 4
"""Part of the cache key. Increment it when the converter's output changes."""
_FIRST_VERSION_WITH_CTIME = 4
FOLDER_NAME = re.compile(r".*-[0-9a-f]{16}(-native)?")
_FILE_NAME = r"(config|tokenizer|tokenizer_config|model\.safetensors\.index)\.json|model(-layers-[-0-9]*)?\.safetensors"
_ENTRY_NAME = re.compile(rf"{_FILE_NAME}|\.({_FILE_NAME})\.(lock|draft-.*)|\.replaced\.json|\.[0-9]+\.tmp")
"""What the converter of any release writes, including the leftovers of an interruption."""


def remove_conversion(folder: Path) -> None:
    """Delete a conversion's files, and its directory unless the user has put something there. Raises OSError."""
    if not folder.is_symlink():
        remove_files(folder, lambda file: _ENTRY_NAME.fullmatch(file.relative_to(folder).parts[0]))


def cache_names(parts: list[Path]) -> list[str]:
    """Return the possible cache directory names of a GGUF model's conversions. Raises OSError.

    Each format version, oldest first, has a name and that name plus `-native`.
    The `-native` cache is partial: it omits the weights that CPU kernels read natively from the GGUF file.
    """
    names = [_cache_name(parts, version) for version in range(1, _FORMAT_VERSION + 1)]
    return [f"{name}{suffix}" for name in names for suffix in ("", "-native")]


def _cache_name(parts: list[Path], version: int) -> str:
    """Return the directory name of one conversion: the file's stem and a hash. Raises OSError.

    The hash covers the version and each part's path, size, mtime and ctime. Only the ctime shows that a file was
    replaced by one of equal size and mtime. The name is also the key of the model's saved prefix caches.
    """
    identities = [(part.resolve(), identify_file(part)) for part in parts]
    key = "".join(f"{path}\x1f{identity.size_bytes}\x1f{identity.mtime_ns}\x1f" for path, identity in identities)
    if version >= _FIRST_VERSION_WITH_CTIME:
        key += "".join(f"{identity.ctime_ns}\x1f" for _, identity in identities)
    digest = hashlib.sha256(f"{key}{version}".encode()).hexdigest()
    safe_stem = re.sub(r"[^A-Za-z0-9._-]", "_", parts[0].stem)
    return f"{safe_stem[:64]}-{digest[:16]}"
