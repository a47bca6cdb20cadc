"""Correct and guard how mlx-lm reads checkpoints that other libraries quantized.

mlx-lm decodes FP8 for a few architectures only, and for Ministral 3 it scales the undecoded bytes.
"""

from typing import Any

import mlx.core as mx

from exo_cli.engine.core.models.quantization import ForeignQuantization, weight_schemes
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.mlx.loading.checkpoint import Weights

_SCALE_SUFFIXES = ("_scale_inv", ".weight_scale")
"""Both multiply the weight. The second is vLLM's name for a scale per tensor."""
_ACTIVATION_SCALES = ("activation_scale", ".input_scale", ".kv_scale", ".k_scale", ".v_scale")
_DEFAULT_FP8_BLOCK_SHAPE = (128, 128)


def prepare_foreign_weights(model: Any, quantization: ForeignQuantization) -> None:
    """Make a model's `sanitize` decode FP8 weights, if needed. Raises EngineError for an unsupported scheme."""
    if quantization.settings.get("format") == "pack-quantized":  # mlx-lm always reads this format as 4-bit.
        for scheme in weight_schemes(quantization.settings):
            bits = scheme.get("num_bits")
            if bits and bits != 4:
                raise EngineError(f"{bits!a}-bit compressed-tensors quantization is not supported", "unsupported_model")
    # FP8 is decoded to 16 bits, except for one variant that MLX can keep quantized as mxfp8. Only that one has `bits`.
    needs_fp8_decoding = quantization.method == "fp8" and quantization.bits is None
    if needs_fp8_decoding:
        sanitize = getattr(model, "sanitize", dict)  # `dict` leaves the weights as they are.
        block = quantization.settings.get("weight_block_size") or _DEFAULT_FP8_BLOCK_SHAPE  # A block shares one scale.
        model.sanitize = lambda weights: sanitize(_decode_fp8(weights, block))


def _decode_fp8(weights: Weights, block: Any) -> Weights:
    """Lazily scale E4M3 weights into bfloat16. A scale covers a `block` of (rows, columns), unless it broadcasts."""
    decoded = {name: value for name, value in weights.items() if not name.endswith(_ACTIVATION_SCALES)}
    for name, scale in weights.items():
        if not name.endswith(_SCALE_SUFFIXES):
            continue
        weight_name = name.rpartition("_scale")[0]
        weight = mx.from_fp8(weights[weight_name], mx.bfloat16)
        # Scales that are stored as bytes are E8M0: exponents with a bias of 127.
        factors = 2.0 ** (scale.astype(mx.float32) - 127) if scale.dtype == mx.uint8 else scale
        for axis, size in zip((-2, -1), block, strict=True):
            has_scale_per_block = scale.ndim > 1 and 1 < scale.shape[axis] < weight.shape[axis]
            if has_scale_per_block:
                if scale.shape[axis] * size < weight.shape[axis]:
                    raise ValueError(f"{name} does not match weight_block_size")
                # Repeat each block's scale for all of its rows or columns.
                factors = mx.take(factors, mx.arange(weight.shape[axis]) // size, axis)
        decoded[weight_name] = (weight * factors).astype(mx.bfloat16)
        del decoded[name]
    return decoded


def explain_foreign_failure(quantization: ForeignQuantization, model_type: object, error: Exception) -> EngineError:
    """Build the error for a checkpoint whose quantized tensors mlx-lm cannot map to its parameters."""
    message = f"{quantization.method!a} quantization is not supported"
    if quantization.method != "gptq":  # mlx-lm reads every GPTQ checkpoint as AWQ, so its message misleads.
        message += f" for architecture {model_type!a}, or with these settings ({str(error)[:200]})"
    return EngineError(message, "unsupported_model")


def check_decoded(model: Any) -> None:
    """Raise EngineError if a module has 8-bit weights and no scales: MLX would multiply raw FP8 as integers."""
    for path, module in model.named_modules():
        weight = module.get("weight")
        is_bytes = isinstance(weight, mx.array) and weight.dtype in (mx.uint8, mx.int8)
        if is_bytes and not any("scale" in name for name in module):
            raise EngineError(f"{path}.weight has 8-bit values in an unsupported format", "unsupported_model")
