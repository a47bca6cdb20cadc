"""Check at warm-up whether an unlisted architecture can decode in batches.

Mergeable caches are not enough: some mlx-lm models assume a scalar cache offset or misapply a per-row mask.
"""

import mlx.core as mx

from exo_cli.engine.inference.mlx.model_runner import ModelRunner

_PROMPT_LENGTHS = (2, 5, 9)
_FLOAT32_TOLERANCE, _16_BIT_TOLERANCE = 0.002, 0.05
"""The RMS error allowed for rounding, relative to the standard deviation of the logits."""


def decodes_batches_correctly(runner: ModelRunner) -> bool:
    """Return whether prompts of different lengths get the same logits batched as alone. Clears all KV caches."""
    try:
        expected = mx.concatenate([_decode_step(runner, (length,)) for length in _PROMPT_LENGTHS])
        tolerance = _FLOAT32_TOLERANCE if expected.dtype == mx.float32 else _16_BIT_TOLERANCE
        expected = expected.astype(mx.float32)
        error = (_decode_step(runner, _PROMPT_LENGTHS) - expected).square().mean(axis=-1).sqrt()
        return bool(mx.all(error <= tolerance * expected.std(axis=-1)))
    except Exception:  # Whatever the model raises, it still serves one request at a time.
        return False
    finally:
        runner.clear()


def _decode_step(runner: ModelRunner, lengths: tuple[int, ...]) -> mx.array:
    """Prefill one prompt of each length, decode them together and take the batch apart. Return logits [B, V]."""
    for length in lengths:
        runner.fork(1, 0, 0)
        runner.prefill(1, mx.arange(length, 2 * length)[None], False)
        runner.add_to_batch(1, 1, 0)
    logits = runner.decode(mx.array(lengths)[:, None], 0)()
    mx.eval(logits)
    for _ in lengths:
        runner.remove_from_batch(0, 0, 0)
    return logits
