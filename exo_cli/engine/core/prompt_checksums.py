"""Checksums of a rendered prompt's prefixes, which show where two prompts diverge without keeping their text.

They travel point to point, like the prompt, and are never logged.
"""

from zlib import crc32

from pydantic import Field

from exo_cli.engine.core.lib.frozen import FrozenModel

_MIN_BLOCK_CHARS, _MAX_BLOCKS = 32, 512
_DIGITS = 4


class PromptChecksums(FrozenModel):
    """A running checksum after each whole block of a prompt, as four hex digits. `block_chars` is a power of two."""

    n_chars: int = Field(ge=0)
    block_chars: int = Field(ge=_MIN_BLOCK_CHARS)
    values: str = Field(max_length=_MAX_BLOCKS * _DIGITS)

    def measure_shared_prefix(self, other: PromptChecksums) -> float:
        """Return the length of the prefix shared with `other`, in whole blocks, as a fraction of this prompt."""
        block_chars = max(self.block_chars, other.block_chars)
        shared_chars = 0
        for end in range(block_chars, min(self.n_chars, other.n_chars) + 1, block_chars):
            if self._get_checksum(end) != other._get_checksum(end):
                break
            shared_chars = end
        return shared_chars / max(1, self.n_chars)

    def _get_checksum(self, end: int) -> str:
        n_blocks = end // self.block_chars
        return self.values[(n_blocks - 1) * _DIGITS : n_blocks * _DIGITS]


def checksum_prompt(text: str) -> PromptChecksums:
    """Return the low 16 bits of a prompt's running CRC-32 after each block. Blocks grow so that 512 suffice."""
    block_chars = _MIN_BLOCK_CHARS
    while len(text) > block_chars * _MAX_BLOCKS:
        block_chars *= 2
    checksum = 0
    values = list[str]()
    for end in range(block_chars, len(text) + 1, block_chars):
        checksum = crc32(text[end - block_chars : end].encode(errors="replace"), checksum)
        values.append(f"{checksum & 0xFFFF:04x}")
    return PromptChecksums(n_chars=len(text), block_chars=block_chars, values="".join(values))
