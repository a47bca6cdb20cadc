"""Fallbacks: the ways in which a runner serves with less speed or accuracy than its placement assumed.

A serving runner's status lists its fallbacks, so they reach every node no later than its readiness. A mode that the
user chose is not a fallback, and neither is one that concerns a single request.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from pydantic import Field

from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.lib.frozen import FrozenModel

MAX_CAUSE_CHARS, MAX_REMEDY_CHARS = 300, 1000


class FallbackKind(StrEnum):
    """What a runner does without."""

    GPU = "gpu"
    CPU_KERNELS = "cpu_kernels"
    MATMUL_KERNELS = "matmul_kernels"
    BLAS = "blas"
    GRAPH_CAPTURE = "graph_capture"
    BATCHING = "batching"
    SPECULATION = "speculation"
    KV_RANGE = "kv_range"
    SAVED_PREFIXES = "saved_prefixes"
    ALL_REDUCE = "all_reduce"
    TENSOR_CACHE = "tensor_cache"


class Fallback(FrozenModel):
    """A runner's fallback. `remedy` is a `Hint` for its machine."""

    kind: FallbackKind
    cause: str = Field(max_length=MAX_CAUSE_CHARS)
    remedy: str = Field(default="", max_length=MAX_REMEDY_CHARS, exclude_if=lambda value: not value)


@dataclass(frozen=True, slots=True)
class FallbackType:
    """What a kind of fallback means.

    Attributes:
        summary: A predicate whose subject is the model.
        remedy: The command for a fallback that names none, as a template of `runner` (its ID) and `model`.
    """

    summary: str
    cost: str
    remedy: str


_OTHER_ENGINE = Hint.advice("a GGUF file of this model may run faster with --engine llamacpp")

FALLBACK_TYPES: Final[Mapping[FallbackKind, FallbackType]] = {
    FallbackKind.GPU: FallbackType(
        "runs without its GPU",
        "it is many times slower, and takes RAM that was not reserved",
        Hint("exo runners restart {runner}", "after repairing the GPU driver"),
    ),
    FallbackKind.CPU_KERNELS: FallbackType(
        "runs without the CPU kernels",
        "it is several times slower, and needs more memory for its KV cache",
        "exo doctor",
    ),
    FallbackKind.MATMUL_KERNELS: FallbackType(
        "runs without its fastest matmul kernels", "the affected layers are several times slower", _OTHER_ENGINE
    ),
    FallbackKind.BLAS: FallbackType(
        "runs without OpenBLAS", "float32 matmuls outside the CPU kernels are about ten times slower", "exo doctor"
    ),
    FallbackKind.GRAPH_CAPTURE: FallbackType(
        "runs without graph capture",
        "every layer goes through Python, which slows decoding, and a repeated request may get another answer",
        _OTHER_ENGINE,
    ),
    FallbackKind.BATCHING: FallbackType(
        "serves one request at a time",
        "concurrent requests wait in a queue",
        Hint("exo place {model} --new", "each replica serves one more request"),
    ),
    FallbackKind.SPECULATION: FallbackType(
        "runs without speculative decoding",
        "drafts give no speedup",
        "exo runners logs {runner}",
    ),
    FallbackKind.KV_RANGE: FallbackType(
        "has clamped keys or values",
        "its answers may be wrong",
        Hint("exo node restart --cpu-dtype stored", "keeps the KV cache in float32"),
    ),
    FallbackKind.SAVED_PREFIXES: FallbackType(
        "does not save its prefix cache", "prompts are prefilled again after a restart", "exo runners logs {runner}"
    ),
    FallbackKind.ALL_REDUCE: FallbackType(
        "runs without the native all-reduce",
        "the ranks take longer to sum each layer's results",
        "exo runners restart {runner}",
    ),
    FallbackKind.TENSOR_CACHE: FallbackType(
        "does not keep all of its weights on disk",
        "its next load must receive them over the network again",
        Hint.advice("free disk space on its node, or make its cache directory writable"),
    ),
}
