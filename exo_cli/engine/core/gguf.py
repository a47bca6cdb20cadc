"""The header of a GGUF file, read far enough to make a card: bytes in, card out; no weight is touched.

Trusts nothing: every count is held against the bytes that are left before anything is made of it, so a hostile file
costs no more than one walk over what was read of it. Only the facts that a card needs are kept.
"""

import math
import re
import struct
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from exo_cli.engine.core.cards import ModelCard, size_of

MAGIC = b"GGUF"
_MAX_FACTS, _MAX_TENSORS, _MAX_STRINGS, _MAX_DIMENSIONS = 4096, 1 << 16, 1 << 21, 8
_MAX_TEXT_BYTES = 1 << 16
_STRING, _ARRAY = 8, 9
_MAX_LAYERS = 10_000
GROUP_SIZE = 32
EMBEDDING_PREFIXES = ("token_embd.", "output.")
CONTROL, USER_DEFINED = 3, 4
"""Kinds of tokens that are no words."""
_LENGTH = struct.Struct("<Q")
_NUMBERS = {0: "B", 1: "b", 2: "H", 3: "h", 4: "I", 5: "i", 6: "f", 7: "?", 10: "Q", 11: "q", 12: "d"}


@dataclass(frozen=True, slots=True)
class TensorType:
    """A ggml type: its nominal bits per weight, and the weights and bytes in one block."""

    name: str
    bits: int
    block_size: int
    block_bytes: int


# A test checks this table against the gguf package, which the node does not import because it loads numpy.
TENSOR_TYPES = {
    0: TensorType("F32", 32, 1, 4),
    1: TensorType("F16", 16, 1, 2),
    2: TensorType("Q4_0", 4, 32, 18),
    3: TensorType("Q4_1", 4, 32, 20),
    6: TensorType("Q5_0", 5, 32, 22),
    7: TensorType("Q5_1", 5, 32, 24),
    8: TensorType("Q8_0", 8, 32, 34),
    9: TensorType("Q8_1", 8, 32, 36),
    10: TensorType("Q2_K", 2, 256, 84),
    11: TensorType("Q3_K", 3, 256, 110),
    12: TensorType("Q4_K", 4, 256, 144),
    13: TensorType("Q5_K", 5, 256, 176),
    14: TensorType("Q6_K", 6, 256, 210),
    15: TensorType("Q8_K", 8, 256, 292),
    16: TensorType("IQ2_XXS", 2, 256, 66),
    17: TensorType("IQ2_XS", 2, 256, 74),
    18: TensorType("IQ3_XXS", 3, 256, 98),
    19: TensorType("IQ1_S", 1, 256, 50),
    20: TensorType("IQ4_NL", 4, 32, 18),
    21: TensorType("IQ3_S", 3, 256, 110),
    22: TensorType("IQ2_S", 2, 256, 82),
    23: TensorType("IQ4_XS", 4, 256, 136),
    24: TensorType("I8", 8, 1, 1),
    25: TensorType("I16", 16, 1, 2),
    26: TensorType("I32", 32, 1, 4),
    27: TensorType("I64", 64, 1, 8),
    28: TensorType("F64", 64, 1, 8),
    29: TensorType("IQ1_M", 1, 256, 56),
    30: TensorType("BF16", 16, 1, 2),
    34: TensorType("TQ1_0", 1, 256, 54),
    35: TensorType("TQ2_0", 2, 256, 66),
    39: TensorType("MXFP4", 4, 32, 17),
    40: TensorType("NVFP4", 4, 64, 36),
    41: TensorType("Q1_0", 1, 128, 18),
    42: TensorType("Q2_0", 2, 64, 18),
}


class ShortHeaderError(ValueError):
    """The header goes on after these bytes: read more of the file, if there is more, and try again."""


@dataclass(frozen=True, slots=True)
class Tensor:
    """A tensor entry. `shape` is in numpy order; `offset` is relative to the file's data section."""

    name: str
    type: TensorType
    shape: tuple[int, ...]
    offset: int

    @property
    def size_bytes(self) -> int:
        """Size in the file."""
        return math.prod(self.shape) // self.type.block_size * self.type.block_bytes


@dataclass(frozen=True, slots=True)
class Header:
    """The header of one file. In a split model, only the first part has the model's metadata."""

    metadata: Mapping[str, object]
    tensors: tuple[Tensor, ...]
    data_offset: int
    data_bytes: int


class _Reader:
    """Takes values off the front of the bytes. `file_bytes` is how much there is in all."""

    def __init__(self, head: bytes, file_bytes: int) -> None:
        self.head, self.file_bytes, self.at = head, file_bytes, 0
        self.strings_left = _MAX_STRINGS

    def skip(self, count: int) -> int:
        """Pass over `count` bytes; where they begin."""
        start, self.at = self.at, self.at + count
        if self.at > self.file_bytes:
            raise ValueError("the GGUF header says more than the file has")
        if self.at > len(self.head):
            raise ShortHeaderError("the GGUF header goes on after what was read")
        return start

    def numbers(self, form: str) -> tuple[int, ...]:
        """Values of a `struct` form, little-endian."""
        values: tuple[int, ...] = struct.unpack_from("<" + form, self.head, self.skip(struct.calcsize("<" + form)))
        return values

    def number(self, form: str) -> int:
        """One of them."""
        return self.numbers(form)[0]

    def text(self, limit_bytes: int = _MAX_TEXT_BYTES) -> str:
        """A string; beyond the limit it is passed over and empty."""
        size = self.number("Q")
        start = self.skip(size)
        return self.head[start : self.at].decode("utf-8", "replace") if size <= limit_bytes else ""

    def value(self, kind: int, *, whole: bool = False) -> object:
        """A value of that kind; of an array that is not wanted whole, its length and its per-layer maximum."""
        if kind in _NUMBERS:
            return self.number(_NUMBERS[kind])
        if kind == _STRING:
            return self.text()
        if kind != _ARRAY:
            raise ValueError(f"the GGUF header has a value of unknown kind {kind}")
        inner, count = self.number("I"), self.number("Q")
        if inner in _NUMBERS:
            width = struct.calcsize("<" + _NUMBERS[inner])
            start = self.skip(count * width)
            if whole:
                return list(struct.unpack_from(f"<{count}{_NUMBERS[inner]}", self.head, start))
            per_layer = struct.unpack_from(f"<{min(count, _MAX_LAYERS)}{_NUMBERS[inner]}", self.head, start)
            return (count, max(per_layer, default=None))
        if inner != _STRING or count > self.strings_left:
            raise ValueError(f"the GGUF header has an array of {count} values of kind {inner}")
        kept: list[str] | None = [] if whole else None
        self._pass_strings(count, kept)
        return (count, None) if kept is None else kept

    def _pass_strings(self, count: int, kept: list[str] | None) -> None:
        self.strings_left -= count
        if self.at + 8 * count > self.file_bytes:
            raise ValueError("the GGUF header says more than the file has")
        last, length = len(self.head) - 8, _LENGTH.unpack_from
        for _ in range(count):
            if self.at > last:
                self.skip(8)
            start = self.at + 8
            self.at = start + length(self.head, self.at)[0]
            if kept is not None:
                text = self.head[start : self.at] if self.at - start <= _MAX_TEXT_BYTES else b""
                kept.append(text.decode("utf-8", "replace"))
        self.skip(0)

    def tensor(self) -> Tensor:
        """The entry of one tensor."""
        name, dimensions = self.text(), self.number("I")
        if dimensions > _MAX_DIMENSIONS:
            raise ValueError(f"the GGUF header has a tensor of {dimensions} dimensions")
        shape = self.numbers(f"{dimensions}Q")[::-1] or (1,)
        kind, offset = self.numbers("IQ")
        if kind not in TENSOR_TYPES:
            raise ValueError(f"the GGUF header has a tensor of unknown kind {kind}")
        if shape[-1] % TENSOR_TYPES[kind].block_size:
            raise ValueError(f"the rows of tensor {name!a:.80} are not whole {TENSOR_TYPES[kind].name} blocks")
        return Tensor(name, TENSOR_TYPES[kind], shape, offset)


def parse_header(head: bytes, file_bytes: int, arrays: Collection[str] = ()) -> Header:
    """Parse the header from the first bytes of a file of `file_bytes`, keeping the named metadata arrays in full.

    Raises:
        ShortHeaderError: more of the file is needed.
        ValueError: no GGUF file, a damaged one, or one that is cut off.
    """
    reader = _Reader(head, file_bytes)
    facts, n_tensors = _facts(reader, arrays)
    tensors = tuple(reader.tensor() for _ in range(n_tensors))
    alignment = _whole(facts, "general.alignment", 32)
    if alignment > 1 << 16:
        raise ValueError(f"the GGUF header says an alignment of {alignment}")
    data_offset = -(-reader.at // alignment) * alignment
    storage_bytes = max(0, file_bytes - data_offset)
    if (end := max((tensor.offset + tensor.size_bytes for tensor in tensors), default=0)) > storage_bytes:
        raise ValueError(f"the GGUF file is cut off: {end - storage_bytes} bytes are missing at its end")
    return Header(facts, tensors, data_offset, storage_bytes)


def facts_from_gguf(head: bytes, file_bytes: int, arrays: Collection[str]) -> dict[str, object]:
    """What a GGUF file says of itself, and all values of the named `arrays`. Raises as `parse_header`."""
    return _facts(_Reader(head, file_bytes), arrays)[0]


def _facts(reader: _Reader, arrays: Collection[str] = ()) -> tuple[dict[str, object], int]:
    """The facts, and how many tensors come after them."""
    if reader.head[:4] != MAGIC:
        raise ValueError("not a GGUF file (its first four bytes are not GGUF)")
    reader.skip(4)
    version, n_tensors, n_facts = reader.numbers("IQQ")
    if version not in (2, 3):
        raise ValueError(f"GGUF version {version} (2 and 3 are known)")
    if n_facts > _MAX_FACTS or n_tensors > _MAX_TENSORS:
        raise ValueError(f"the GGUF header says {n_facts} facts and {n_tensors} tensors")
    facts: dict[str, object] = {}
    for _ in range(n_facts):
        name, kind = reader.text(), reader.number("I")
        facts[name] = reader.value(kind, whole=name in arrays)
    return facts, n_tensors


def card_from_headers(model_id: str, headers: Sequence[Header], *, path: str | None = None) -> ModelCard:
    """Build a model's card from the headers of all its parts. Raises ValueError if it is not a language model."""
    facts, tensors = headers[0].metadata, [tensor for header in headers for tensor in header.tensors]
    family = facts.get("general.architecture")
    if not isinstance(family, str) or not re.fullmatch(r"[a-z0-9_.-]{1,64}", family):
        raise ValueError(f"the GGUF header has no name of an architecture ({ascii(family)[:80]})")
    hidden = _whole(facts, f"{family}.embedding_length")
    # Recurrent models state zero heads. Counting one leaves room for their state.
    facts = {key: value for key, value in facts.items() if not (".attention." in key and value == 0)}
    heads = _whole(facts, f"{family}.attention.head_count", 1)
    n_layers = _whole(facts, f"{family}.block_count")
    if n_layers > len(tensors):
        raise ValueError(f"the GGUF header says {n_layers} layers and has {len(tensors)} tensors")
    bits = max(tensors, key=lambda tensor: tensor.size_bytes if tensor.name.startswith("blk.") else -1).type.bits
    return ModelCard(
        model_id=model_id,
        n_layers=n_layers,
        hidden_size=hidden,
        n_heads=heads,
        n_kv_heads=_whole(facts, f"{family}.attention.head_count_kv", heads),
        head_dim=_whole(facts, f"{family}.attention.key_length", max(1, hidden // heads)),
        vocab_size=_whole(facts, f"{family}.vocab_size", _length(facts.get("tokenizer.ggml.tokens"))),
        storage_bytes=sum(header.data_bytes for header in headers),
        embedding_bytes=sum(tensor.size_bytes for tensor in tensors if tensor.name.startswith(EMBEDDING_PREFIXES)),
        context_length=_whole(facts, f"{family}.context_length", 2048),
        family=family,
        bits=bits if bits != 16 else None,
        group_size=GROUP_SIZE if bits < 16 else None,
        inner_size=size_of(facts.get(f"{family}.feed_forward_length")),
        source="gguf",
        path=path,
    )


def _whole(facts: Mapping[str, object], name: str, default: int | None = None) -> int:
    value = facts.get(name, default)
    # Some models have a value for each layer; the largest is an upper bound for memory.
    value = value[1] if isinstance(value, tuple) else value
    if not isinstance(value, int) or isinstance(value, bool) or value < 1:
        raise ValueError(f"GGUF header: {name[:80]!a} is {ascii(value)[:80]}, a positive whole number is needed")
    return value


def _length(array: object) -> int | None:
    return array[0] if isinstance(array, tuple) else None
