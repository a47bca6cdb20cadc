"""A pure parser for GGUF headers, and the model cards built from them.

The input is untrusted. Every count is checked against the remaining bytes before use, so a malicious file costs at
most one pass over the bytes read. Metadata arrays are summarized unless requested in full.
"""

import math
import re
import struct
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from exo_cli.engine.core.cards import ModelCard, parse_optional_size
from exo_cli.engine.core.models.capabilities import MAX_EMBEDDING_CONTEXT
from exo_cli.engine.core.models.layout import Pooling

MAGIC = b"GGUF"
PROJECTOR_ARCHITECTURE = "clip"
_MAX_METADATA_ENTRIES, _MAX_TENSORS, _MAX_STRINGS, _MAX_DIMENSIONS = 4096, 1 << 16, 1 << 21, 8
_MAX_TEXT_BYTES = 1 << 16
_BOOL, _STRING, _ARRAY = 7, 8, 9
_MAX_LAYERS = 10_000
_POOLING_TYPES: Mapping[int, Pooling] = {1: "mean", 2: "cls", 3: "last", 4: "rank"}
GROUP_SIZE = 32
EMBEDDING_PREFIXES = ("token_embd.", "output.")
NORMAL, UNKNOWN, CONTROL, USER_DEFINED = 1, 2, 3, 4
"""GGUF token types."""
_LENGTH = struct.Struct("<Q")
_SCALAR_FORMATS = {0: "B", 1: "b", 2: "H", 3: "h", 4: "I", 5: "i", 6: "f", 7: "?", 10: "Q", 11: "q", 12: "d"}


@dataclass(frozen=True, slots=True)
class TensorType:
    """A ggml type: its nominal bits per weight, and the weights and bytes in one block."""

    name: str
    bits: int
    block_size: int
    block_bytes: int

    @property
    def bits_per_weight(self) -> float:
        """The size with the scales."""
        return 8 * self.block_bytes / self.block_size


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
    43: TensorType("F8_E4M3", 8, 1, 1),
}


class ShortHeaderError(ValueError):
    """The header extends past the buffer. Read more of the file and retry."""


@dataclass(frozen=True, slots=True)
class Tensor:
    """A tensor entry. `shape` is in numpy order; `offset` is relative to the file's data section."""

    name: str
    type: TensorType
    shape: tuple[int, ...]
    offset: int

    @property
    def size_bytes(self) -> int:
        return math.prod(self.shape) // self.type.block_size * self.type.block_bytes


@dataclass(frozen=True, slots=True)
class Header:
    """The header of one file. In a split model, only the first part has the model's metadata."""

    metadata: Mapping[str, object]
    tensors: tuple[Tensor, ...]
    data_offset: int
    data_bytes: int


class _Reader:
    """A bounds-checked cursor over `head`, the first bytes of a file of size `file_bytes`."""

    def __init__(self, head: bytes, file_bytes: int) -> None:
        self.head = head
        self.file_bytes = file_bytes
        self.offset = 0
        self.strings_left = _MAX_STRINGS

    def skip(self, count: int) -> int:
        """Advance by `count` bytes and return the previous offset."""
        start = self.offset
        self.offset = self.offset + count
        self._check_bounds(self.offset)
        return start

    def _check_bounds(self, end_offset: int) -> None:
        if end_offset > self.file_bytes:
            raise ValueError("the GGUF header extends past the end of the file")
        if end_offset > len(self.head):
            raise ShortHeaderError("the GGUF header extends past the bytes read")

    def unpack(self, fmt: str) -> tuple[int, ...]:
        """Read little-endian values in the `struct` format `fmt`."""
        values: tuple[int, ...] = struct.unpack_from("<" + fmt, self.head, self.skip(struct.calcsize("<" + fmt)))
        return values

    def read_scalar(self, fmt: str) -> int:
        return self.unpack(fmt)[0]

    def read_string(self) -> str:
        """Read a length-prefixed string. A string over `_MAX_TEXT_BYTES` is skipped and returned as empty."""
        size = self.read_scalar("Q")
        start = self.skip(size)
        return self.head[start : self.offset].decode("utf-8", "replace") if size <= _MAX_TEXT_BYTES else ""

    def read_value(self, type_id: int, *, full_array: bool = False) -> object:
        """Read a metadata value. An array may be summarized, unless `full_array` is set."""
        if type_id in _SCALAR_FORMATS:
            return self.read_scalar(_SCALAR_FORMATS[type_id])
        if type_id == _STRING:
            return self.read_string()
        if type_id != _ARRAY:
            raise ValueError(f"the GGUF header has a value of unknown type {type_id}")
        return self._read_array(full_array=full_array)

    def _read_array(self, *, full_array: bool) -> object:
        """Read an array. Return a list if `full_array` is set, and otherwise usually a summary (length, maximum)."""
        element_type = self.read_scalar("I")
        count = self.read_scalar("Q")
        if element_type in _SCALAR_FORMATS:
            is_layer_flags = element_type == _BOOL and count <= _MAX_LAYERS  # Per-layer flags are never summarized.
            return self._read_numbers(_SCALAR_FORMATS[element_type], count, as_list=full_array or is_layer_flags)
        # The only other supported elements are strings. Their number is limited per header, to bound the work.
        if element_type != _STRING or count > self.strings_left:
            raise ValueError(f"the GGUF header has an unsupported array of {count} values of type {element_type}")
        self.strings_left -= count
        strings = self._scan_strings(count, decode=full_array)
        return strings if full_array else (count, None)  # Strings have no maximum.

    def _read_numbers(self, fmt: str, count: int, *, as_list: bool) -> object:
        """Read `count` values in the `struct` format `fmt`, as a list or as (count, maximum of the leading values)."""
        start = self.skip(count * struct.calcsize("<" + fmt))
        if as_list:
            return list(struct.unpack_from(f"<{count}{fmt}", self.head, start))
        # Callers use the maximum only for arrays that have one value per layer, so `_MAX_LAYERS` values are enough.
        leading_values = struct.unpack_from(f"<{min(count, _MAX_LAYERS)}{fmt}", self.head, start)
        return (count, max(leading_values, default=None))

    def _scan_strings(self, count: int, *, decode: bool) -> list[str]:
        """Advance past `count` strings, each preceded by its 8-byte length. Return them if `decode` is set, or else [].

        A string longer than `_MAX_TEXT_BYTES` is returned as an empty string.
        """
        strings: list[str] = []
        if self.offset + 8 * count > self.file_bytes:  # Even an empty string takes 8 bytes.
            raise ValueError("the GGUF header extends past the end of the file")
        # A vocabulary has very many strings, so this loop reads their lengths directly instead of with `read_string`.
        head_size = len(self.head)
        unpack_length = _LENGTH.unpack_from
        for _ in range(count):
            text_start = self.offset + 8
            if text_start > head_size:  # For speed, call the bounds check only when it will raise.
                self._check_bounds(text_start)
            text_size = unpack_length(self.head, self.offset)[0]
            self.offset = text_start + text_size
            if decode:
                text = self.head[text_start : self.offset] if text_size <= _MAX_TEXT_BYTES else b""
                strings.append(text.decode("utf-8", "replace"))
        self._check_bounds(self.offset)
        return strings

    def read_tensor(self) -> Tensor:
        name = self.read_string()
        n_dimensions = self.read_scalar("I")
        if n_dimensions > _MAX_DIMENSIONS:
            raise ValueError(f"the GGUF header has a tensor of {n_dimensions} dimensions")
        shape = self.unpack(f"{n_dimensions}Q")[::-1] or (1,)  # GGUF lists the innermost dimension first.
        type_id, offset = self.unpack("IQ")
        if type_id not in TENSOR_TYPES:
            raise ValueError(f"the GGUF header has a tensor of unknown type {type_id}")
        if shape[-1] % TENSOR_TYPES[type_id].block_size:
            raise ValueError(f"the rows of tensor {name!a:.80} are not whole {TENSOR_TYPES[type_id].name} blocks")
        return Tensor(name, TENSOR_TYPES[type_id], shape, offset)


def parse_header(head: bytes, file_bytes: int, arrays: Collection[str] = ()) -> Header:
    """Parse the header from the first bytes of a file of `file_bytes`, keeping the named metadata arrays in full.

    Raises:
        ShortHeaderError: more of the file is needed.
        ValueError: the file is not GGUF, or is corrupt or truncated.
    """
    reader = _Reader(head, file_bytes)
    metadata, n_tensors = _read_metadata(reader, arrays)
    tensors = tuple(reader.read_tensor() for _ in range(n_tensors))
    alignment = _require_positive_int(metadata, "general.alignment", 32)
    if alignment > 1 << 16:
        raise ValueError(f"the GGUF header has an invalid alignment of {alignment}")
    data_offset = -(-reader.offset // alignment) * alignment  # Rounded up.
    data_bytes = max(0, file_bytes - data_offset)
    data_end = max((tensor.offset + tensor.size_bytes for tensor in tensors), default=0)
    if data_end > data_bytes:
        raise ValueError(f"the GGUF file is truncated: {data_end - data_bytes} bytes are missing")
    return Header(metadata, tensors, data_offset, data_bytes)


def parse_gguf_metadata(head: bytes, file_bytes: int, arrays: Collection[str]) -> dict[str, object]:
    """Parse only the metadata, keeping the named `arrays` in full. Raises as `parse_header`."""
    return _read_metadata(_Reader(head, file_bytes), arrays)[0]


def _read_metadata(reader: _Reader, arrays: Collection[str] = ()) -> tuple[dict[str, object], int]:
    """Read the preamble and metadata, and return the metadata and tensor count."""
    if reader.head[:4] != MAGIC:
        raise ValueError("not a GGUF file (its first four bytes are not GGUF)")
    reader.skip(4)
    version, n_tensors, n_entries = reader.unpack("IQQ")
    if version not in (2, 3):
        raise ValueError(f"unsupported GGUF version {version} (supported: 2, 3)")
    if n_entries > _MAX_METADATA_ENTRIES or n_tensors > _MAX_TENSORS:
        raise ValueError(f"the GGUF header is too large: {n_entries} metadata entries and {n_tensors} tensors")
    metadata: dict[str, object] = {}
    for _ in range(n_entries):
        name = reader.read_string()
        type_id = reader.read_scalar("I")
        metadata[name] = reader.read_value(type_id, full_array=name in arrays)
    return metadata, n_tensors


def card_from_headers(model_id: str, headers: Sequence[Header], *, path: str | None = None) -> ModelCard:
    """Build a model's card from the headers of all its parts. Raises ValueError if it is not a text model."""
    metadata = headers[0].metadata
    tensors = [tensor for header in headers for tensor in header.tensors]
    architecture = metadata.get("general.architecture")
    if not isinstance(architecture, str) or not re.fullmatch(r"[a-z0-9_.-]{1,64}", architecture):
        raise ValueError(f"the GGUF header has no valid architecture name ({ascii(architecture)[:80]})")
    if architecture == PROJECTOR_ARCHITECTURE:
        raise ValueError("this is an image projector: name the model that it belongs to, which loads it")
    hidden = _require_positive_int(metadata, f"{architecture}.embedding_length")
    # A recurrent model has zeros in its attention settings. Drop the zeros, so that the defaults below apply.
    metadata = {key: value for key, value in metadata.items() if not (".attention." in key and value == 0)}
    # With a default of one head, a recurrent model is budgeted a KV cache, which makes room for its state.
    heads = _require_positive_int(metadata, f"{architecture}.attention.head_count", default=1)
    n_layers = _require_positive_int(metadata, f"{architecture}.block_count")
    _check_layer_count(n_layers, tensors)
    # A file mixes tensor types. The card takes its bits from the largest tensor in the layers.
    layer_tensors = filter(lambda tensor: tensor.name.startswith("blk."), tensors)
    bits = max(layer_tensors, key=lambda tensor: tensor.size_bytes, default=tensors[0]).type.bits
    is_quantized = bits < 16
    n_tokens = _array_length(metadata.get("tokenizer.ggml.tokens"))
    card = ModelCard(
        model_id=model_id,
        n_layers=n_layers,
        hidden_size=hidden,
        n_heads=heads,
        n_kv_heads=_require_positive_int(metadata, f"{architecture}.attention.head_count_kv", heads),
        head_dim=_require_positive_int(metadata, f"{architecture}.attention.key_length", max(1, hidden // heads)),
        vocab_size=_require_positive_int(metadata, f"{architecture}.vocab_size", n_tokens),
        storage_bytes=sum(header.data_bytes for header in headers),
        embedding_bytes=sum(tensor.size_bytes for tensor in tensors if tensor.name.startswith(EMBEDDING_PREFIXES)),
        context_length=_require_positive_int(metadata, f"{architecture}.context_length", 2048),
        family=architecture,
        bits=None if bits == 16 else bits,  # On a card, None stands for 16 bits.
        group_size=GROUP_SIZE if is_quantized else None,
        inner_size=parse_optional_size(metadata.get(f"{architecture}.feed_forward_length")),
        source="gguf",
        path=path,
    )
    return _apply_pooling(card, headers)


def _check_layer_count(n_layers: int, tensors: Sequence[Tensor]) -> None:
    # A file with only an MTP head declares the layers of its model too.
    if n_layers > len(tensors) and not any(".nextn." in tensor.name for tensor in tensors):
        raise ValueError(f"the GGUF header declares {n_layers} layers but only {len(tensors)} tensors")


def _apply_pooling(card: ModelCard, headers: Sequence[Header]) -> ModelCard:
    """Return an embedding or reranking model's card with its capability and a capped context, and any other as is."""
    if (pooling := read_pooling(headers)) is None:
        return card
    context_length = min(card.context_length, MAX_EMBEDDING_CONTEXT)
    capabilities = ("rerank",) if pooling == "rank" else ("embedding",)
    return card.model_copy(update={"capabilities": capabilities, "context_length": context_length})


def is_causal(header: Header) -> bool:
    """Return whether a model's tokens attend only to earlier ones."""
    return header.metadata.get(f"{header.metadata.get('general.architecture')}.attention.causal") is not False


def read_pooling(headers: Sequence[Header]) -> Pooling | None:
    """Return the pooling of a supported embedding or reranking model, or None for any other model."""
    metadata = headers[0].metadata
    architecture = str(metadata.get("general.architecture"))
    pooling_id = metadata.get(f"{architecture}.pooling_type")
    stated_pooling = _POOLING_TYPES.get(pooling_id) if isinstance(pooling_id, int) else None
    if is_causal(headers[0]):  # A causal model generates text, unless its header states a pooling.
        return stated_pooling
    shapes = {tensor.name: tensor.shape for header in headers for tensor in header.tensors}
    classifier_shape = shapes.get("cls.output.weight") or shapes.get("cls.weight")
    if classifier_shape and stated_pooling != "rank":  # Infer whether this classifier is a reranker.
        n_labels = math.prod(classifier_shape[:-1])  # The shape is (n_labels, hidden), or (hidden,) for one label.
        return "rank" if n_labels == 1 else None  # A reranker has one score. Other classifiers are unsupported.
    # Only BERT has a default, because other non-causal models may be diffusion language models.
    default_pooling: Pooling | None = "mean" if "bert" in architecture else None
    return stated_pooling or default_pooling


def _require_positive_int(metadata: Mapping[str, object], name: str, default: int | None = None) -> int:
    value = metadata.get(name, default)
    # A value for each layer is summarized as (length, maximum). The maximum is an upper bound for memory.
    if isinstance(value, tuple):
        _length, value = value
    if not isinstance(value, int) or isinstance(value, bool) or value < 1:
        raise ValueError(f"GGUF header: {name[:80]!a} must be a positive integer, got {ascii(value)[:80]}")
    return value


def _array_length(array: object) -> int | None:
    return array[0] if isinstance(array, tuple) else None
