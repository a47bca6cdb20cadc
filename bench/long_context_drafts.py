"""Default speculation against `--draft none`, with latent attention at 8,000 tokens, on the CPU and GPU code paths.

The weights are random, so each response is forced to follow a script. The sides take turns every few tokens, because a
shared machine's speed drifts within a response. Each response starts without measured costs, which is the worst case.
Without a GPU, its code path runs on MLX's reference CPU kernels, so that model is much smaller.
"""

import json
import os
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from bench.measure import Measurement, median_ratio
from exo_cli.engine.core.sampling import Sampling
from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.inference import EngineConfig, RunnerOptions
from exo_cli.engine.runner.blas import blas_environment
from exo_cli.engine.system.node_options import EMULATE_GPU_ENV

CONTEXT_TOKENS, RESPONSE_TOKENS, TURN_TOKENS, ROUNDS, MIN_RATIO = 8000, 256, 8, 7, 0.97
_DEEPSEEK_HEADS = {"kv_lora_rank": 512, "qk_rope_head_dim": 64, "qk_nope_head_dim": 128, "v_head_dim": 128}
MODELS = {
    "cpu": {"hidden_size": 2048, "intermediate_size": 8192, "num_attention_heads": 8, **_DEEPSEEK_HEADS},
    "gpu": {"num_attention_heads": 2},
}
RUN_TOKENS = {"new text": 1, "misleading text": 3, "copied text": RESPONSE_TOKENS}
"""How many tokens of the prompt each script copies before it jumps elsewhere."""


def run_worker(folder: Path, path: str, rounds: int) -> None:
    """Print a JSON line per script: its name, both sides' seconds, and the tokens drafted and accepted."""
    import mlx.core as mx

    from exo_cli.engine.inference.mlx.engine import MlxEngine
    from exo_cli.engine.inference.mlx.generation.request import Request
    from exo_cli.engine.inference.mlx.generation.sampling_ops import namespace
    from exo_cli.engine.inference.mlx.spec_decode.speculation import SpeculationConfig
    from exo_cli.engine.store.inventory import card_from_folder
    from tests.engine.runner.child_harness import make_instance
    from tests.support.tiny_architectures import write_tiny_model

    sizes = {"num_hidden_layers": 2, "first_k_dense_replace": 2, "max_position_embeddings": 16384, **MODELS[path]}
    sizes["num_key_value_heads"] = sizes["num_attention_heads"]
    model = write_tiny_model(folder / path, "deepseek_v3", dtype="bfloat16", **sizes)
    card = card_from_folder(model, "m", "folder")
    engines, rng = [], random.Random(0)
    for draft in (None, "none"):
        instance = make_instance("mlx", layers=2, context=9000, model_card=card, draft=draft)
        engines.append(MlxEngine(EngineConfig(instance, instance.shards[0], 1, "auto", *RunnerOptions(folder)), ""))
        engines[-1].load(model, lambda *_: None, lambda: False)
        engines[-1].warmup(lambda: False)
    prompt = rng.choices(range(32, 127), k=CONTEXT_TOKENS)
    params = ChatParams(
        messages=(ChatMessage(role="user", content="-"),),
        sampling=Sampling(temperature=0, max_tokens=RESPONSE_TOKENS),
        raw=True,
        prompt_token_ids=tuple(prompt),
    )

    def submit(engine: MlxEngine, script: list[int]) -> Request:
        scheduler = engine._scheduler
        if scheduler._config.speculation is not None:
            scheduler._config = replace(scheduler._config, speculation=SpeculationConfig())
        engine.add_request("t", params, lambda: False)
        request = scheduler._prefill_queue[-1]
        request.sampler._processors.append(
            lambda logits: (
                logits + 1e4 * (namespace(logits).arange(logits.shape[1]) == script[len(request.output_tokens)])
            )
        )
        advance(engine, request, 1)
        return request

    def advance(engine: MlxEngine, request: Request, n_tokens: int) -> float:
        """Return the time to reach `n_tokens`, including the step that a lazy runner has started by then."""
        start = time.perf_counter()
        while len(request.output_tokens) < n_tokens:
            assert engine._scheduler.has_unfinished_requests, "the request failed"
            list(engine.step())
        mx.synchronize()
        return time.perf_counter() - start

    for name, length in RUN_TOKENS.items():
        results = []
        for _ in range(rounds + 1):  # The first round compiles the kernels of new shapes.
            starts = rng.choices(range(CONTEXT_TOKENS - length), k=RESPONSE_TOKENS)
            script = [token for start in starts for token in prompt[start : start + length]][:RESPONSE_TOKENS]
            requests, seconds = [submit(engine, script) for engine in engines], [0.0, 0.0]
            for n_tokens in range(TURN_TOKENS, RESPONSE_TOKENS + 1, TURN_TOKENS):
                for side in rng.sample(range(2), 2):
                    seconds[side] += advance(engines[side], requests[side], n_tokens)
            assert all(request.output_tokens == script for request in requests)
            results.append((*seconds, requests[0].draft_tokens, requests[0].accepted_draft_tokens))
        seconds, baseline, drafted, accepted = zip(*results[1:], strict=True)
        print(json.dumps([name, seconds, baseline, sum(drafted), sum(accepted)]), flush=True)


def run(paths: tuple[str, ...] = tuple(MODELS), rounds: int = ROUNDS) -> Iterator[Measurement]:
    """Run each code path in a subprocess, because OpenBLAS must load before MLX."""
    with tempfile.TemporaryDirectory() as folder:
        for path in paths:
            environment = os.environ | blas_environment(Path(folder), 1) | {EMULATE_GPU_ENV: str(int(path == "gpu"))}
            command = [sys.executable, "-m", "bench.long_context_drafts", folder, path, str(rounds)]
            output = subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, env=environment).stdout
            for name, seconds, baseline, drafted, accepted in map(json.loads, output.splitlines()):
                yield Measurement(f"{path} path, {name}, default / none", median_ratio(baseline, seconds), MIN_RATIO)
                rate = RESPONSE_TOKENS * rounds / sum(seconds)
                yield Measurement(f"  {accepted} of {drafted} draft tokens accepted", rate, unit="tok/s")


if __name__ == "__main__":
    run_worker(Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]))
