"""The keys of the disk tier: a directory per model and compute mode, and a file name per prefix."""

import hashlib
import json
from collections.abc import Callable
from importlib.metadata import version
from pathlib import Path
from typing import Literal

from exo_cli.engine.system.filesystem.file_identity import identify_folder

BLOCK_TOKENS = 256
_CORRECTIONS_VERSION = 2
"""Increment this when a change in exo alters what any model computes. The saved prefixes of all models then expire."""


def identify_files(folder: Path) -> list[tuple[object, ...]]:
    """Return the real path, size and timestamps of each file in a model folder, for `fingerprint_model` to hash.

    Names without an extension, such as LICENSE, are skipped. Changing this format would expire all saved prefixes.
    """
    return [
        (str(file.resolve()), identity.size_bytes, identity.mtime_ns, identity.ctime_ns)
        for file, identity in identify_folder(folder).items()
        if "." in file.name
    ]


def identify_conversion(folder: Path) -> list[tuple[object, ...]]:
    """Describe a converted GGUF model, which gains a file with each layer. The directory's name covers its source."""
    return [(str(folder.resolve()),)]


def fingerprint_model(
    model: Path,
    compute_mode: str,
    adapter: Path | None = None,
    identify: Callable[[Path], list[tuple[object, ...]]] = identify_files,
) -> str:
    """Hash what determines KV values: the model and adapter files, library versions and compute mode."""
    if adapter is None:
        return _hash_folder(model, identify, extra_text=compute_mode)
    adapter_hash = _hash_folder(adapter, identify, extra_text=str(adapter))
    return _hash_folder(model, identify, extra_text=f"{compute_mode}, adapter {adapter_hash}")


def describe_format(compute_mode: str) -> str:
    """Name what determines KV values besides the weights, in the same words on every machine."""
    return f"mlx {version('mlx')}, mlx-lm {version('mlx-lm')}, corrections {_CORRECTIONS_VERSION}, {compute_mode}"


def _hash_folder(folder: Path, identify: Callable[[Path], list[tuple[object, ...]]], extra_text: str) -> str:
    """Hash the identity of a folder's files, `extra_text`, and the versions of the code that computes KV values."""
    return _hash([identify(folder), describe_format(extra_text)])


class PrefixKeys:
    """The keys `KIND-END-HASH` of a token sequence. Each hash covers all tokens before END."""

    def __init__(self, tokens: list[int], *, has_state: bool) -> None:
        """`has_state` means that the model has sliding windows or recurrent states."""
        self._tokens = tokens
        self._has_state = has_state
        self._block_hashes = [""]  # Item N is the hash of the first N whole blocks.
        for end in range(BLOCK_TOKENS, len(tokens) + 1, BLOCK_TOKENS):
            self._block_hashes.append(self._hash_prefix(end))

    def blocks(self, length: int) -> list[str]:
        """Return the keys of the full-attention blocks that cover `length` tokens. The last may be partial."""
        ends = [*range(BLOCK_TOKENS, length, BLOCK_TOKENS), length]
        return [self._key("block", end) for end in ends]

    def last(self, length: int) -> str:
        """Return the last key of `prefix(length)`."""
        return self._key("state" if self._has_state else "block", length)

    def prefix(self, length: int) -> list[str]:
        """Return all keys needed to continue after `length` tokens."""
        keys = self.blocks(length)
        if self._has_state:
            keys.append(self._key("state", length))
        return keys

    def _key(self, kind: Literal["block", "state"], end: int) -> str:
        digest = self._hash_prefix(end) if end % BLOCK_TOKENS else self._block_hashes[end // BLOCK_TOKENS]
        return f"{kind}-{end}-{digest}"

    def _hash_prefix(self, end: int) -> str:
        """Hash the block that ends at `end` together with the hash of all earlier blocks."""
        index = (end - 1) // BLOCK_TOKENS
        return _hash([self._block_hashes[index], self._tokens[index * BLOCK_TOKENS : end]])


def is_block(key: str) -> bool:
    """Return whether a key names a full-attention block, and not a state."""
    return key.startswith("block-")


def key_positions(key: str) -> slice:
    """Return the token positions of a block. For a state, only `stop` applies."""
    end = int(key.split("-")[1])
    return slice((end - 1) // BLOCK_TOKENS * BLOCK_TOKENS, end)


def _hash(value: object) -> str:
    return hashlib.sha256(json.dumps(value).encode()).hexdigest()[:32]
