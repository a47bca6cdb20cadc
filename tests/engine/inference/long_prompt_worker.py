"""`python -m tests.engine.inference.long_prompt_worker FOLDER TOKENS` prints [peak RSS, reservation] in bytes.

The model must have a byte-level tokenizer. It answers one prompt that nearly fills a context of TOKENS.
"""

import json
import random
import string
import sys
from pathlib import Path

import psutil

from exo_cli.engine.core.cards import card_from_config
from exo_cli.engine.core.placement.memory import estimate_memory
from exo_cli.engine.inference import EngineConfig, RunnerOptions
from exo_cli.engine.inference.mlx.engine import MlxEngine
from tests.engine.runner.child_harness import make_chat_params, make_instance
from tests.models.nodes import peak_rss_bytes


def load_engine(folder, context_tokens):
    config = json.loads((folder / "config.json").read_text())
    card = card_from_config("m", config, (folder / "model.safetensors").stat().st_size)
    instance = make_instance("mlx", layers=card.n_layers, context=context_tokens, model_card=card)
    engine = MlxEngine(EngineConfig(instance, instance.shards[0], 1, "auto", *RunnerOptions(folder)), "")
    engine.load(folder, lambda *_: None, lambda: False)
    engine.warmup(lambda: False)
    return engine, card


def main(folder, tokens):
    engine, card = load_engine(Path(folder), int(tokens))
    prompt = "".join(random.Random(0).choices(string.ascii_letters, k=int(tokens) - 100))
    engine.add_request("t", make_chat_params(prompt, max_tokens=16), lambda: False)
    while engine._scheduler.has_unfinished_requests:
        list(engine.step())
    assert engine._leader.model_runner.kv_caches.size_bytes, "the request left a cached prefix"
    reserved = estimate_memory(card, "mlx", int(tokens), fast_kernels=True).total_bytes(card.n_layers, is_first=True)
    sys.stdout.write(json.dumps([peak_rss_bytes(psutil.Process()), reserved]) + "\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
