"""Captured models against unmodified mlx-lm. Inputs have at most 16 positions, which needs no OpenBLAS."""

import copy
from contextlib import ExitStack
from functools import cache as memoize

import mlx.core as mx
import numpy as np
import pytest
from mlx.utils import tree_map

pytest.importorskip("llvmlite", reason="llvmlite is installed only with the Linux CPU backend")
from exo_cli.engine.inference import patches
from exo_cli.engine.inference.fallbacks import list_fallbacks
from exo_cli.engine.inference.mlx.caches.kv_cache import KVCacheStore
from exo_cli.engine.inference.mlx.caches.quantized_cache import QuantizedCache, quantize_kv_cache
from exo_cli.engine.inference.mlx.cpu.capture import replay
from exo_cli.engine.inference.mlx.cpu.capture.replay import ModelReplayer
from exo_cli.engine.inference.mlx.cpu.kv_buffers import use_float16_caches
from exo_cli.engine.inference.mlx.cpu.layers import recurrence
from exo_cli.engine.inference.mlx.cpu.layers.layer_kernels import install_layer_kernels
from exo_cli.engine.inference.mlx.cpu.layers.linear import install_matmul_kernels
from exo_cli.engine.inference.mlx.loading.latent_attention import absorb_latent_attention
from exo_cli.engine.inference.mlx.model_runner import GenericModel, LocalModelRunner, Stage, StageSpec, prune_to_stage
from exo_cli.engine.inference.mlx.vision.inputs import ImageInputs
from exo_cli.engine.inference.mlx_lm_imports import import_model_module
from exo_kernels.gemm import matmul
from exo_kernels.sdpa import attention, attention_blocks
from tests.engine.inference.mlx.test_rollback import CACHE_TYPES, run_random_rollbacks
from tests.engine.inference.tiny_models import LAYERS
from tests.support.tiers import sample
from tests.support.tiny_architectures import ALL_CONFIGS, build_tiny_model

pytestmark = pytest.mark.long

CACHE = import_model_module("cache")
SCALING = {"factor": 4.0, "original_max_position_embeddings": 32}
STABLELM = {"model_type": "stablelm", "use_qkv_bias": True, "partial_rotary_factor": 0.5, "layer_norm_eps": 1e-5}
LLAMA, DEEPSEEK = ALL_CONFIGS["llama"], ALL_CONFIGS["deepseek_v3"]
CONFIGS = ALL_CONFIGS | {
    "gguf": LLAMA | {"rope_traditional": True},
    "biases": LLAMA | {"attention_bias": True, "mlp_bias": True},
    "llama3": LLAMA | {"rope_scaling": SCALING | {"rope_type": "llama3"}},
    "linear": LLAMA | {"rope_scaling": SCALING | {"rope_type": "linear"}},
    "qwen2-yarn": LLAMA | {"model_type": "qwen2", "rope_scaling": SCALING | {"type": "yarn"}},
    "stablelm": LLAMA | STABLELM,
    "expert-groups": DEEPSEEK | {"n_routed_experts": 8, "n_group": 4, "topk_group": 2},
}
FLOAT_COMPILERS = {
    name: memoize(getattr(attention, name).__wrapped__)
    for name in ("compile_prefill_attention", "compile_decode_attention")
}
TOLERANCE = 0.002
"""Most logits differ by less than 0.0004, because a few keys and values round to the other float16 neighbor."""
SENSITIVE_TOLERANCES = {"gemma4": 0.02, "gemma4_shared_kv": 0.02, "gemma4_text": 0.02, "stablelm": 0.003}
"""Random models that amplify that rounding. Gemma 4 does not scale its attention scores down."""
LAYER_KINDS = {"dense": "llama", "window": "gpt_oss", "hybrid": "qwen3_5", "latent": "glm4_moe_lite"}
"""The long tier's sample of the architectures. The quick tier has an MoE model."""


@pytest.fixture(autouse=True)
def recurrence_kernels(monkeypatch):
    with ExitStack() as stack:
        replace = patches.replace_function
        monkeypatch.setattr(patches, "replace_function", lambda *args: hooks.append(args))
        hooks = []
        recurrence.install_recurrence_kernels()
        monkeypatch.setattr(patches, "replace_function", replace)
        for hook in hooks:
            stack.enter_context(patches.replace_temporarily(*hook))
        yield


@pytest.fixture(autouse=True)
def float_attention(monkeypatch):
    """Rounding to int16, which test_attention.py covers, flips near ties in random routers."""
    monkeypatch.setattr(attention_blocks, "host_features", frozenset)
    for name, compiler in FLOAT_COMPILERS.items():
        monkeypatch.setattr(attention, name, compiler)


def capture(model, stage_spec=None, *, int8=False, fingerprint=None):
    mx.eval(model.parameters())
    absorb_latent_attention(model, has_kernels=True)
    install_layer_kernels(model)
    use_float16_caches(model)
    install_matmul_kernels(model, 1, int8=int8)
    adapter = Stage(model, stage_spec) if stage_spec else GenericModel(model, CACHE.make_prompt_cache)
    adapter.replayer = ModelReplayer(adapter, model, fingerprint=fingerprint)
    adapter.replayer.install()
    return adapter


def copy_model(model):
    """The kernels reorder weights in place, and `deepcopy` alone shares their memory."""
    return copy.deepcopy(model).update(tree_map(lambda array: array * 1, model.parameters()))


def make_adapters(name, change=lambda model: None):
    reference = build_tiny_model(CONFIGS[name])
    change(reference)
    captured = capture(copy_model(reference))
    use_float16_caches(reference)
    return captured, GenericModel(reference, CACHE.make_prompt_cache)


def make_tokens(length, rows=1, seed=0):
    return mx.array(np.random.default_rng([seed, length]).integers(64, size=(rows, length)), mx.int32)


def step(adapter, cache, *args, **options):
    return np.array(adapter.forward_tokens(make_tokens(*args, **options), cache))


def assert_same(scenario, name, change=lambda model: None, failure=None):
    adapters, tolerance = make_adapters(name, change), SENSITIVE_TOLERANCES.get(name, TOLERANCE)
    actual, expected = (list(scenario(adapter, adapter.new_cache())) for adapter in adapters)
    for index, pair in enumerate(zip(actual, expected, strict=True)):
        np.testing.assert_allclose(*pair, atol=tolerance, equal_nan=False, err_msg=f"step {index}")
    failures = adapters[0].replayer.failures
    assert failure in failures[0] if failure else not failures
    is_chosen = not adapters[0].replayer._options.captures
    assert [fallback.cause for fallback in list_fallbacks()] == ([] if is_chosen else failures[:1])


def chat(adapter, cache):
    yield np.array(adapter.forward_prompt(make_tokens(13), cache))
    yield from (step(adapter, cache, length, seed=seed) for seed, length in enumerate((15, 1, 1, 4, 1)))


def batch(adapter, _cache):
    store = KVCacheStore(adapter.new_cache)
    for rows, length in enumerate((15, 4, 15), 1):
        store.fork(1, 0, 0)
        yield step(adapter, store.get(1), length, seed=rows)
        store.add_to_batch(1, 1, 0)
        yield from (step(adapter, store.batch_cache(0), 1, rows, seed) for seed in range(2))
    for rows in (2, 1):
        store.remove_from_batch(0, 1, 0)
        yield step(adapter, store.batch_cache(0), 1, rows)
        yield step(adapter, store.get(1), 1)


@pytest.mark.parametrize("name", sample(CONFIGS, "qwen3_moe", *LAYER_KINDS.values(), rest=pytest.mark.numerics))
@pytest.mark.sweep(3)
def test_every_architecture_is_captured_and_matches_mlx_lm(name):
    assert_same(lambda *args: [*chat(*args), *batch(*args)], name)


@pytest.mark.parametrize("name", ["qwen3_5", "gpt_oss"])
def test_forks_do_not_overwrite_each_other(name):
    def scenario(adapter, cache):
        caches, rng = [cache], np.random.default_rng(0)
        yield step(adapter, cache, 4)
        for seed in range(30):
            cache = caches[rng.integers(len(caches))]
            if rng.random() < 0.3:
                caches = [*caches[-2:], copy.deepcopy(cache)]
            yield step(adapter, cache, int(rng.choice([1, 4])), seed=seed)

    assert_same(scenario, name)


@pytest.mark.parametrize("seed", sample(range(4), 1, rest=pytest.mark.numerics))
@pytest.mark.parametrize("name", sample(CACHE_TYPES, "qwen3_5", "gpt_oss", rest=pytest.mark.numerics))
def test_programs_roll_back_like_mlx_lm(name, seed):
    assert_same(lambda adapter, _: run_random_rollbacks(LocalModelRunner(adapter), seed, lengths=(1, 4))[1], name)


@pytest.mark.parametrize("name", ["gpt_oss", "llama", "gemma4", "glm4_moe_lite"])
def test_prompts_of_similar_lengths_share_a_program(name, monkeypatch):
    def scenario(adapter, cache):
        for length in (9, 14, 16, 11):
            yield np.array(adapter.forward_prompt(make_tokens(length), cache))
            yield step(adapter, cache, 1)

    lengths, trace = [], replay.trace
    monkeypatch.setattr(replay, "trace", lambda *args: lengths.append(args[1][0].shape[1]) or trace(*args))
    assert_same(scenario, name)
    assert [length for length in lengths if length > 4] == [16]


def test_prompts_and_decoding_share_one_comparison(monkeypatch):
    def scenario(adapter, cache):
        yield from (np.array(adapter.forward_prompt(make_tokens(length), cache)) for length in (4, 1))
        yield step(adapter, cache, 1)

    lengths, trace = [], replay.trace
    monkeypatch.setattr(replay, "trace", lambda *args: lengths.append(args[1][0].shape[1]) or trace(*args))
    assert_same(scenario, "llama")
    assert lengths == [4, 1]


def test_fillers_combine_with_the_left_padding_of_a_batch(monkeypatch):
    monkeypatch.setattr(matmul, "MAX_JIT_POSITIONS", 32)

    def scenario(adapter, _cache):
        store = KVCacheStore(adapter.new_cache)
        for padding in (0, 5):
            store.fork(1, 0, padding)
        for length in (10, 13):
            yield np.array(adapter.forward_prompt(make_tokens(length, 2), store.get(1)))
        yield step(adapter, store.get(1), 1, 2)

    assert_same(scenario, "llama")


def test_caches_with_unequal_offsets_keep_their_own_positions():
    def scenario(adapter, cache):
        yield step(adapter, cache, 4)
        cache[1].trim(3)
        yield step(adapter, cache, 1)

    assert_same(scenario, "llama")


def test_a_float32_cache_continues_as_float16():
    captured, reference = make_adapters("llama")
    old = [CACHE.KVCache() for _ in range(LAYERS)]
    step(reference, old, 9)
    rounded = copy.deepcopy(old)
    for layer in rounded:
        layer.keys, layer.values = layer.keys.astype(mx.float16), layer.values.astype(mx.float16)
    assert old[0].keys.dtype == mx.float32
    # The error is 1e-6 unless one of the new keys or values rounds the other way, which depends on the CPU.
    np.testing.assert_allclose(step(captured, old, 1), step(reference, rounded, 1), atol=1e-4)
    assert old[0].keys.dtype == mx.float16


def test_a_draft_has_the_same_bits_as_single_steps_and_can_be_trimmed():
    adapter, _ = make_adapters("llama")
    cache, tokens = adapter.new_cache(), make_tokens(4)
    step(adapter, cache, 4, seed=1)
    together = np.array(adapter.forward_tokens(tokens, cache))
    CACHE.trim_prompt_cache(cache, 4)
    apart = [adapter.forward_tokens(tokens[:, index : index + 1], cache) for index in range(4)]
    np.testing.assert_array_equal(together, np.concatenate(apart, axis=1))


@pytest.mark.parametrize("name", sample(sorted(ALL_CONFIGS.keys()), "qwen3_5", rest=pytest.mark.numerics))
def test_logits_do_not_depend_on_draft_lengths(name):
    """Draft lengths follow timings, so a seeded request would not be repeatable otherwise."""
    adapter, tokens = capture(build_tiny_model(CONFIGS[name])), make_tokens(24)

    def decode(length):
        cache = adapter.new_cache()
        step(adapter, cache, 1)
        parts = [np.array(adapter.forward_tokens(part, cache)) for part in mx.split(tokens, 24 // length, axis=1)]
        return np.concatenate(parts, axis=1)

    for length in (3, attention.MAX_DECODE_POSITIONS):
        np.testing.assert_array_equal(decode(length), decode(1))


@pytest.mark.parametrize("name", ["llama", "qwen3_5", "gpt_oss", "glm4_moe_lite"])
def test_pipeline_stages_have_the_same_bits_as_the_whole_model(name):
    def create_stage(layers):
        model, spec = build_tiny_model(CONFIGS[name]), StageSpec(layers, is_first_rank=layers.start == 0)
        prune_to_stage(model, spec)
        return capture(model, spec)

    whole, first, last = stages = [create_stage(layers) for layers in (range(LAYERS), range(3), range(3, LAYERS))]
    caches = [stage.new_cache() for stage in stages]
    for seed, length in enumerate((4, 1, 1, 4)):
        tokens = make_tokens(length, seed=seed)
        split = last.forward_hidden(first.forward_tokens(tokens, caches[1]), caches[2])
        np.testing.assert_array_equal(split, whole.forward_tokens(tokens, caches[0]))
    assert not any(stage.replayer.failures for stage in stages)


def test_images_are_inputs_of_a_program():
    spec = StageSpec(range(LAYERS))
    prune_to_stage(model := build_tiny_model(LLAMA), spec)
    stages = capture(model, spec), Stage(build_tiny_model(LLAMA), spec)
    caches = [stage.new_cache() for stage in stages]
    for seed in range(2):
        embeddings, deepstack = mx.random.normal((1, 4, 64)), mx.random.normal((2, 4, 64))
        positions, axes = mx.random.randint(0, 90, (1, 4, 3)).astype(mx.float32), mx.arange(16.0)[None, None] % 3
        image = ImageInputs(embeddings, mx.arange(4)[None, :, None] > seed, positions, axes, None, deepstack)
        for length, inputs in ((4, image), (1, ImageInputs(positions=positions[:, :1, :1]))):
            for stage in stages:
                stage.image_inputs = inputs
            actual, expected = (step(*pair, length, seed=seed) for pair in zip(stages, caches, strict=True))
            np.testing.assert_allclose(actual, expected, atol=TOLERANCE)
    assert not stages[0].replayer.failures
    stages[0].image_inputs, stages[1].image_inputs = [ImageInputs(is_bidirectional=mx.ones((1, 1, 1)))] * 2
    np.testing.assert_allclose(*(step(*pair, 4) for pair in zip(stages, caches, strict=True)), atol=TOLERANCE)
    assert stages[0].replayer.failures
    assert not list_fallbacks(), "that concerned only one request"


def test_a_prompt_with_images_gets_no_fillers():
    spec = StageSpec(range(LAYERS))
    prune_to_stage(model := build_tiny_model(LLAMA), spec)
    stages, outputs = (capture(model, spec), Stage(build_tiny_model(LLAMA), spec)), []
    image = ImageInputs(mx.random.normal((1, 13, 64)), mx.arange(13)[None, :, None] > 4)
    for stage in stages:
        stage.image_inputs = image
        outputs.append(np.array(stage.forward_prompt(make_tokens(13), stage.new_cache())))
    np.testing.assert_allclose(*outputs, atol=TOLERANCE)
    assert not stages[0].replayer.failures


def branch_on_data(layer, x, cache):
    return x * 2 if x[0, -1, 0] > 0 else x


def branch_on_offset(layer, x, cache):
    return x * 2 if cache.offset > 20 else x


def count_in_module(layer, x, cache):
    layer.count = getattr(layer, "count", 0) + 1
    return x * 2 if layer.count > 4 else x


def add_to_ordinary_path(layer, x, cache):
    return x + mx.sin(mx.arange(x.shape[-1])) if isinstance(cache.offset, int) else x


def use_unsupported_primitive(layer, x, cache):
    return mx.cumsum(x, axis=-1)


def rotate_by_length(layer, x, cache):
    freqs = (cache.offset + mx.arange(1.0, 33.0)) * 10
    return mx.fast.rope(x, 64, traditional=False, base=None, scale=1.0, offset=0, freqs=freqs)


def insert(function):
    def change(model):
        def forward(self, inner, x, mask=None, cache=None):
            return inner(function(self, x, cache), mask, cache)

        patches.override_method(model.layers[0], "__call__", forward)

    return change


@pytest.mark.parametrize(
    ("change", "failure"),
    [
        (insert(branch_on_data), "eval an array"),
        (insert(branch_on_offset), "eval an array"),
        (insert(rotate_by_length), "eval an array"),
        (insert(use_unsupported_primitive), "Scan is not supported"),
    ],
)
def test_what_cannot_be_captured_takes_the_ordinary_path(change, failure):
    assert_same(chat, "llama", change, failure)


@pytest.mark.parametrize(
    "name",
    sample(["gpt_oss", "llama", "qwen3_5", "gemma4_shared_kv", "stablelm"], "gpt_oss", rest=pytest.mark.numerics),
)
def test_a_quantized_cache_is_captured(name):
    config = copy.deepcopy(CONFIGS[name])
    config.get("text_config", config).update(head_dim=32, hidden_size=128)
    reference = build_tiny_model(config)
    captured = capture(copy_model(reference))
    use_float16_caches(reference)
    results = []
    for adapter in (captured, GenericModel(reference, CACHE.make_prompt_cache)):
        quantize_kv_cache(adapter._model, 8)
        results.append([*chat(adapter, cache := adapter.new_cache()), *batch(adapter, None)])
        assert any(isinstance(leaf, QuantizedCache) and not leaf.empty() for leaf in cache)
    assert not captured.replayer.failures
    for actual, expected in zip(*results, strict=True):  # Some values round to the next level.
        np.testing.assert_allclose(actual, expected, atol=10 * SENSITIVE_TOLERANCES.get(name, TOLERANCE))


@pytest.mark.parametrize(("n_spoiled", "is_captured"), [(3, True), (4, False)])
def test_only_a_model_that_differs_on_every_input_fails_the_first_comparison(n_spoiled, is_captured):
    attempts = []

    def spoil_first_attempts(layer, x, cache):
        if not isinstance(cache.offset, int):  # A trace.
            return x
        if cache.offset == 0:
            attempts.append(x)
        return -x if len(attempts) <= n_spoiled else x

    adapter, _ = make_adapters("llama", insert(spoil_first_attempts))
    step(adapter, adapter.new_cache(), 1)
    assert (not adapter.replayer.failures) == is_captured


def test_a_prompt_that_fails_the_comparison_does_not_vouch_for_decoding():
    assert_same(chat, "llama", insert(add_to_ordinary_path), "a program differs from the model")


def test_a_nan_in_one_step_fails_the_first_comparison():
    def spoil_last_step(layer, x, cache):
        is_ordinary_path = isinstance(cache.offset, int)
        return x * mx.nan if is_ordinary_path and cache.offset == 5 else x

    adapter, _ = make_adapters("llama", insert(spoil_last_step))
    step(adapter, adapter.new_cache(), 1)
    assert adapter.replayer.failures == ["a program differs from the model: the reference has a NaN"]


@pytest.mark.parametrize("is_in_module", [True, False])
def test_a_model_with_state_in_python_is_never_replayed(is_in_module):
    calls = []

    def count_elsewhere(layer, x, cache):
        calls.append(x)
        return x + mx.sin(len(calls) * mx.arange(x.shape[-1]))

    adapter, _ = make_adapters("llama", insert(count_in_module if is_in_module else count_elsewhere))
    step(adapter, adapter.new_cache(), 1)
    assert len(adapter.replayer.failures) == 1
    calls.clear()
    step(adapter, adapter.new_cache(), 1)
    assert is_in_module or len(calls) == 1
