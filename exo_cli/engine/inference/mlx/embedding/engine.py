"""The engine for embedding and reranking requests. It runs a model on one node.

Results travel in the terminal frame, so an interrupted task has no partial output and can rerun on any replica.
"""

import ctypes
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

import mlx.core as mx

from exo_cli.engine.core.placement.engines import EMBEDDING_CPU_BATCH_TOKENS, ENGINES
from exo_cli.engine.core.placement.memory import embedding_workspace_bytes
from exo_cli.engine.core.tasks import EmbeddingParams, GenerationParams
from exo_cli.engine.inference import (
    Cancelled,
    EngineConfig,
    EngineError,
    EngineOutput,
    LoadResult,
    OperationCancelledError,
    Progress,
)
from exo_cli.engine.inference.embedding.inputs import check_request
from exo_cli.engine.inference.embedding.scheduler import EmbeddingRequest, EmbeddingScheduler
from exo_cli.engine.inference.health_check import build_minimal_embedding, run_request
from exo_cli.engine.inference.mlx import device
from exo_cli.engine.inference.mlx.allocator import limit_memory
from exo_cli.engine.inference.mlx.cpu import ops
from exo_cli.engine.inference.mlx.embedding.model import EmbeddingModel
from exo_cli.engine.inference.mlx.embedding.tokenizer import InputTokenizer
from exo_cli.engine.inference.mlx.loading import loader
from exo_cli.engine.inference.mlx.mode_checks import check_device

_BUFFER_CACHE_BYTES = 64 << 20
"""Batches vary in shape, so an unlimited MLX buffer cache would keep growing."""
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD, _MAX_MMAP_THRESHOLD_BYTES = -1, -3, 32 << 20
"""See mallopt(3)."""


class EmbeddingEngine:
    """Implements `Engine` for `EmbeddingParams`."""

    max_concurrent_requests = EmbeddingScheduler.MAX_REQUESTS
    cache_bytes = 0
    _tokenizer: InputTokenizer
    _model: EmbeddingModel
    _scheduler: EmbeddingScheduler
    _dimensions: int

    def __init__(self, config: EngineConfig, argument: str) -> None:
        if argument:
            raise EngineError("the embedding engine takes no argument", "no_engine")
        self._config = config
        self._card = config.instance.model_card

    def connect(self, ring: Sequence[str], rank: int) -> None:
        if len(ring) > 1:
            raise EngineError("the mlx-embedding engine cannot split a model", "no_ring")

    def load(self, model_path: Path, on_progress: Progress, cancelled: Cancelled) -> LoadResult:
        """Load the tokenizer and weights. On a CPU, compute in float32 and install exo's kernels if there are any."""
        check_device(self._config)
        if not device.on_gpu():
            _configure_cpu_allocator()
            ops.install_cpu_ops()
        max_tokens = self._config.instance.context_tokens
        self._tokenizer = InputTokenizer(model_path, max_tokens, self._card.vocab_size)
        is_reranker = self._card.supports("rerank")
        max_padded_length = max_tokens if device.has_cpu_kernels() else 0  # Only programs gain from shared shapes.
        self._model = EmbeddingModel(model_path, is_reranker=is_reranker, max_padded_length=max_padded_length)
        network = self._model.network
        if not device.on_gpu():
            loader.compute_in_float32(network)
        mx.eval(network.parameters())
        if cancelled():
            raise OperationCancelledError("loading")
        if device.has_cpu_kernels():
            device.set_blas_threads(1)
            self._model.use_cpu_kernels(self._config.threads)
        on_progress(self._card.n_layers, self._card.n_layers)
        device.wire_weights()
        limit_memory(embedding_workspace_bytes(self._card, ENGINES["mlx-embedding"], max_tokens, on_cpu=False))
        return LoadResult(loader.model_bytes(network))

    def warmup(self, cancelled: Cancelled) -> None:
        """Run a batch, which compiles the kernels and gives the vector size."""
        inputs = self._tokenizer.encode(EmbeddingParams(inputs=("warm up " * 8, "warm up")))
        self._dimensions = self._model.forward(inputs).shape[1]
        self._model.forward(inputs)  # On a CPU, a repeated shape is captured and checked.
        if cancelled():
            raise OperationCancelledError("warm-up")
        batch_tokens = ENGINES["mlx-embedding"].gpu_batch_tokens if device.on_gpu() else EMBEDDING_CPU_BATCH_TOKENS
        self._scheduler = EmbeddingScheduler(self._model.forward, batch_tokens, normalize=self._model.normalize)
        self.check_health(cancelled)

    def check_health(self, cancelled: Cancelled) -> None:
        run_request(self, build_minimal_embedding(is_reranker=self._card.supports("rerank")), cancelled)

    def add_request(self, task_id: str, params: GenerationParams, cancelled: Cancelled) -> None:
        params = check_request(params, self._card, self._dimensions)
        inputs = self._tokenizer.encode(params)
        self._scheduler.add_request(task_id, EmbeddingRequest(inputs, cancelled, params.dimensions, params.cache_salt))

    def step(self) -> Iterator[tuple[str, EngineOutput]]:
        return self._scheduler.step()

    def skip(self) -> None:
        """Do nothing: there are no other ranks to release."""

    def follow(self) -> None:
        raise EngineError("the embedding engine has only rank 0", "wrong_rank")

    def close(self) -> None:
        """Do nothing: the process exit frees the weights."""


def _configure_cpu_allocator() -> None:
    """Make the allocator keep freed activations for reuse. Page faults otherwise take a tenth of a CPU's time."""
    if sys.platform != "linux":
        mx.set_cache_limit(_BUFFER_CACHE_BYTES)
    else:
        # MLX reuses a buffer only for an array of almost the same size, whereas malloc splits and merges them.
        mx.set_cache_limit(0)
        libc = ctypes.CDLL(None)
        libc.mallopt(_M_MMAP_THRESHOLD, _MAX_MMAP_THRESHOLD_BYTES)
        libc.mallopt(_M_TRIM_THRESHOLD, _BUFFER_CACHE_BYTES)
