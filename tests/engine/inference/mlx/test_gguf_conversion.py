"""GGUF conversion and header checks, compared with the gguf package, MLX's dequantizer and mlx-lm's RoPE."""

import hashlib
import json
import os
import tracemalloc
from types import SimpleNamespace

import gguf
import mlx.core as mx
import numpy as np
import pytest
import trio
from gguf import GGMLQuantizationType as Type
from tokenizers import Tokenizer

from exo_cli.engine.core.errors import BadDataError, InfeasibleError
from exo_cli.engine.core.models.gguf_header import TENSOR_TYPES, card_from_headers
from exo_cli.engine.core.models.gguf_mlx import converted_card
from exo_cli.engine.core.models.gguf_projector import add_projector
from exo_cli.engine.core.tasks import ChatMessage
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.llamacpp.tokenizer_metadata import TokenizerMetadata
from exo_cli.engine.inference.mlx.gguf_import.conversion import convert_gguf, convert_gguf_cached
from exo_cli.engine.inference.mlx_lm_imports import build_model, import_model_module
from exo_cli.engine.inference.text.tokenizer import load_tokenizer
from exo_cli.engine.rpc.handlers import instances, placement_resolver
from exo_cli.engine.store.gguf_cache import cache_names
from exo_cli.engine.store.inventory import gguf_matches_card, read_gguf
from tests.support.builders import make_card, make_node_facts, make_place_command, make_state
from tests.support.gguf_files import write_gguf
from tests.support.machines import resolve_engine
from tests.support.tiers import sample, sample_first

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
LAYER_FILE = "model-layers-0.safetensors"
EXACT = {"F32", "F16", "BF16", "Q4_0", "Q4_1", "Q5_0", "Q5_1", "Q8_0", "MXFP4"}
ROUNDED_SCALES = {"Q4_K", "Q5_K"}


def write_llama_gguf(folder, tensors=TENSORS, metadata=None, architecture="llama", **split):
    folder.mkdir(exist_ok=True)
    write_gguf(folder / "m.gguf", architecture, METADATA | (metadata or {}), tensors, **split)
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
        headers,
    )


def test_type_table_matches_gguf_package():
    for kind, sizes in gguf.GGML_QUANT_SIZES.items():
        actual = TENSOR_TYPES[kind]
        # The package has the obsolete size of Q8_1, from before its scales became float16.
        expected = (32, 36) if kind == Type.Q8_1 else sizes
        assert (actual.name, actual.block_size, actual.block_bytes) == (kind.name, *expected)


def convert_head(folder, blocks, kind, other_tensors=()):
    """Convert a model whose output head has these blocks. Return the head's values and size, and the model's card."""
    file = write_llama_gguf(folder, {"output.weight": (blocks, kind), **dict(other_tensors)})
    converted = convert_gguf(file, folder / "out")
    arrays = mx.load(str(converted / "model.safetensors"))
    weight = arrays["lm_head.weight"]
    if quantization := json.loads((converted / "config.json").read_text()).get("quantization"):
        scales, biases = arrays["lm_head.scales"], arrays.get("lm_head.biases")
        factors = [scales] if biases is None else [scales.astype(mx.float32), biases.astype(mx.float32)]
        options = quantization.get("lm_head", quantization)
        weight = mx.dequantize(weight, *factors, **{key: options[key] for key in ("group_size", "bits", "mode")})
    card = resolve(file, "mlx").model_card
    assert card.storage_bytes == sum(array.nbytes for array in arrays.values())
    assert gguf_matches_card(file, card)
    return np.asarray(weight.astype(mx.float32)), card


def relative_rms(values, expected):
    return np.linalg.norm(values - expected) / np.linalg.norm(expected)


@pytest.mark.parametrize("kind", sample(list(Type), Type.Q4_K, Type.Q8_1), ids=lambda kind: kind.name)
def test_every_type_converts_correctly_or_is_rejected_before_placement(tmp_path, kind):
    try:
        blocks = random_blocks(kind)
    except NotImplementedError:
        blocks = np.zeros((1, gguf.GGML_QUANT_SIZES[kind][1]), np.uint8)
        with pytest.raises(InfeasibleError, match=f"tensor type {kind.name}"):
            resolve(write_llama_gguf(tmp_path, {"output.weight": (blocks, kind)}), "mlx")
        return
    values, card = convert_head(tmp_path, blocks, kind)
    expected, bits = gguf.dequantize(blocks, kind), 8 * card.storage_bytes / values.size
    assert card.embedding_bytes == card.storage_bytes
    assert bits <= max(1.2 * 8 * blocks.nbytes / values.size, 3.25)
    if kind.name in EXACT | ROUNDED_SCALES:
        tolerance = 0 if kind.name in EXACT else 2e-3 * np.abs(expected).max(axis=1, keepdims=True)
        assert np.all(np.abs(values - expected) <= tolerance)
    else:
        options = json.loads((tmp_path / "out" / "config.json").read_text())["quantization"]
        options = {key: options.get("lm_head", options)[key] for key in ("group_size", "bits")}
        # MLX keeps zero on its grid, which suits some of these random blocks slightly better.
        by_mlx = np.asarray(mx.dequantize(*mx.quantize(mx.array(expected), **options), **options))
        assert relative_rms(values, expected) < 1.1 * relative_rms(by_mlx, expected)


@pytest.mark.parametrize(("kind", "error"), sample_first([(Type.Q6_K, 0.006), (Type.IQ4_NL, 0), (Type.IQ4_XS, 0.0005)]))
def test_spare_size_goes_to_precision(tmp_path, kind, error):
    """A type that is a small part of its model, like Q6_K in a Q4_K_M file, gets eight bits."""
    blocks, others = random_blocks(kind, rows=32), {"blk.0.ffn_up.weight": (random_blocks(Type.Q4_K), Type.Q4_K)}
    values, card = convert_head(tmp_path, blocks, kind, others)
    assert relative_rms(values, gguf.dequantize(blocks, kind)) <= error
    assert card.embedding_bytes == 9 * values.size // 8
    assert card.storage_bytes <= 1.2 * read_gguf(tmp_path / "m.gguf", "m")[0].storage_bytes


@pytest.mark.long
def test_conversion_memory_does_not_grow_with_the_tensor(tmp_path):
    blocks = random_blocks(Type.Q4_K, 4096, 4096)
    file = write_llama_gguf(tmp_path, {"output.weight": (blocks, Type.Q4_K)})
    tracemalloc.start()
    try:
        convert_gguf(file, tmp_path / "out")
        assert tracemalloc.get_traced_memory()[1] < blocks.nbytes
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("metadata_only_first", [False, True])
def test_split_and_unsplit_models_convert_identically(tmp_path, metadata_only_first):
    split = write_llama_gguf(tmp_path / "split", split_max_tensors=1, small_first_shard=metadata_only_first)
    files = [write_llama_gguf(tmp_path / "single"), split]
    assert [read_gguf(file, "m")[0].storage_bytes for file in files] == [3 * 4096] * 2
    from_single, from_split = (convert_gguf_cached(tmp_path / "cache", file) for file in files)
    assert (from_single / LAYER_FILE).read_bytes() == (from_split / LAYER_FILE).read_bytes()
    max(split.parent.iterdir()).touch()
    assert convert_gguf_cached(tmp_path / "cache", split) != from_split


def test_errors_name_the_part_of_a_split_model(tmp_path):
    write_llama_gguf(tmp_path, split_max_tensors=1)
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
    file = write_llama_gguf(tmp_path, metadata={"llama.attention.head_count_kv": [1, 2]}, split_max_tensors=1)
    old = card_from_headers("m", read_gguf(file, "m")[1][:1]).model_copy(update={"n_kv_heads": 1})
    assert gguf_matches_card(file, old)
    assert not gguf_matches_card(file, old.model_copy(update={"storage_bytes": 1}))


@pytest.mark.parametrize(("heads", "kv_heads", "expected"), [([0, 4], [0, 2], (4, 2)), (0, 0, (1, 1))])
def test_layers_without_attention_select_llamacpp(tmp_path, heads, kv_heads, expected):
    metadata = {"llama.attention.head_count": heads, "llama.attention.head_count_kv": kv_heads}
    request = resolve(write_llama_gguf(tmp_path, metadata=metadata), "auto")
    assert (request.engine, request.model_card.n_heads, request.model_card.n_kv_heads) == ("llamacpp", *expected)


def test_cards_with_expanded_sizes_still_match_their_files(tmp_path):
    tensors = {"output.weight": (random_blocks(Type.Q6_K, 8), Type.Q6_K)}
    file = write_llama_gguf(tmp_path, tensors | {"blk.0.ffn_up.weight": (random_blocks(Type.Q4_K, 8), Type.Q4_K)})
    sizes = {"storage_bytes": 256 * (16 + 5), "embedding_bytes": 256 * 16}
    assert gguf_matches_card(file, read_gguf(file, "m")[0].model_copy(update=sizes))


def test_file_of_equal_size_and_mtime_is_converted_again(tmp_path):
    file = write_llama_gguf(tmp_path)
    old_stat = file.stat()
    old_layer = (convert_gguf_cached(tmp_path / "cache", file) / LAYER_FILE).read_bytes()
    file.write_bytes(file.read_bytes()[:-8192] + bytes(8192))
    os.utime(file, ns=(old_stat.st_atime_ns, old_stat.st_mtime_ns))
    assert (convert_gguf_cached(tmp_path / "cache", file) / LAYER_FILE).read_bytes() != old_layer


@pytest.mark.parametrize("version", [1, 2, 3])
def test_outdated_conversion_is_replaced(tmp_path, version):
    file = write_llama_gguf(tmp_path)
    key = f"{file.resolve()}\x1f{file.stat().st_size}\x1f{file.stat().st_mtime_ns}\x1f{version}"
    stale = convert_gguf(file, tmp_path / "cache" / f"m-{hashlib.sha256(key.encode()).hexdigest()[:16]}")
    for _ in range(2):
        folder = convert_gguf_cached(stale.parent, file)
        assert (folder / LAYER_FILE).is_file()
        assert not stale.exists()


async def plan_placement(monkeypatch, card, headers, engine, **facts):
    def returning(value):
        return lambda *_, **__: pass_check(value)

    async def pass_check(checked):
        return checked

    store = SimpleNamespace(
        names=set,
        presets={},
        locations=[],
        resolve=returning(card),
        check_import=returning(None),
        gguf_headers=returning(headers),
        check_model=pass_check,
    )
    state = make_state(nodes={"a": make_node_facts("a", **{"engines": ("mlx", "llamacpp")} | facts)})
    options = SimpleNamespace(keep_alive_seconds=None)
    node = SimpleNamespace(
        state=state, store=store, options=options, engine_name=str, has_cluster_secret=False, node_id="a"
    )
    node.publish_servers = trio.lowlevel.checkpoint
    monkeypatch.setattr(placement_resolver, "node_items", lambda _node: [])
    reply = await instances.InstanceHandlers(node).place_model({"model": "m", "engine": engine, "dry_run": True})
    return reply["item"]


@pytest.mark.parametrize(
    ("kind", "rows", "engine", "expected"),
    sample_first(
        [
            (Type.Q6_K, 32, "mlx", None),
            (Type.Q2_K, 8, "mlx", None),
            (Type.Q2_K, 600, "llamacpp", None),
            (
                Type.Q2_K,
                600,
                "mlx",
                "the mlx engine requantizes 50% of the weights of m (Q2_K), which lowers its quality",
            ),
        ]
    ),
)
async def test_placement_warns_of_a_noticeably_lossy_conversion(tmp_path, monkeypatch, kind, rows, engine, expected):
    tensors = {"blk.0.ffn_up.weight": (random_blocks(Type.Q4_K), Type.Q4_K)}
    card, headers = read_gguf(
        write_llama_gguf(tmp_path, tensors | {"output.weight": (random_blocks(kind, rows), kind)}), "m"
    )
    item = await plan_placement(monkeypatch, card, headers, engine)
    assert (item.get("conversion_warning", "").partition(";")[0] or None) == expected
    if engine == "mlx":
        assert bool(converted_card(card, headers).has_lossy_conversion) == bool(expected)


@pytest.mark.parametrize(
    ("engine", "has_kernels", "has_note"),
    sample_first([("auto", True, True), ("auto", False, False), ("llamacpp", True, False)]),
)
async def test_placement_says_if_a_projector_costs_the_faster_engine(
    tmp_path, monkeypatch, engine, has_kernels, has_note
):
    tensors = dict.fromkeys(("token_embd.weight", "blk.0.ffn_up.weight"), (random_blocks(Type.Q4_K, 512), Type.Q4_K))
    card, headers = read_gguf(write_llama_gguf(tmp_path, tensors), "m")
    facts = {"backends": ("mlx_cpu", "llamacpp_cpu"), "fast_kernels": True, "gguf_kernels": has_kernels}
    item = await plan_placement(monkeypatch, add_projector(card, 1), headers, engine, **facts)
    assert (item["engine"], "--engine mlx" in item.get("format_note", "")) == ("llamacpp", has_note)


@pytest.mark.parametrize("pre_tokenizer", ["llama3", "llama-v3", "falcon3", "pixtral"])
def test_keys_and_names_that_llama_cpp_accepts(tmp_path, pre_tokenizer):
    metadata = {"llama.attention.sliding_window": 4096, "llama.attention.layer_norm_epsilon": 1e-5}
    folder = convert_gguf(
        write_llama_gguf(tmp_path, metadata=metadata | {"tokenizer.ggml.pre": pre_tokenizer}), tmp_path / "o"
    )
    assert Tokenizer.from_file(str(folder / "tokenizer.json")).encode("ba").tokens == ["<|begin_of_text|>", "ba"]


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
    folder = convert_gguf(
        write_llama_gguf(tmp_path, tensors, {"llama.attention.key_length": head_dim}), tmp_path / "out"
    )
    model = build_model(json.loads((folder / "config.json").read_text()))
    np.testing.assert_allclose(model.layers[0].self_attn.rope._freqs, rope._freqs, rtol=1e-5)


def test_non_llama3_rope_freqs_are_rejected(tmp_path):
    file = write_llama_gguf(tmp_path, {"rope_freqs.weight": (np.linspace(1, 9, 32, dtype=np.float32), Type.F32)})
    with pytest.raises(EngineError, match="--engine llamacpp"):
        convert_gguf(file, tmp_path / "out")


def test_llama3_tokenizer_stop_tokens_and_linear_rope(tmp_path):
    metadata = {"tokenizer.ggml.pre": "llama-bpe", "llama.rope.scaling.factor": 4.0}
    folder = convert_gguf(write_llama_gguf(tmp_path, metadata=metadata), tmp_path / "out")
    assert Tokenizer.from_file(str(folder / "tokenizer.json")).encode("ba").tokens == ["<|begin_of_text|>", "ba"]
    config = json.loads((folder / "config.json").read_text())
    assert config["eos_token_id"] == [1, 2]
    assert build_model(config).layers[0].self_attn.rope.scale == 0.25


@pytest.mark.parametrize(
    ("architecture", "metadata", "feature"),
    [
        ("bloom", {}, "architecture 'bloom'"),
        ("llama", {"tokenizer.ggml.model": "t5"}, "tokenizer 't5'"),
        ("llama", {"tokenizer.ggml.model": "llama"}, "without tokenizer.ggml.scores"),
        ("llama", {"tokenizer.ggml.pre": "viking"}, "pre-tokenizer 'viking'"),
        ("llama", {"tokenizer.ggml.eot_token_id": 7}, "valid tokenizer.ggml.eot_token_id"),
        ("llama", {"llama.rope.scaling.type": "longrope"}, "'rope.scaling.type' = 'longrope'"),
        ("llama", {"llama.rope.dimension_count": 16}, "dimension_count' = 16"),
        ("llama", {"llama.feed_forward_length": [8, 16]}, "feed_forward_length' for each layer"),
        ("llama", {"llama.feed_forward_length": 2.5}, "feed_forward_length' = 2.5"),
        ("llama", {"llama.rope.freq_base": float("nan")}, "freq_base' = nan"),
        ("llama", {"llama.attention.scale": 0.5}, "'attention.scale' = 0.5"),
        ("llama", {"prism.hadamard.version": 1}, "prism.hadamard.version"),
        ("gemma3", {"gemma3.final_logit_softcapping": 30.0}, "final_logit_softcapping"),
        ("mistral3", {}, r"tensor 'blk.0.attn_q.weight' of shape \(4, 256\)"),
    ],
)
def test_models_that_mlx_cannot_run_need_llamacpp(tmp_path, architecture, metadata, feature):
    renamed = {key.replace("llama.", f"{architecture}."): value for key, value in METADATA.items()}
    file = write_llama_gguf(tmp_path, metadata=renamed | metadata, architecture=architecture)
    assert resolve(file, "auto").engine == "llamacpp"
    with pytest.raises(InfeasibleError, match=feature) as raised:
        resolve(file, "auto", engines=("mlx",))
    assert "install" in raised.value.hints[0]
    assert f"{file} --engine llamacpp" in raised.value.hints[1]


@pytest.mark.parametrize("name", ["blk.0.ssm.weight", "blk.0.output.weight", "attn_q.weight", "blk.0.attn_q.scale"])
def test_unknown_tensors_are_rejected_before_placement(tmp_path, name):
    with pytest.raises(InfeasibleError, match=f"tensor '{name}'"):
        resolve(write_llama_gguf(tmp_path, TENSORS | {name: (np.ones(4, np.float32), Type.F32)}), "mlx")


@pytest.mark.parametrize(("pad_id", "expected"), [(2, "<|eot_id|>"), (1, "<|end_of_text|>"), (None, ""), (99, "")])
def test_templates_get_the_padding_token_on_both_engines(tmp_path, pad_id, expected):
    def render(tokenizer):
        return tokenizer.template.render([ChatMessage(role="user", content="a")])

    metadata = {"tokenizer.chat_template": "{{ messages[0].content }}{{ pad_token }}"}
    if pad_id is not None:
        metadata["tokenizer.ggml.padding_token_id"] = pad_id
    file = write_llama_gguf(tmp_path, metadata=metadata)
    folder = convert_gguf_cached(tmp_path / "cache", file)
    assert render(load_tokenizer(folder, {})) == render(TokenizerMetadata(file)) == f"a{expected}"


def test_outdated_native_conversion_is_deleted(tmp_path):
    file = write_llama_gguf(tmp_path)
    *_, outdated_name, _ = [name for name in cache_names([file]) if name.endswith("-native")]
    stale = convert_gguf(file, tmp_path / "cache" / outdated_name)
    convert_gguf_cached(stale.parent, file)
    assert not stale.exists()


def test_inconsistent_vocabulary_is_reported(tmp_path):
    with pytest.raises(EngineError, match=r"m\.gguf has an invalid vocabulary"):
        convert_gguf(write_llama_gguf(tmp_path, metadata={"tokenizer.ggml.merges": ["a z"]}), tmp_path / "out")


@pytest.mark.parametrize("key", METADATA)
def test_missing_metadata_is_optional_or_rejected_before_placement(tmp_path, key):
    file = write_llama_gguf(tmp_path, metadata={key: None})
    if key in ("llama.rope.freq_base", "tokenizer.ggml.bos_token_id"):
        assert resolve(file, "mlx").engine == "mlx"
        assert convert_gguf(file, tmp_path / "out").is_dir()
    else:
        with pytest.raises((BadDataError, InfeasibleError)):
            resolve(file, "mlx")


@pytest.mark.parametrize("engine", ["auto", "mlx", "llamacpp"])
def test_diffusion_language_models_are_rejected_before_placement(tmp_path, engine):
    metadata = {key.replace("llama.", "llada."): value for key, value in METADATA.items()}
    file = write_llama_gguf(tmp_path, metadata=metadata | {"llada.attention.causal": False}, architecture="llada")
    with pytest.raises(InfeasibleError, match="not a causal language model"):
        resolve(file, engine)


def test_llamacpp_rejects_safetensors_before_placement():
    with pytest.raises(InfeasibleError, match="only GGUF"):
        resolve_engine(make_state(), make_place_command(make_card(), engine="llamacpp"))
