"""Fallbacks: the ways in which a runner serves with less speed or accuracy than its placement assumed.

A serving runner's status lists its fallbacks, so they reach every node no later than its readiness. A mode that the
user chose is not a fallback, and neither is one that concerns a single request. `DRAFT_HEAD`, `DRAFTS` and
`FLOAT16_CACHE` outlast their runner, so the placement holds them instead. Only the logs of earlier releases have
`KV_RANGE`.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from pydantic import Field

from exo_cli.engine.core.diagnostics import Diagnostic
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
    PREFILL_CHUNKS = "prefill_chunks"
    DRAFT_SPEEDUP = "draft_speedup"
    DRAFT_HEAD = "draft_head"
    DRAFTS = "drafts"
    FLOAT16_CACHE = "float16_cache"
    EXPERT_CACHE = "expert_cache"


class Fallback(FrozenModel):
    """A runner's fallback. `remedy` is a `Hint` for its machine."""

    kind: FallbackKind
    cause: str = Field(max_length=MAX_CAUSE_CHARS)
    remedy: str = Field(default="", max_length=MAX_REMEDY_CHARS)

    @property
    def dropped_source(self) -> str:
        """What a placement with these `dropped_drafts` does without."""
        return "its MTP head" if self.kind is FallbackKind.DRAFT_HEAD else "prompt lookup"


@dataclass(frozen=True, slots=True)
class FallbackType:
    """What a kind of fallback means.

    Attributes:
        template: Its fields are `runner` (an ID) and `model`. The cause is a predicate whose subject is the model, and
            the remedy applies unless the fallback names another.
    """

    template: Diagnostic
    cost: str


_OTHER_ENGINE = Hint.advice("a GGUF file of this model may run faster with --engine llamacpp")
_TUNE_DRAFTS = Hint("exo bench --tune {model}", "tries it with and without drafts, and keeps the faster")

FALLBACK_TYPES: Final[Mapping[FallbackKind, FallbackType]] = {
    FallbackKind.GPU: FallbackType(
        Diagnostic("runs without its GPU", Hint("exo runners restart {runner}", "after repairing the GPU driver")),
        "it is many times slower, and takes RAM that was not reserved",
    ),
    FallbackKind.CPU_KERNELS: FallbackType(
        Diagnostic("runs without the CPU kernels", "exo doctor"),
        "it is several times slower, and needs more memory for its KV cache",
    ),
    FallbackKind.MATMUL_KERNELS: FallbackType(
        Diagnostic("runs without its fastest matmul kernels", _OTHER_ENGINE),
        "the affected layers are several times slower",
    ),
    FallbackKind.BLAS: FallbackType(
        Diagnostic("runs without OpenBLAS", "exo doctor"),
        "float32 matmuls outside the CPU kernels are about ten times slower",
    ),
    FallbackKind.GRAPH_CAPTURE: FallbackType(
        Diagnostic("runs without graph capture", _OTHER_ENGINE),
        "every layer goes through Python, which slows decoding, and a repeated request may get another answer",
    ),
    FallbackKind.BATCHING: FallbackType(
        Diagnostic(
            "serves one request at a time", Hint("exo place {model} --new", "each replica serves one more request")
        ),
        "concurrent requests wait in a queue",
    ),
    FallbackKind.SPECULATION: FallbackType(
        Diagnostic("runs without speculative decoding", "exo runners logs {runner}"),
        "drafts give no speedup",
    ),
    FallbackKind.KV_RANGE: FallbackType(
        Diagnostic(
            "has clamped keys or values", Hint("exo node restart --cpu-dtype stored", "keeps the KV cache in float32")
        ),
        "its answers may be wrong",
    ),
    FallbackKind.SAVED_PREFIXES: FallbackType(
        Diagnostic("does not save its prefix cache", "exo runners logs {runner}"),
        "prompts are prefilled again after a restart",
    ),
    FallbackKind.ALL_REDUCE: FallbackType(
        Diagnostic("runs without the native all-reduce", "exo runners restart {runner}"),
        "the ranks take longer to sum each layer's results",
    ),
    FallbackKind.TENSOR_CACHE: FallbackType(
        Diagnostic(
            "does not keep all of its weights on disk",
            Hint.advice("free disk space on its node, or make its cache directory writable"),
        ),
        "its next load must receive them over the network again",
    ),
    FallbackKind.PREFILL_CHUNKS: FallbackType(
        Diagnostic("prefills in smaller chunks", Hint("exo runners restart {runner}", "this restores their size")),
        "long prompts take longer",
    ),
    FallbackKind.DRAFT_SPEEDUP: FallbackType(
        Diagnostic("is slowed by its drafts", _TUNE_DRAFTS),
        "it will be loaded again without them when it is idle",
    ),
    FallbackKind.DRAFT_HEAD: FallbackType(
        Diagnostic("runs without its MTP head", _TUNE_DRAFTS),
        "new text is decoded one token at a time",
    ),
    FallbackKind.DRAFTS: FallbackType(
        Diagnostic("runs without drafts", _TUNE_DRAFTS),
        "even repeated text is decoded one token at a time",
    ),
    FallbackKind.FLOAT16_CACHE: FallbackType(
        Diagnostic("keeps its KV cache in float32", Hint.advice("another conversion of this model may not overflow")),
        "the cache takes more memory, and it runs without its fastest CPU kernels",
    ),
    FallbackKind.EXPERT_CACHE: FallbackType(
        Diagnostic(
            "fills its expert cache through the CPU",
            Hint("exo bench --tune {model}", "tries it with and without the cache, and keeps the faster"),
        ),
        "the GPU waits at every layer, so it decodes more slowly than predicted",
    ),
}
