"""GGUF header parsing: model cards from valid files, and bounded work on malformed ones."""

import contextlib
import struct

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from exo_cli.engine.core.models.gguf_header import (
    ShortHeaderError,
    card_from_headers,
    parse_gguf_metadata,
    parse_header,
)

UINT32, STRING, ARRAY, UINT64 = 4, 8, 9, 10


def card_from_gguf(name, head, file_bytes, path=None):
    return card_from_headers(name, [parse_header(head, file_bytes)], path=path)


def pack_string(value):
    return struct.pack("<Q", len(value.encode())) + value.encode()


def pack_metadata_entry(name, kind, value):
    packed = {UINT32: lambda: struct.pack("<I", value), STRING: lambda: pack_string(value), ARRAY: lambda: value}[
        kind
    ]()
    return pack_string(name) + struct.pack("<I", kind) + packed


def pack_string_array(*values):
    return struct.pack("<IQ", STRING, len(values)) + b"".join(map(pack_string, values))


def pack_tensor_info(name, dimensions, kind, offset):
    return pack_string(name) + struct.pack(f"<I{len(dimensions)}QIQ", len(dimensions), *dimensions, kind, offset)


def make_metadata(**overrides):
    entries = {
        "general.architecture": (STRING, "llama"),
        "llama.block_count": (UINT32, 2),
        "llama.embedding_length": (UINT32, 64),
        "llama.attention.head_count": (UINT32, 4),
        "llama.attention.head_count_kv": (UINT32, 2),
        "llama.context_length": (UINT32, 512),
        "tokenizer.ggml.tokens": (ARRAY, pack_string_array("a", "b", "c")),
        **{name.replace("__", "."): value for name, value in overrides.items()},
    }
    return [pack_metadata_entry(name, *value) for name, value in entries.items() if value is not None]


TENSORS = [
    pack_tensor_info("token_embd.weight", (64, 3), 8, 0),
    pack_tensor_info("blk.0.attn_q.weight", (64, 64), 3, 224),
    pack_tensor_info("blk.1.attn_q.weight", (64, 64), 3, 224 + 2560),
]


def make_gguf(metadata=None, tensors=None, version=3, weights=224 + 2 * 2560):
    metadata = make_metadata() if metadata is None else metadata
    tensors = TENSORS if tensors is None else tensors
    head = struct.pack("<4sIQQ", b"GGUF", version, len(tensors), len(metadata))
    head += b"".join(metadata) + b"".join(tensors)
    return head + bytes(-len(head) % 32 + weights)


def test_card_has_all_placement_fields():
    card = card_from_gguf("tiny", make_gguf(), len(make_gguf()), path="/m/tiny.gguf")
    assert card.model_dump(exclude_defaults=True) == {
        "model_id": "tiny",
        "n_layers": 2,
        "hidden_size": 64,
        "n_heads": 4,
        "n_kv_heads": 2,
        "head_dim": 16,
        "vocab_size": 3,
        "storage_bytes": 224 + 2 * 2560,
        "embedding_bytes": 6 * 34,
        "context_length": 512,
        "family": "llama",
        "bits": 4,
        "group_size": 32,
        "source": "gguf",
        "path": "/m/tiny.gguf",
    }


def test_per_layer_arrays_and_missing_keys_are_handled():
    by_layer = struct.pack("<IQII", UINT32, 2, 4, 4)
    file = make_gguf(
        make_metadata(
            llama__attention__head_count=(ARRAY, by_layer),
            llama__attention__head_count_kv=None,
            llama__context_length=None,
        )
    )
    card = card_from_gguf("tiny", file, len(file))
    assert (card.n_heads, card.n_kv_heads, card.context_length) == (4, 4, 2048)


def test_partial_header_raises_short_header_error():
    file = make_gguf()
    for length in range(24, len(file) - 6000, 7):
        with pytest.raises(ShortHeaderError):
            card_from_gguf("tiny", file[:length], len(file))


@pytest.mark.parametrize(
    ("file", "message"),
    [
        (b"", "not a GGUF file"),
        (b"GGML" + bytes(100), "not a GGUF file"),
        (make_gguf(version=1), "version 1"),
        (make_gguf(version=3 << 24), "version"),
        (make_gguf()[:-1], "truncated: 1 bytes"),
        (make_gguf()[:200], "extends past the end of the file"),
        (make_gguf(tensors=[]), "0 tensors"),
        (struct.pack("<4sIQQ", b"GGUF", 3, 1, 1 << 63) + bytes(64), "metadata entries"),
        (struct.pack("<4sIQQ", b"GGUF", 3, 1 << 63, 0) + bytes(64), "tensors"),
        (struct.pack("<4sIQQQ", b"GGUF", 3, 1, 1, 1 << 62) + bytes(64), "extends past the end of the file"),
        (
            make_gguf([pack_metadata_entry("a", ARRAY, struct.pack("<IQ", UINT32, 1 << 62))]),
            "extends past the end of the file",
        ),
        (
            make_gguf([pack_metadata_entry("a", ARRAY, struct.pack("<IQ", STRING, 1 << 20))]),
            "extends past the end of the file",
        ),
        (make_gguf([pack_metadata_entry("a", ARRAY, struct.pack("<IQ", STRING, 1 << 62))]), "unsupported array of"),
        (make_gguf([pack_metadata_entry("a", ARRAY, struct.pack("<IQ", ARRAY, 1) * 100)]), "unsupported array of"),
        (make_gguf([pack_string("a") + struct.pack("<I", 99)]), "unknown type 99"),
        (make_gguf(tensors=[pack_tensor_info("t", (64,), 77, 0)]), "unknown type 77"),
        (make_gguf(tensors=[pack_tensor_info("t", (1,) * 9, 0, 0)]), "9 dimensions"),
        (make_gguf(tensors=[*TENSORS, pack_tensor_info("t", (1 << 63,) * 8, 0, 0)]), "truncated"),
        (make_gguf(tensors=[*TENSORS, pack_tensor_info("t", (64,), 0, 1 << 63)]), "truncated"),
        (make_gguf(make_metadata(general__architecture=None)), "no valid architecture name"),
        (make_gguf(make_metadata(general__architecture=(STRING, "../x"))), "no valid architecture name"),
        (make_gguf(make_metadata(llama__block_count=(UINT32, 0))), "block_count"),
        (make_gguf(make_metadata(llama__block_count=(UINT32, 4_000_000_000))), "4000000000 layers"),
        (make_gguf(make_metadata(llama__embedding_length=(STRING, "64"))), "embedding_length"),
        (make_gguf(make_metadata(general__alignment=(UINT32, 1 << 31))), "alignment"),
        (make_gguf(make_metadata(tokenizer__ggml__tokens=None)), "vocab_size"),
    ],
)
def test_malformed_file_raises_value_error(file, message):
    with pytest.raises(ValueError, match=message) as raised:
        card_from_gguf("tiny", file, len(file))
    assert not isinstance(raised.value, ShortHeaderError)


def test_invalid_model_name_is_rejected():
    with pytest.raises(ValueError, match="is not a model name"):
        card_from_gguf("..", make_gguf(), len(make_gguf()))


@pytest.mark.long
@settings(deadline=None, max_examples=200)
@given(st.data())
def test_random_corruption_raises_only_value_error(data):
    file = bytearray(make_gguf())
    for _ in range(data.draw(st.integers(1, 4))):
        offset = data.draw(st.integers(0, len(file) - 5500))
        file[offset : offset + 1] = data.draw(st.binary(min_size=1, max_size=9))
    with contextlib.suppress(ValueError):
        card_from_gguf("tiny", bytes(file), len(file))


@pytest.mark.long
def test_worst_case_header_parses_in_bounded_time():
    """With two million strings, a quadratic parser would exceed the time limit of every test."""
    empty = bytes(8 * (1 << 21))
    file = make_gguf([pack_metadata_entry("a", ARRAY, struct.pack("<IQ", STRING, 1 << 21) + empty)])
    with pytest.raises(ValueError, match="architecture"):
        card_from_gguf("tiny", file, len(file))


def test_only_requested_arrays_are_fully_parsed():
    token_types = struct.pack("<IQ3I", UINT32, 3, 1, 1, 3)
    file = make_gguf(make_metadata(tokenizer__ggml__token_type=(ARRAY, token_types)))
    names = ("tokenizer.ggml.tokens", "tokenizer.ggml.token_type")
    metadata = parse_gguf_metadata(file, len(file), names)
    assert [metadata[name] for name in names] == [["a", "b", "c"], [1, 1, 3]]
    assert metadata["llama.block_count"] == 2
    assert parse_gguf_metadata(file, len(file), ())[names[0]] == (3, None)
    long_token_file = make_gguf(make_metadata(tokenizer__ggml__tokens=(ARRAY, pack_string_array("a", "b" * (1 << 17)))))
    assert parse_gguf_metadata(long_token_file, len(long_token_file), names)[names[0]] == ["a", ""]
    huge_array = struct.pack("<IQ", UINT32, 1 << 60)
    with pytest.raises(ValueError, match="extends past the end of the file"):
        parse_gguf_metadata(make_gguf(make_metadata(x=(ARRAY, huge_array))), len(file), ("x",))


def test_fp8_tensor_is_read():
    content = make_gguf(tensors=[pack_tensor_info("t", (64,), 43, 0)])
    [tensor] = parse_header(content, 1 << 20).tensors
    assert (tensor.type.name, tensor.type.block_bytes) == ("F8_E4M3", 1)
