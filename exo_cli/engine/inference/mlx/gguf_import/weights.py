"""Stream GGUF tensors into a safetensors file, a few rows at a time on each core.

The `gguf` package decodes the blocks: `mx.load` decodes Q4_K incorrectly and rejects most other types. In an exact
format, the scales of Q4_K, Q5_K and IQ4_XS are products of two stored factors and are rounded to float16.
"""

import json
import math
import struct
import threading
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from gguf import GGMLQuantizationType
from gguf.quants import IQ4_NL, Q4_K, dequantize

from exo_cli.engine.core.models.gguf_header import GROUP_SIZE, Tensor, TensorType
from exo_cli.engine.core.models.gguf_mlx import Weight
from exo_cli.engine.inference.mlx.affine import CHUNK_WEIGHTS, fit_scales_and_biases, pack_codes, quantize_groups
from exo_cli.engine.inference.mlx.gguf_import.reader import Array, TensorReader

_FUNCTIONS: Mapping[str, Callable[[Array], Array]] = {"decrement": lambda x: x - 1, "log_negated": lambda x: np.log(-x)}


def read_floats(reader: TensorReader, tensor: Tensor) -> Array:
    """Decode a whole tensor into a flat float32 array."""
    return _decode(reader.read_bytes(tensor), tensor.type)


def write_safetensors(
    reader: TensorReader, weights: Sequence[Weight], target: Path, on_written: Callable[[int], None]
) -> None:
    """Convert `weights` into the safetensors file `target`, calling `on_written` with each one's size in bytes.

    Several threads convert chunks of rows, and write each chunk at its offset in the file. The safetensors library is
    not used, because it needs all tensors in memory at once.
    """
    header, offsets = _build_header(weights)
    with target.open("wb") as out:
        out.write(header)
        lock = threading.Lock()

        def write_rows(weight: Weight, first_row: int, rows: Array) -> None:
            # A quantized weight is stored as several parameters, such as packed codes, scales and biases.
            for parameter, array in zip(weight.parameters, _convert_rows(rows, weight), strict=True):
                # GGUF stores some weights with permuted columns. Undo that: [rows, a, b, rest] -> [rows, b, a, rest].
                a, b = weight.swapped_columns  # (1, 1) if the columns are not permuted.
                data = array.reshape(len(rows), a, b, -1).swapaxes(1, 2).tobytes()
                row_offset = first_row * len(data) // len(rows)
                with lock:
                    out.seek(len(header) + offsets[parameter.name] + row_offset)
                    out.write(data)

        for weight in weights:
            elements_per_row = math.prod(weight.tensor.shape[weight.row_axis + 1 :])
            rows_per_chunk = max(1, CHUNK_WEIGHTS // elements_per_row)  # `CHUNK_WEIGHTS` counts elements.
            reader.visit_rows(weight, rows_per_chunk, partial(write_rows, weight))
            on_written(weight.size_bytes)


def _build_header(weights: Sequence[Weight]) -> tuple[bytes, dict[str, int]]:
    """Return the safetensors header, and the offset of each parameter in the data that follows it."""
    index: dict[str, Any] = {"__metadata__": {"format": "mlx"}}
    offsets = dict[str, int]()
    end = 0
    parameters = [parameter for weight in weights for parameter in weight.parameters]
    for parameter in parameters:
        start = end
        end += parameter.size_bytes
        offsets[parameter.name] = start
        index[parameter.name] = {"dtype": parameter.dtype, "shape": parameter.shape, "data_offsets": (start, end)}
    encoded = json.dumps(index).encode()
    encoded += b" " * (-len(encoded) % 8)  # Align the data to 8 bytes.
    return struct.pack("<Q", len(encoded)) + encoded, offsets


def _decode(blocks: Array, kind: TensorType) -> Array:
    # Passed as one row: the decoder loops over rows in Python.
    return dequantize(blocks.reshape(1, -1), GGMLQuantizationType[kind.name]).ravel()


def _convert_rows(rows: Array, weight: Weight) -> tuple[Array, ...]:
    """Convert raw GGUF rows to MLX's format. Return one array for each of `weight.parameters`.

    An unquantized result is one array of floats. A quantized result is the packed codes, the scales and (except in
    MXFP4) the biases. The caller reshapes the arrays, so only the order of their elements matters.
    """
    ggml_type = weight.tensor.type
    mlx_format = weight.format
    blocks = rows.reshape(-1, ggml_type.block_bytes)
    if weight.function:  # This names how to undo a change that llama.cpp's converter made, such as adding 1 to a norm.
        undo_change = _FUNCTIONS[weight.function]
        return (undo_change(_decode(blocks, ggml_type)),)
    if mlx_format is None:  # The result is unquantized.
        is_stored_as_floats = ggml_type.block_size == 1
        return (blocks if is_stored_as_floats else _decode(blocks, ggml_type).astype(np.float16),)
    if mlx_format.mode == "mxfp4":
        return _reorder_nibbles(blocks, ggml_type), blocks[:, 0]  # A block starts with its scale.
    if mlx_format.is_exact:  # MLX's format can hold the GGUF file's integer codes unchanged.
        return _convert_with_stored_scales(blocks, ggml_type, mlx_format.bits)
    groups = _decode(blocks, ggml_type).reshape(-1, mlx_format.group_size)
    return _convert_with_new_scales(groups, mlx_format.bits)


def _convert_with_new_scales(groups: Array, bits: int) -> tuple[Array, ...]:
    """Quantize floats [n_groups, group_size]. Return the packed codes, the scales and the biases."""
    scales, biases = fit_scales_and_biases(groups, bits)
    # The scales and biases will be stored as float16. Round them now, so that the codes match the stored values.
    scales = scales.astype(np.float16).astype(np.float32)
    biases = biases.astype(np.float16).astype(np.float32)
    return _quantize_and_pack(groups, scales, biases, bits)


def _convert_with_stored_scales(blocks: Array, kind: TensorType, bits: int) -> tuple[Array, ...]:
    """Return packed codes, scales and biases for a type whose own scales and codes MLX can represent."""
    scales, biases = _read_scales_and_biases(blocks, kind)
    if biases is None:  # A symmetric type. Derive the bias from the rounded scale, so that the middle code stays zero.
        middle_code = 1 << (bits - 1)
        biases = scales.astype(np.float16).astype(np.float32) * -middle_code
    if bits == 4:  # A fast path for the bulk of most models: repack the codes without decoding them.
        return _reorder_nibbles(blocks, kind), scales.astype(np.float16), biases.astype(np.float16)
    return _quantize_and_pack(_decode(blocks, kind).reshape(-1, GROUP_SIZE), scales, biases, bits)


def _reorder_nibbles(blocks: Array, kind: TensorType) -> Array:
    """Pack the codes that end a 4-bit block. Each run of bytes there holds low nibbles first, then high ones."""
    runs = blocks[:, -kind.block_size // 2 :].reshape(-1, 32 if kind.name == "Q4_K" else 16)
    return pack_codes(np.concatenate([runs & 15, runs >> 4], axis=1), 4)


def _quantize_and_pack(groups: Array, scales: Array, biases: Array, bits: int) -> tuple[Array, ...]:
    return quantize_groups(groups, scales, biases, bits), scales.astype(np.float16), biases.astype(np.float16)


def _read_scales_and_biases(blocks: Array, kind: TensorType) -> tuple[Array, Array | None]:
    """Return float32 arrays [groups, 1]; symmetric types have no biases. Block layouts are those of ggml-common.h."""

    def half_at(offset: int) -> Array:
        return blocks[:, offset : offset + 2].view(np.float16).astype(np.float32)

    match kind.name:
        case "Q4_1" | "Q5_1":
            return half_at(0), half_at(2)
        case "Q4_K" | "Q5_K":  # The block's two float16 factors multiply each group's 6-bit scale and minimum.
            scales, minimums = Q4_K.get_scale_min(blocks[:, 4 : 4 + Q4_K.K_SCALE_SIZE])
            return (half_at(0) * scales).reshape(-1, 1), (-half_at(2) * minimums).reshape(-1, 1)
        case "IQ4_XS":
            # With its indices zeroed, a group decodes to its scale times the first table entry.
            zeroed = blocks.copy()
            zeroed[:, 8:] = 0  # The indices follow 8 bytes of scales.
            first_values = _decode(zeroed, kind).reshape(-1, GROUP_SIZE)[:, :1]
            return first_values / IQ4_NL.kvalues[0], None
        case _:
            return half_at(0), None
