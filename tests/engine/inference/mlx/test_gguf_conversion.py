"""GGUF conversion and header checks, compared with the gguf package, MLX's dequantizer and mlx-lm's RoPE."""

import hashlib
import json
import tracemalloc

import gguf
import mlx.core as mx
import numpy as np
import pytest
from gguf import GGMLQuantizationType as Type
from tokenizers import Tokenizer

from exo_cli.engine.core.errors import BadDataError, InfeasibleError
from exo_cli.engine.core.models.gguf_header import TENSOR_TYPES, card_from_headers
from exo_cli.engine.core.scheduler.placement_policy import ModelFacts, resolve_engine
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.mlx.gguf import convert_gguf, convert_gguf_cached
from exo_cli.engine.inference.mlx_lm_imports import build_model, import_model_module
from exo_cli.engine.store.inventory import gguf_matches_card, read_gguf
from tests.support.builders import make_card, make_node_facts, make_place_command, make_state

METADATA = {
    "llama.block_count": 1,
    "llama.context_length": 512,
    "llama.embedding_length": 256,
    "llama.feed_forward_length": 256,
    "llama.attention.head_count": 4,
    "llama.attention.layer_norm_rms_epsilon": 1e-5,
    "llama.rope.freq_base": 500000.0,
    "tokenizer.ggml.model": "gpt2",
    "tokenizer.ggml.tokens": ["<|begin_of_text|>", "<|end_of_text|>", "<|eot_id|>", "a", "b", "ab", "ba"],
    "tokenizer.ggml.merges": ["a b"],
    "tokenizer.ggml.bos_token_id": 0,
    "tokenizer.ggml.eos_token_id": 1,
}
TENSORS = {f"blk.0.attn_{name}.weight": (np.full((4, 256), i, np.float32), Type.F32) for i, name in enumerate("qkv")}
EXACT = {"F32", "F16", "BF16", "Q4_0", "Q4_1", "Q5_0", "Q5_1", "Q8_0", "IQ4_NL"}


def write_model(folder, tensors=TENSORS, metadata=None, architecture="llama", **split):
    folder.mkdir(exist_ok=True)
    writer = gguf.GGUFWriter(folder / "m.gguf", architecture, **split)
    for key, value in (METADATA | (metadata or {})).items():
        if value is not None:
            writer.add_key_value(key, value, gguf.GGUFValueType.get_type(value))
    for name, (data, kind) in tensors.items():
        writer.add_tensor(name, data, raw_dtype=kind)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return min(folder.glob("*.gguf"))


def random_blocks(kind, rows=600, columns=256):
    """Random bytes that decode to moderate values, after one all-zero block. The default spans two chunks."""
    block_size, block_bytes = gguf.GGML_QUANT_SIZES[kind]
    rng = np.random.default_rng(0)
    pool = rng.integers(0, 256, (4096, block_bytes), np.uint8)
    with np.errstate(all="ignore"):
        peaks = np.abs(gguf.dequantize(pool, kind)).max(axis=1)
        blocks = rng.choice(pool[(peaks > 0.5) & (peaks < 100)], rows * columns // block_size)
    blocks[0] = 0
    return blocks.reshape(rows, -1)


def resolve(file, engine, engines=("mlx", "llamacpp")):
    card, headers = read_gguf(file, "m")
    return resolve_engine(
        make_state(nodes={"a": make_node_facts(engines=engines)}),
        make_place_command(card, engine=engine),
        ModelFacts(headers),
    )


def test_type_table_matches_gguf_package():
    for kind, sizes in gguf.GGML_QUANT_SIZES.items():
        actual = TENSOR_TYPES[kind]
        # The package has the obsolete size of Q8_1, from before its scales became float16.
        expected = (32, 36) if kind == Type.Q8_1 else sizes
        assert (actual.name, actual.block_size, actual.block_bytes) == (kind.name, *expected)


@pytest.mark.parametrize("kind", Type, ids=lambda kind: kind.name)
def test_every_type_converts_correctly_or_is_rejected_before_placement(tmp_path, kind):
    try:
        blocks = random_blocks(kind)
    except NotImplementedError:
        blocks = np.zeros((1, gguf.GGML_QUANT_SIZES[kind][1]), np.uint8)
        with pytest.raises(InfeasibleError, match=f"tensor type {kind.name}"):
            resolve(write_model(tmp_path, {"output.weight": (blocks, kind)}), "mlx")
        return
    file = write_model(tmp_path, {"output.weight": (blocks, kind)})
    folder = convert_gguf(file, tmp_path / "out")
    arrays = mx.load(str(folder / "model.safetensors"))
    weight = arrays["lm_head.weight"]
    quantization = json.loads((folder / "config.json").read_text()).get("quantization")
    assert bool(quantization) == kind.name.startswith(("Q4", "Q5", "Q8", "IQ4"))
    if quantization:
        scales, biases = (arrays[f"lm_head.{name}"].astype(mx.float32) for name in ("scales", "biases"))
        weight = mx.dequantize(weight, scales, biases, **quantization.get("lm_head", quantization))
    expected = gguf.dequantize(blocks, kind)
    tolerance = 0 if kind.name in EXACT else 2e-3 * np.abs(expected).max(axis=1, keepdims=True)
    assert np.all(np.abs(np.asarray(weight.astype(mx.float32)) - expected) <= tolerance)
    card = resolve(file, "mlx").model_card
    assert card.storage_bytes == card.embedding_bytes == sum(array.nbytes for array in arrays.values())
    assert gguf_matches_card(file, card)


def test_conversion_memory_does_not_grow_with_the_tensor(tmp_path):
    blocks = random_blocks(Type.Q4_K, 4096, 4096)
    file = write_model(tmp_path, {"output.weight": (blocks, Type.Q4_K)})
    tracemalloc.start()
    try:
        convert_gguf(file, tmp_path / "out")
        assert tracemalloc.get_traced_memory()[1] < blocks.nbytes
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("metadata_only_first", [False, True])
def test_split_and_unsplit_models_convert_identically(tmp_path, metadata_only_first):
    split = write_model(tmp_path / "split", split_max_tensors=1, small_first_shard=metadata_only_first)
    files = [write_model(tmp_path / "single"), split]
    assert [read_gguf(file, "m")[0].storage_bytes for file in files] == [3 * 4096] * 2
    from_single, from_split = (convert_gguf_cached(tmp_path / "cache", file) for file in files)
    assert (from_single / "model.safetensors").read_bytes() == (from_split / "model.safetensors").read_bytes()
    max(split.parent.iterdir()).touch()
    assert convert_gguf_cached(tmp_path / "cache", split) != from_split


def test_errors_name_the_part_of_a_split_model(tmp_path):
    write_model(tmp_path, split_max_tensors=1)
    first, second, third = sorted(tmp_path.iterdir())
    with pytest.raises(BadDataError, match=f"use {first.name}"):
        read_gguf(second, "m")
    third.write_bytes(third.read_bytes()[:-1])
    with pytest.raises(BadDataError, match=f"{third.name}: .*truncated"):
        read_gguf(first, "m")
    third.write_bytes(second.read_bytes())
    with pytest.raises(BadDataError, match="is not part 3"):
        read_gguf(first, "m")
    second.unlink()
    with pytest.raises(BadDataError, match=f"missing: {second.name}"):
        read_gguf(first, "m")
    with pytest.raises(BadDataError, match="must be named"):
        read_gguf(first.rename(tmp_path / "m.gguf"), "m")


def test_cards_from_older_logs_still_match_their_files(tmp_path):
    file = write_model(tmp_path, metadata={"llama.attention.head_count_kv": [1, 2]}, split_max_tensors=1)
    old = card_from_headers("m", read_gguf(file, "m")[1][:1]).model_copy(update={"n_kv_heads": 1})
    assert gguf_matches_card(file, old)
    assert not gguf_matches_card(file, old.model_copy(update={"storage_bytes": 1}))


@pytest.mark.parametrize(("heads", "kv_heads", "expected"), [([0, 4], [0, 2], (4, 2)), (0, 0, (1, 1))])
def test_layers_without_attention_select_llamacpp(tmp_path, heads, kv_heads, expected):
    metadata = {"llama.attention.head_count": heads, "llama.attention.head_count_kv": kv_heads}
    request = resolve(write_model(tmp_path, metadata=metadata), "auto")
    assert (request.engine, request.model_card.n_heads, request.model_card.n_kv_heads) == ("llamacpp", *expected)


def test_format_1_conversion_is_replaced(tmp_path):
    file = write_model(tmp_path)
    key = f"{file.resolve()}\x1f{file.stat().st_size}\x1f{file.stat().st_mtime_ns}\x1f1"
    stale = tmp_path / "cache" / f"m-{hashlib.sha256(key.encode()).hexdigest()[:16]}"
    stale.mkdir(parents=True)
    assert (convert_gguf_cached(stale.parent, file) / "model.safetensors").is_file()
    assert not stale.exists()


@pytest.mark.parametrize(
    ("head_dim", "scaling"),
    [
        (128, {"factor": 8.0}),
        (64, {"factor": 32.0}),
        (64, {"factor": 4.0, "high_freq_factor": 8.0, "original_max_position_embeddings": 2048}),
    ],
)
def test_rope_freqs_become_the_original_scaling(tmp_path, head_dim, scaling):
    rope = import_model_module("rope_utils").Llama3RoPE(head_dim, base=500000.0, scaling_config=scaling)
    divisors = np.asarray(rope._freqs / 500000.0 ** (mx.arange(0, head_dim, 2) / head_dim))
    tensors = TENSORS | {"rope_freqs.weight": (divisors, Type.F32)}
    folder = convert_gguf(write_model(tmp_path, tensors, {"llama.attention.key_length": head_dim}), tmp_path / "out")
    model = build_model(json.loads((folder / "config.json").read_text()))
    np.testing.assert_allclose(model.layers[0].self_attn.rope._freqs, rope._freqs, rtol=1e-5)


def test_non_llama3_rope_freqs_are_rejected(tmp_path):
    file = write_model(tmp_path, {"rope_freqs.weight": (np.linspace(1, 9, 32, dtype=np.float32), Type.F32)})
    with pytest.raises(EngineError, match="--engine llamacpp"):
        convert_gguf(file, tmp_path / "out")


def test_llama3_tokenizer_stop_tokens_and_linear_rope(tmp_path):
    metadata = {"tokenizer.ggml.pre": "llama-bpe", "llama.rope.scaling.factor": 4.0}
    folder = convert_gguf(write_model(tmp_path, metadata=metadata), tmp_path / "out")
    assert Tokenizer.from_file(str(folder / "tokenizer.json")).encode("ba").tokens == ["<|begin_of_text|>", "ba"]
    config = json.loads((folder / "config.json").read_text())
    assert config["eos_token_id"] == [1, 2]
    assert build_model(config).layers[0].self_attn.rope.scale == 0.25


@pytest.mark.parametrize(
    ("architecture", "metadata", "feature"),
    [
        ("qwen3", {key.replace("llama.", "qwen3."): value for key, value in METADATA.items()}, "architecture 'qwen3'"),
        ("llama", {"tokenizer.ggml.model": "llama"}, "tokenizer 'llama'"),
        ("llama", {"tokenizer.ggml.pre": "tekken"}, "pre-tokenizer 'tekken'"),
        ("llama", {"llama.rope.scaling.type": "yarn"}, "RoPE scaling 'yarn'"),
        ("llama", {"llama.rope.dimension_count": 16}, "dimension_count"),
    ],
)
def test_models_that_mlx_cannot_run_need_llamacpp(tmp_path, architecture, metadata, feature):
    file = write_model(tmp_path, metadata=metadata, architecture=architecture)
    assert resolve(file, "auto").engine == "llamacpp"
    with pytest.raises(InfeasibleError, match=feature) as raised:
        resolve(file, "auto", engines=("mlx",))
    assert "install" in raised.value.hints[0]
    assert f"{file} --engine llamacpp" in raised.value.hints[1]


@pytest.mark.parametrize("key", METADATA)
def test_missing_metadata_is_optional_or_rejected_before_placement(tmp_path, key):
    file = write_model(tmp_path, metadata={key: None})
    if key == "llama.rope.freq_base":
        assert resolve(file, "mlx").engine == "mlx"
        assert convert_gguf(file, tmp_path / "out").is_dir()
    else:
        with pytest.raises((BadDataError, InfeasibleError)):
            resolve(file, "mlx")


@pytest.mark.parametrize("engine", ["auto", "mlx", "llamacpp"])
def test_embedding_models_are_rejected_before_placement(tmp_path, engine):
    metadata = {key.replace("llama.", "bert."): value for key, value in METADATA.items()}
    file = write_model(tmp_path, metadata=metadata | {"bert.attention.causal": False}, architecture="bert")
    with pytest.raises(InfeasibleError, match="not a causal language model"):
        resolve(file, engine)


def test_llamacpp_rejects_safetensors_before_placement():
    with pytest.raises(InfeasibleError, match="only GGUF"):
        resolve_engine(make_state(), make_place_command(make_card(), engine="llamacpp"), ModelFacts())
