"""Pipelines whose stages take turns in one process, compared with the unsplit model."""

import mlx.core as mx
import numpy as np

from exo_cli.engine.core.cards import card_from_config
from exo_cli.engine.core.models.architectures import needs_split_check
from exo_cli.engine.core.placement.proposers.cuts import align_to_cuts
from exo_cli.engine.core.strategies import pipeline
from exo_cli.engine.inference.mlx.caches.kv_cache import KVCacheStore
from exo_cli.engine.inference.mlx.loading import loader
from exo_cli.engine.inference.mlx.loading.model_check import check_split, check_weights
from exo_cli.engine.inference.mlx.model_runner import GenericModel, Stage, StageSpec
from exo_cli.engine.inference.mlx.stages.split_check import verify_split
from exo_cli.engine.inference.mlx_lm_imports import import_model_module

TOKENS = [3 + (7 * position + position // 5) % 53 for position in range(40)]
TOLERANCE = 1e-5


def check_card(path):
    """Return a model's card as `exo place` has it after its check."""
    config = loader.open_model_directory(path, path).config
    card = card_from_config("org/tiny", config, (path / "model.safetensors").stat().st_size)
    model = check_weights(path, card.n_layers, headers_only=True)
    return check_split(path, model).apply(card) if needs_split_check(card.family) else card


def load(path, spec):
    """Load a stage that computes in the stored type, as on a GPU."""
    folder, precision = loader.open_model_directory(path, path), loader.Precision(False, "", float32_activations=False)
    return loader.load_model(folder, spec, precision, lambda *_: None, lambda: False)


def collect_logits(first, *others, batches):
    """Prefill in chunks and decode; then let a second request join the first, and outlast it."""
    stores, logits = [KVCacheStore(stage.new_cache) for stage in (first, *others)], []

    def call(method, *args):
        return [getattr(store, method)(*args) for store in stores]

    def step(tokens, caches):
        hidden = first.forward_tokens(mx.array(tokens), caches[0])
        for stage, cache in zip(others, caches[1:], strict=True):
            hidden = stage.forward_hidden(mx.array(np.array(hidden.view(mx.uint8))).view(hidden.dtype), cache)
        logits.extend(np.array(first.compute_logits(hidden).astype(mx.float32)))

    def admit(*chunks):
        call("fork", 1, 0, 0)
        for chunk in chunks:
            step([chunk], call("get", 1))
        call("add_to_batch", 1, 1, 0)

    admit(TOKENS[:17], TOKENS[17:26])
    for token in TOKENS[26:29]:
        step([[token]], call("batch_cache", 0))
    if batches:
        admit(TOKENS[30:36])
        for pair in (TOKENS[36:38], TOKENS[38:40]):
            step([[token] for token in pair], call("batch_cache", 0))
        call("remove_from_batch", 0, 0, 0)
        step([TOKENS[:1]], call("batch_cache", 0))
    return np.nan_to_num(logits, nan=np.nan, neginf=0)  # Phi-3 Small masks unused tokens.


def assert_splits_match(path, card, *sizes):
    """Split as placement would. Check each rank's weights and the logits, and return whether batches were included."""
    folder, whole = loader.open_model_directory(path, path), load(path, StageSpec(range(card.n_layers)))
    splits = [
        align_to_cuts(pipeline.split(card.n_layers, [1] * size, limits), card.cuts, limits)
        for size in sizes
        for limits in [[card.n_layers] * size]
    ]
    batches = verify_split(folder.config, splits[-1]) if needs_split_check(card.family) else folder.supports_batching
    expected = collect_logits(GenericModel(whole, import_model_module("cache").make_prompt_cache), batches=batches)
    for layers in splits:
        specs = [StageSpec(each, is_first_rank=each.start == 0, is_split=True) for each in layers]
        models = [load(path, spec) for spec in specs]
        layer_bytes = [sum(loader.model_bytes(whole.layers[index]) for index in each) for each in layers]
        layer_bytes[0] = loader.model_bytes(whole) - sum(layer_bytes[1:])
        assert list(map(loader.model_bytes, models)) == layer_bytes
        actual = collect_logits(*map(Stage, models, specs), batches=batches)
        assert np.abs(actual - expected).max() <= TOLERANCE * np.abs(expected).max()
    return batches
