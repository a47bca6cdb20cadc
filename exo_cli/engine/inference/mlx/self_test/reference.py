"""What stock mlx-lm makes of the self-test's models: float32 logprobs on the CPU, and speed on the default device."""

import time
from importlib.metadata import version
from pathlib import Path
from typing import Any

import mlx.core as mx
import numpy as np

from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.self_test import (
    MODEL_PREFIX,
    OUTPUT,
    PROMPTS,
    SPEED_PROMPT,
    SPEED_TOKENS,
    Reference,
    Tokens,
)
from exo_cli.engine.inference.mlx.self_test.models import CONFIGS, build_empty_model, build_model, write_model
from exo_cli.engine.inference.mlx_lm_imports import import_mlx_lm_full

_MAX_TIMED_SECONDS = 0.3


def write_models(parent: Path) -> dict[str, dict[str, list[Reference]]]:
    """Write the test models into `parent`. Return the float32 reference logprobs for `PROMPTS`, by model and mode."""
    mx.set_default_device(mx.Device(mx.cpu))
    _avoid_cpp_compiler()
    references = {}
    for name, config in CONFIGS.items():
        weights = write_model(parent / f"{MODEL_PREFIX}{name}", config)
        model = build_empty_model(config)
        model.load_weights(list(_dequantize(weights, config["quantization"]).items()))
        references[name] = {
            str(mode): [_compute_logprobs(model, prompt) for prompt in prompts] for mode, prompts in PROMPTS.items()
        }
    return references


def _dequantize(weights: dict[str, mx.array], quantization: dict[str, Any]) -> dict[str, mx.array]:
    """Return the weights in float32, with each quantized matrix unpacked and its scales and biases removed."""
    dense = {name: array.astype(mx.float32) if array.dtype == mx.bfloat16 else array for name, array in weights.items()}
    quantized_modules = [name.removesuffix(".scales") for name in weights if name.endswith(".scales")]
    for module in quantized_modules:
        packed = dense[f"{module}.weight"], dense.pop(f"{module}.scales"), dense.pop(f"{module}.biases", None)
        dense[f"{module}.weight"] = mx.dequantize(*packed, **quantization).astype(mx.float32)
    return dense


def _compute_logprobs(model: Any, prompt: Tokens) -> Reference:
    """Run the prompt and the output in one pass, without a cache."""
    logits = model(mx.array([[*prompt, *OUTPUT[:-1]]]))[0, -len(OUTPUT) :]
    logprobs: Reference = np.array(logits - mx.logsumexp(logits, axis=-1, keepdims=True), float).round(4).tolist()
    return logprobs


def measure_baseline() -> rpc.SelfTestBaseline:
    """Time mlx-lm's own decode loop on each model. The first of two runs compiles kernels."""
    _avoid_cpp_compiler()
    models = {name: build_model(config) for name, config in CONFIGS.items()}
    return {
        "device": str(mx.device_info().get("device_name", "")),
        "libraries": ", ".join(f"{name} {version(name)}" for name in ("mlx", "mlx-lm")),
        "tokens_per_second": {name: max(_time_decode(model) for _ in range(2)) for name, model in models.items()},
    }


def _time_decode(model: Any) -> float:
    """Return the tokens per second of mlx-lm's decode loop, measured for about `_MAX_TIMED_SECONDS` at most."""
    steps = import_mlx_lm_full("generate").generate_step(mx.array(SPEED_PROMPT), model, max_tokens=SPEED_TOKENS)
    next(steps)  # The first step includes the prefill.
    start = time.perf_counter()
    n_tokens = 0
    while time.perf_counter() - start < _MAX_TIMED_SECONDS and next(steps, None):
        n_tokens += 1
    return n_tokens / (time.perf_counter() - start)


def _avoid_cpp_compiler() -> None:
    """Disable `mx.compile` on a CPU, where it needs a C++ compiler."""
    if mx.default_device() == mx.Device(mx.cpu):
        mx.disable_compile()
