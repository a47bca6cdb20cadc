"""Check at warm-up whether an unlisted architecture can decode in batches.

Mergeable caches are not enough: some mlx-lm models assume a scalar cache offset or misapply a per-row mask.
"""

import mlx.core as mx

from exo_cli.engine.core.fallbacks import FallbackKind
from exo_cli.engine.core.lib.numerics import STANDARDIZED_RMS, Tolerance
from exo_cli.engine.inference.fallbacks import report_fallback
from exo_cli.engine.inference.mlx.caches.kv_cache import iter_leaf_caches
from exo_cli.engine.inference.mlx.model_runner import ModelRunner
from exo_cli.engine.inference.mlx.self_checks import compare_arrays, describe_exception

_PROMPT_LENGTHS = (2, 5, 9)
_FLOAT32_TOLERANCE = Tolerance(STANDARDIZED_RMS, 0.002)
_16_BIT_TOLERANCE = Tolerance(STANDARDIZED_RMS, 0.05)


def can_batch(runner: ModelRunner, is_supported: bool | None) -> bool:
    """Return whether requests can share a batch, and report why if not. A trial decides if `is_supported` is None."""
    if not runner.kv_caches.supports_batching():
        names = {type(leaf).__name__ for leaf in iter_leaf_caches(runner.kv_caches.new_cache())}
        report_fallback(FallbackKind.BATCHING, f"its caches cannot be merged ({', '.join(sorted(names))})")
        return False
    if is_supported is None:
        return decodes_batches_correctly(runner)
    if not is_supported:
        report_fallback(FallbackKind.BATCHING, "mlx-lm computes batches of this architecture wrongly")
    return is_supported


def decodes_batches_correctly(runner: ModelRunner) -> bool:
    """Return whether prompts of different lengths get the same logits batched as alone, and report why if not.

    Clears all KV caches.
    """
    try:
        expected = mx.concatenate([_decode_step(runner, (length,)) for length in _PROMPT_LENGTHS])
        tolerance = _FLOAT32_TOLERANCE if expected.dtype == mx.float32 else _16_BIT_TOLERANCE
        reason = compare_arrays(_decode_step(runner, _PROMPT_LENGTHS), expected, tolerance, by_row=True).reason
    except Exception as error:  # Whatever the model raises, it still serves one request at a time.
        reason = describe_exception(error)
    finally:
        runner.clear()
    if reason:
        report_fallback(FallbackKind.BATCHING, f"a trial batch fails: {reason}")
    return reason is None


def _decode_step(runner: ModelRunner, lengths: tuple[int, ...]) -> mx.array:
    """Prefill one prompt of each length, decode them together and take the batch apart. Return logits [B, V]."""
    prompt_cache_id = 1
    no_cache_id = 0
    batch_id = 0
    for length in lengths:
        runner.fork(prompt_cache_id, source=no_cache_id, length=0)  # Start with an empty cache.
        prompt = mx.arange(length, 2 * length)[None]  # Arbitrary tokens that differ between the rows.
        runner.prefill(prompt_cache_id, prompt, return_logits=False)
        runner.add_to_batch(prompt_cache_id, count=1, batch=batch_id)
    next_tokens = mx.array(lengths)[:, None]
    logits = runner.decode(next_tokens, batch_id)()  # `decode` returns a function that waits for the logits.
    mx.eval(logits)
    for _ in lengths:
        runner.remove_from_batch(row=0, cache_id=no_cache_id, batch=batch_id)  # The row's cache is discarded.
    return logits
