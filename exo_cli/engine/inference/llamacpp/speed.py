"""Time llama.cpp on one device, with the self-test's dense model at two widths.

Both have the same fixed costs per step, so the difference of their times is what the wider model's weights take.
"""

import time
from pathlib import Path
from typing import NamedTuple

from exo_cli.engine.core.devices import DeviceSpeed
from exo_cli.engine.core.protocol.self_test import OUTPUT, build_speed_request
from exo_cli.engine.core.sampling import Sampling
from exo_cli.engine.inference import Engine
from exo_cli.engine.inference.llamacpp.self_test import ModelSize, generate, is_emulated, load_engine, write_model

_NARROW, _MEDIUM, _WIDE = ModelSize(4, 256, 256), ModelSize(4, 512, 2048), ModelSize(4, 4096, 12288)
"""The wide model has the layers of an 8B model. Its 530 MiB exceed the caches of CPUs and GPUs."""
_TRIALS, _TRIAL_SECONDS, _TYPICAL_PREFILL_GAIN = 3, 0.25, 8
_PILOT_STEPS, _MAX_STEPS, _MAX_PROMPT_TOKENS = 3, 128, 1536
_MIN_PROMPT_TOKENS = 32
"""llama.cpp uses BLAS from this batch size, so a shorter prompt can take ten times longer per token than a real one."""
_MIN_WEIGHT_FRACTION = 0.25
"""The least part of a time that is attributed to the weights, so that noise cannot make a rate infinite."""


class _Timing(NamedTuple):
    prompt_tokens: int
    prefill_seconds: float
    step_seconds: float


def measure_speed(folder: Path, threads: int, device_id: str, llamacpp_name: str | None) -> DeviceSpeed:
    """Measure a GPU, or the CPU if `llamacpp_name` is None. Raises EngineError or OSError."""

    def time_model(file: Path, size: ModelSize, max_prompt_tokens: int) -> _Timing:
        write_model(file, n_experts=0, size=size)
        with load_engine(file, device_id, llamacpp_name, threads) as engine:
            _time_request(engine, 1, 1)  # Warm up.
            step_seconds = _time_request(engine, 1, _PILOT_STEPS).step_seconds
            n_steps = max(1, int(_TRIAL_SECONDS / step_seconds))
            n_prompt = min(max(_TYPICAL_PREFILL_GAIN * n_steps, _MIN_PROMPT_TOKENS), max_prompt_tokens)
            # The best trial counts, to ignore other load and the compilation of kernels.
            trials = range(_TRIALS if step_seconds < _TRIAL_SECONDS else 2)
            prefill_seconds = min(_time_request(engine, n_prompt, 1).prefill_seconds for _ in trials)
            step_seconds = min(_time_request(engine, 1, min(n_steps, _MAX_STEPS)).step_seconds for _ in trials)
        return _Timing(n_prompt, prefill_seconds, step_seconds)

    narrow_file, wide_file = folder / "narrow.gguf", folder / "wide.gguf"
    fixed = time_model(narrow_file, _NARROW, max_prompt_tokens=1)
    size = _MEDIUM if is_emulated(llamacpp_name) else _WIDE  # A software GPU would take minutes.
    total = time_model(wide_file, size, _MAX_PROMPT_TOKENS)
    read_seconds = max(total.step_seconds - fixed.step_seconds, _MIN_WEIGHT_FRACTION * total.step_seconds)
    prefill_seconds = max(total.prefill_seconds - fixed.prefill_seconds, _MIN_WEIGHT_FRACTION * total.prefill_seconds)
    # Attention has two square matrices and two of half that size. A prompt skips the last layer's MLP.
    n_weights = 3 * size.hidden_size * (size.n_layers * size.hidden_size + (size.n_layers - 1) * size.mlp_size)
    return DeviceSpeed(
        device_id=device_id,
        bytes_per_second=round((wide_file.stat().st_size - narrow_file.stat().st_size) / read_seconds),
        prefill_weights_per_second=round(total.prompt_tokens * n_weights / prefill_seconds),
    )


def _time_request(engine: Engine, prompt_tokens: int, n_steps: int) -> _Timing:
    word = OUTPUT[0]  # The server would hold back a token that is only part of a character.
    fields = {
        "prompt_token_ids": (word,) * prompt_tokens,
        "logit_bias": ((word, 100.0),),
        "sampling": Sampling(temperature=0, max_tokens=1 + n_steps),
    }
    # `usage.seconds` would include the cleanup after the last token.
    times = [time.perf_counter()]
    request = build_speed_request().model_copy(update=fields)
    [(_, usage)] = generate(engine, [request], on_text=lambda: times.append(time.perf_counter()))
    prefill_seconds = usage.first_token_seconds or 0
    return _Timing(prompt_tokens, prefill_seconds, (times[-1] - times[0] - prefill_seconds) / n_steps)
