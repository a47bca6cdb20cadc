"""Quantize tiny models as other libraries do, and dequantize them from each format's definition with NumPy alone."""

import json
import re
from pathlib import Path

import numpy as np

_CODES = np.arange(127)
_E4M3 = np.where(_CODES < 8, _CODES / 8 * 2.0**-6, (1 + _CODES % 8 / 8) * 2.0 ** (_CODES // 8 - 7))
"""The non-negative values of FP8 E4M3, by code."""
_AWQ_ORDER = [0, 2, 4, 6, 1, 3, 5, 7]
_DTYPES = {"float32": "F32", "float16": "F16", "int32": "I32", "int64": "I64", "uint8": "F8_E4M3"}
_PROJECTION = re.compile(r"layers\.\d+\..*(_proj|\.w\d)\.weight$")
GROUP = 32


def _pack(values, bits=4):
    """Pack the last axis into 32-bit words, lowest bits first."""
    words = values.astype(np.uint32).reshape(*values.shape[:-1], -1, 32 // bits)
    return (words << np.arange(0, 32, bits, dtype=np.uint32)).sum(-1, dtype=np.uint32).view(np.int32)


def fp8(weight, block=(128, 128), *, exponents=False):
    rows, columns = block or weight.shape
    scales = np.zeros((-(-weight.shape[0] // rows), -(-weight.shape[1] // columns)), np.float32)
    codes, exact = np.zeros(weight.shape, np.uint8), np.zeros_like(weight)
    for row, column in np.ndindex(scales.shape):
        tile = np.s_[row * rows : (row + 1) * rows, column * columns : (column + 1) * columns]
        # Unequal scales expose a wrong block.
        scales[row, column] = np.abs(weight[tile]).max() / 448 * (1 + row + 2 * column)
        if exponents:
            scales[row, column] = 2 ** np.ceil(np.log2(scales[row, column]))
        nearest = np.searchsorted(_E4M3, np.abs(weight[tile]) / scales[row, column]).clip(max=126)
        codes[tile] = nearest + 128 * (weight[tile] < 0)
        exact[tile] = (np.sign(weight[tile]) * _E4M3[nearest]).astype(np.float32) * scales[row, column]
    scales = (np.log2(scales) + 127).astype(np.uint8) if exponents else scales
    tensors = (
        {"weight_scale_inv": scales} if block else {"weight_scale_inv": scales[0, 0], "activation_scale": scales[0, 0]}
    )
    # Round to bfloat16, to the nearest even value.
    word = exact.view(np.uint32)
    return {"weight": codes, **tensors}, ((word + 0x7FFF + (word >> 16 & 1)) & 0xFFFF0000).view(np.float32)


def fp8_for_vllm(weight):
    tensors, exact = fp8(weight, None)
    scale = tensors["weight_scale_inv"]
    return {"weight": tensors["weight"], "weight_scale": scale, "input_scale": 2 * scale}, exact


def _quantize_groups(weight, bits, zeros):
    groups = weight.reshape(len(weight), -1, GROUP)
    # Powers of two make every dequantized value exact in any float type.
    scales = 2 ** np.ceil(np.log2(np.abs(groups).max(-1) / 2 ** (bits - 1)))
    values = (np.round(groups / scales[..., None]) + zeros[..., None]).clip(0, 2**bits - 1)
    exact = (values - zeros[..., None]) * scales[..., None]
    return values.reshape(weight.shape), scales.astype(np.float16), exact.reshape(weight.shape).astype(np.float32)


def awq(weight):
    zeros = np.random.default_rng(0).integers(6, 10, (len(weight), weight.shape[1] // GROUP))
    values, scales, exact = _quantize_groups(weight, 4, zeros)
    qweight, qzeros = (_pack(x.T.reshape(x.shape[1], -1, 8)[..., _AWQ_ORDER])[..., 0] for x in (values, zeros))
    return {"qweight": qweight, "qzeros": qzeros, "scales": scales.T}, exact


def gptq(weight):
    zeros = np.full((len(weight), weight.shape[1] // GROUP), 8)
    values, scales, exact = _quantize_groups(weight, 4, zeros)
    groups = np.arange(weight.shape[1], dtype=np.int32) // GROUP
    return {"qweight": _pack(values).T, "qzeros": _pack(zeros.T - 1), "scales": scales.T, "g_idx": groups}, exact


def packed(weight, bits=4):
    values, scales, exact = _quantize_groups(weight, bits, np.array(2 ** (bits - 1)))
    return {"weight_packed": _pack(values, bits), "weight_scale": scales, "weight_shape": np.array(weight.shape)}, exact


def _packed_config(bits):
    weights = {"num_bits": bits, "group_size": GROUP, "symmetric": True, "type": "int", "strategy": "group"}
    groups = {"group_0": {"targets": ["Linear"], "weights": weights}}
    return {"quant_method": "compressed-tensors", "format": "pack-quantized", "config_groups": groups}


FORMATS = {
    "fp8": (fp8, {"quant_method": "fp8", "fmt": "e4m3", "weight_block_size": [128, 128]}),
    "fp8 small blocks": (lambda w: fp8(w, (48, 32)), {"quant_method": "fp8", "weight_block_size": [48, 32]}),
    "fp8 exponents": (lambda w: fp8(w, exponents=True), {"quant_method": "fp8", "scale_fmt": "ue8m0"}),
    "fp8 per tensor": (lambda w: fp8(w, None), {"quant_method": "fp8", "weight_block_size": None}),
    "fp8 for vllm": (fp8_for_vllm, {"quant_method": "fp8", "activation_scheme": "static"}),
    "fp8 unscaled": (lambda w: ({"weight": fp8(w)[0]["weight"]}, w), None),
    "awq": (awq, {"quant_method": "awq", "bits": 4, "group_size": GROUP, "version": "gemm", "zero_point": True}),
    "gptq": (gptq, {"quant_method": "gptq", "bits": 4, "group_size": GROUP, "desc_act": False, "sym": True}),
    "int4": (packed, _packed_config(4)),
    "int8": (lambda w: packed(w, 8), _packed_config(8)),
}


def write_safetensors(file: Path, tensors) -> None:
    """Write NumPy arrays. Bytes are labelled as FP8."""
    header, offset = {}, 0
    for name, value in tensors.items():
        span = [offset, offset := offset + value.nbytes]
        header[name] = {"dtype": _DTYPES[value.dtype.name], "shape": value.shape, "data_offsets": span}
    text = json.dumps(header).encode()
    file.write_bytes(len(text).to_bytes(8, "little") + text + b"".join(value.tobytes() for value in tensors.values()))


def quantize_folder(folder: Path, weights, name: str, only: str = ""):
    """Replace a model's weights with `weights` in the format `name`, and return them dequantized to float32.

    The projections whose names contain `only` are quantized. The other tensors are stored in 16 bits.
    """
    quantize, settings = FORMATS[name]
    stored, exact = {}, {}
    for key, value in weights.items():
        if _PROJECTION.search(key) and only in key:
            tensors, exact[key] = quantize(np.array(value))
            stored |= {key.removesuffix("weight") + suffix: tensor for suffix, tensor in tensors.items()}
        else:
            stored[key] = np.array(value).astype(np.float16)
            exact[key] = stored[key].astype(np.float32)
    write_safetensors(folder / "model.safetensors", stored)
    config = json.loads((folder / "config.json").read_text()) | {"torch_dtype": "float16"}
    (folder / "config.json").write_text(json.dumps(config | ({"quantization_config": settings} if settings else {})))
    return exact
