"""Run a stored case through exo's load path."""

import json
import sys
from itertools import pairwise
from pathlib import Path

import mlx.core as mx
import numpy as np

from exo_cli.engine.core.cards import card_from_config
from exo_cli.engine.inference.mlx.loading import loader
from exo_cli.engine.inference.mlx.model_runner import GenericModel, Stage, StageSpec
from exo_cli.engine.inference.mlx_lm_imports import import_model_module
from tests.oracle import cases

FLOAT32 = loader.Precision(True, "weights in float32")


def load(path, stage_spec=None, shard_weights=lambda _: None, precision=FLOAT32):
    """Load a checkpoint as the engine does. By default, the stage has every layer that the model's card counts."""
    folder = loader.open_model_directory(path, path / "cache")
    stage_spec = stage_spec or StageSpec(range(card_from_config("org/tiny", folder.config, 1 << 20).n_layers))
    model = loader.load_model(folder, stage_spec, precision, lambda *_: None, lambda: False, shard_weights)
    if folder.is_native:
        return Stage(model, stage_spec)
    return GenericModel(model, import_model_module("cache").make_prompt_cache)


def compute_logits(first, *others):
    """Prefill and decode the cases' tokens with a model, or with the stages of a pipeline."""
    caches, rows = [stage.new_cache() for stage in (first, *others)], []
    for start, end in pairwise((0, *cases.CHUNK_ENDS)):
        hidden = first.forward_tokens(mx.array([cases.TOKENS[start:end]]), caches[0])
        for stage, cache in zip(others, caches[1:], strict=True):
            hidden = stage.forward_hidden(hidden, cache)
        rows.append(np.array(first.compute_logits(hidden)[0, : cases.N_LOGITS]))
    return np.array(rows)


def run_tensor_rank(_strategy, rank, addresses, *folders):
    """Print each model's logits. Every rank runs the same passes, so none has to follow."""
    from exo_cli.engine.inference.mlx.parallel import ring, tensor

    mx.disable_compile()
    group = ring.Ring(addresses.split(","), int(rank))
    for folder in map(Path, folders):
        stage = load(folder, shard_weights=lambda model: tensor.shard_model(model, group))
        sys.stdout.write(json.dumps([folder.name, compute_logits(stage).tolist()]) + "\n")


if __name__ == "__main__":
    run_tensor_rank(*sys.argv[1:])
