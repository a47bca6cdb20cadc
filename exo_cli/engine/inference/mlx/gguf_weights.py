"""Stream GGUF tensors into a safetensors file, a chunk at a time.

The `gguf` package decodes the blocks: `mx.load` decodes Q4_K incorrectly and rejects most other types. Tensors that fit
MLX's affine format keep their integers and are never requantized. The scales of Q4_K, Q5_K and IQ4_XS are products of
two stored factors and are rounded to float16; the other affine types convert exactly.
"""

import json
import struct
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np
from gguf import GGMLQuantizationType
from gguf.quants import IQ4_NL, Q4_K, dequantize
from numpy.typing import NDArray

from exo_cli.engine.core.models.gguf_header import GROUP_SIZE, Header, Tensor
from exo_cli.engine.core.models.gguf_mlx import affine_bits, parameters
from exo_cli.engine.inference import Progress

Array = NDArray[Any]
_CHUNK_WEIGHTS = 1 << 17


def write_safetensors(headers: Mapping[Path, Header], target: Path, on_progress: Progress = lambda *_: None) -> None:
    """Convert the weights of all parts into `target`, reporting the bytes written and their total."""
    tensors = [(file, tensor) for file, header in headers.items() for tensor in header.tensors if parameters(tensor)]
    index: dict[str, Any] = {"__metadata__": {"format": "mlx"}}
    offsets, end = dict[str, int](), 0
    for parameter in (parameter for _, tensor in tensors for parameter in parameters(tensor)):
        start, end = end, end + parameter.size_bytes
        offsets[parameter.name] = start
        index[parameter.name] = {"dtype": parameter.dtype, "shape": parameter.shape, "data_offsets": (start, end)}
    encoded = json.dumps(index).encode()
    encoded += b" " * (-len(encoded) % 8)
    # The safetensors library can only write tensors that are all in memory at once.
    with target.open("wb") as out:
        data_start = out.write(struct.pack("<Q", len(encoded)) + encoded)
        for file, tensor in tensors:
            outputs = parameters(tensor)
            for blocks in _read_blocks(file, headers[file], tensor):
                for parameter, array in zip(outputs, _convert_blocks(blocks, tensor), strict=True):
                    out.seek(data_start + offsets[parameter.name])
                    offsets[parameter.name] += out.write(array.tobytes())
            on_progress(offsets[outputs[-1].name], end)


def read_floats(file: Path, header: Header, tensor: Tensor) -> Array:
    """Decode a whole tensor into a flat float32 array."""
    return np.concatenate([_decode(blocks, tensor).ravel() for blocks in _read_blocks(file, header, tensor)])


def _read_blocks(file: Path, header: Header, tensor: Tensor) -> Iterator[Array]:
    """Yield uint8 chunks [blocks, block_bytes]. The file is not mapped, because mapped pages count as resident."""
    chunk_bytes = _CHUNK_WEIGHTS // tensor.type.block_size * tensor.type.block_bytes
    with file.open("rb") as stream:
        stream.seek(header.data_offset + tensor.offset)
        for start in range(0, tensor.size_bytes, chunk_bytes):
            size = min(chunk_bytes, tensor.size_bytes - start)
            yield np.frombuffer(stream.read(size), np.uint8, size).reshape(-1, tensor.type.block_bytes)


def _decode(blocks: Array, tensor: Tensor) -> Array:
    # Passed as one row: the decoder loops over rows in Python.
    return dequantize(blocks.reshape(1, -1), GGMLQuantizationType[tensor.type.name])


def _convert_blocks(blocks: Array, tensor: Tensor) -> tuple[Array, ...]:
    if tensor.type.block_size == 1:
        return (blocks,)
    weights = _decode(blocks, tensor).reshape(-1, GROUP_SIZE)
    bits = affine_bits(tensor)
    if bits is None:
        return (weights.astype(np.float16),)
    scales, biases = _scales_and_biases(blocks, tensor)
    divisors = np.where(scales == 0, np.float32(1), scales)
    scales = scales.astype(np.float16)
    if biases is None:
        zero_point = 1 << (bits - 1)
        codes, biases = weights / divisors + zero_point, scales * -zero_point
    else:
        codes = (weights - biases) / divisors
    return _pack(np.rint(codes).clip(0, (1 << bits) - 1).astype(np.uint8), bits), scales, biases.astype(np.float16)


def _scales_and_biases(blocks: Array, tensor: Tensor) -> tuple[Array, Array | None]:
    """Return float32 arrays [groups, 1]; symmetric types have no biases. Block layouts are those of ggml-common.h."""

    def half_at(offset: int) -> Array:
        return blocks[:, offset : offset + 2].view(np.float16).astype(np.float32)

    match tensor.type.name:
        case "Q4_1" | "Q5_1":
            return half_at(0), half_at(2)
        case "Q4_K" | "Q5_K":
            scales, minimums = Q4_K.get_scale_min(blocks[:, 4 : 4 + Q4_K.K_SCALE_SIZE])
            return (half_at(0) * scales).reshape(-1, 1), (-half_at(2) * minimums).reshape(-1, 1)
        case "IQ4_XS":
            # With its indices zeroed, a group decodes to its scale times the first table entry.
            zeroed = blocks.copy()
            zeroed[:, 8:] = 0
            return _decode(zeroed, tensor).reshape(-1, GROUP_SIZE)[:, :1] / IQ4_NL.kvalues[0], None
        case _:
            return half_at(0), None


def _pack(codes: Array, bits: int) -> Array:
    """Pack uint8 codes into a little-endian bit stream: eight codes fill `bits` bytes."""
    if bits == 8:
        return codes
    codes = codes.reshape(-1, 8)
    words = np.zeros(len(codes), np.uint64)
    for index in range(8):
        words |= codes[:, index].astype(np.uint64) << np.uint64(index * bits)
    return words.view(np.uint8).reshape(-1, 8)[:, :bits]
