"""Run an unsharded GGUF model on an in-process llama.cpp server.

The server does the batching. One thread per request queues its output, and `step` drains the queue. Admission reserves
KV cache for each request's maximum length, so that no request fails because of another.

The server must listen somewhere, so it gets a Unix socket in a private directory that is deleted before the first
request.
"""

import queue
import tempfile
import threading
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from exo_cli.engine.core.models.capabilities import CAPABILITY_LABELS
from exo_cli.engine.core.placement.engines import ENGINES
from exo_cli.engine.core.sampling import Sampling
from exo_cli.engine.core.tasks import ChatMessage, ChatParams, GenerationParams
from exo_cli.engine.inference import (
    Cancelled,
    EngineConfig,
    EngineError,
    EngineOutput,
    GenerationResult,
    LoadResult,
    OperationCancelledError,
    Progress,
)
from exo_cli.engine.inference.llamacpp.request import PENALTIES, Chunk, Request, StepwiseCompletion
from exo_cli.engine.inference.llamacpp.tokenizer_metadata import TokenizerMetadata, has_same_vocabulary
from exo_cli.engine.inference.model_files import read_gguf_headers
from exo_cli.engine.inference.text.tokenizer_query import answer_tokenizer_query
from exo_cli.engine.system.installation import install_command
from exo_cli.engine.system.resources import memory_bytes

if TYPE_CHECKING:
    import xllamacpp

MAX_CONCURRENT_REQUESTS = 8
CHUNK_TOKENS = 96
"""Prefill chunk size on CPU, which bounds cancellation latency and decode stalls.

Smaller chunks slow down prefill; larger ones make the first of many requests wait for the last.
"""
_READ_BYTES = 16 << 20
_POLL_SECONDS_RANGE = (0.01, 0.08)
"""Minimum and maximum poll interval, which bounds admission latency. Backing off leaves the CPU to long steps."""
_LOG_LEVEL_ERROR = 1
_LOOKUP_NGRAM_TOKENS, _LOOKUP_DRAFT_TOKENS = 5, 7
_MIN_DRAFT_PROBABILITY = 0.6
_CHECKPOINTS, _MIN_CHECKPOINTS_CONTEXT_TOKENS = 3, 16384
"""Checkpoints of sliding-window and recurrent layers per conversation, and the context that is needed to hold them.

The server takes one 4 tokens before the end of a prompt and one a batch before it. With only the first, any earlier
change prefills the whole conversation again. They use the KV cache that placement reserves for these layers as if they
had full attention. That has no room in a short context, which keeps one.
"""


class LlamaCppEngine:
    """An `Engine` backed by llama.cpp, which is not imported until `load` because a download may take hours."""

    def __init__(self, setting: EngineConfig, argument: str) -> None:
        if argument:
            raise EngineError(f"the llamacpp engine takes no argument, got {argument!a}", "no_engine")
        if setting.shard.world_size > 1:
            raise EngineError("the llamacpp engine does not support sharding", "unsupported_strategy")
        self._config = setting
        # Opt-in, because llama.cpp reports no logprobs for verified tokens and has no switch per request.
        self._speculates = setting.instance.draft not in (None, "none")
        self._context_tokens = setting.instance.context_tokens
        self._cache_tokens = (ENGINES["llamacpp"].n_contexts - 1) * self._context_tokens
        self._server: xllamacpp.Server | None = None
        self._tokenizer_metadata: TokenizerMetadata | None = None
        self._outputs: queue.SimpleQueue[tuple[str, EngineOutput]] = queue.SimpleQueue()
        self._running: dict[str, Request] = {}
        self._poll_seconds = _POLL_SECONDS_RANGE[0]

    @property
    def max_concurrent_requests(self) -> int:
        """The number of running requests, plus one if the KV cache has room for another full context."""
        reserved_tokens, count = sum(request.reserved_tokens for request in self._running.values()), len(self._running)
        return count + (
            count < MAX_CONCURRENT_REQUESTS and reserved_tokens + self._context_tokens <= self._cache_tokens
        )

    @property
    def cache_bytes(self) -> int:
        """Size of the preallocated KV cache."""
        return self._kv_bytes(self._cache_tokens) if self._server else 0

    def _kv_bytes(self, tokens: int) -> int:
        return self._config.instance.model_card.kv_bytes(tokens, len(self._config.shard.layers), 2)

    def connect(self, ring: Sequence[str], rank: int) -> None:
        """Do nothing: this engine has a single rank."""

    def load(self, model_path: Path, on_progress: Progress, cancelled: Cancelled) -> LoadResult:
        """Prefetch the GGUF file into the page cache, then start the server."""
        if not model_path.is_file():
            raise EngineError(f"the llamacpp engine requires a GGUF file, got {model_path.name}", "bad_model")
        parts = list(read_gguf_headers(model_path))
        _prefetch_weights(parts, len(self._config.shard.layers), on_progress, cancelled)
        try:
            import xllamacpp
        except ImportError as error:
            raise EngineError(f"llama.cpp is missing ({error}): {install_command('llamacpp')}", "no_backend") from error
        self._tokenizer_metadata = TokenizerMetadata(model_path)
        params = xllamacpp.CommonParams()
        self._configure_server(params, model_path)
        if self._speculates:
            self._configure_speculation(params)
        if (draft_path := self._config.resources.draft_path) is not None:
            if not has_same_vocabulary(model_path, draft_path):
                raise EngineError(
                    f"--draft: {draft_path.name} and {model_path.name} have different vocabularies", "bad_model"
                )
            parts += read_gguf_headers(draft_path)
        model_bytes = sum(part.stat().st_size for part in parts)
        # On a CPU llama.cpp repacks the weights, so a mapped file would be resident twice. A model that was forced onto
        # a node with too little memory stays mapped, so that it can be paged.
        if not has_gpu_device() and model_bytes < memory_bytes()[1]:
            params.load_mode = xllamacpp.llama_load_mode.LLAMA_LOAD_MODE_NONE
        # The .sock suffix selects a Unix socket. Its path must be short, so ignore TMPDIR.
        with tempfile.TemporaryDirectory(prefix="exo-", dir="/tmp") as folder:
            params.hostnames = [f"{folder}/s.sock"]
            try:
                self._server = xllamacpp.Server(params)
            except RuntimeError as error:  # Also raised if memory is short, so the load must be retried.
                message = f"llama.cpp cannot load {model_path.name}: see the runner log for the cause"
                raise EngineError(message, "load_failed") from error
        return LoadResult(model_bytes, "llama.cpp, weights as stored")

    def warmup(self, cancelled: Cancelled) -> None:
        params = ChatParams(
            messages=(ChatMessage(role="user", content="Hello"),),
            sampling=Sampling(temperature=0, max_tokens=2),
            raw=True,
        )
        self.add_request("warm-up", params, cancelled)
        while self._running:
            for _, output in self.step():
                if isinstance(output, Exception):
                    raise output
        if cancelled():
            raise OperationCancelledError("warm-up")

    def add_request(self, task_id: str, params: GenerationParams, cancelled: Cancelled) -> None:
        if not isinstance(params, ChatParams):
            raise EngineError(
                f"the llamacpp engine does not support {CAPABILITY_LABELS[params.capability]}", "unsupported"
            )
        if self._server is None or self._tokenizer_metadata is None:
            raise EngineError("no model is loaded", "not_ready")
        if self._speculates and params.top_logprobs is not None:
            reason = "the llamacpp engine cannot report logprobs with speculative decoding"
            raise EngineError(f"{reason}: place the model without --draft, or with --engine mlx", "unsupported")
        if params.tokenizer_query is not None:
            for output in answer_tokenizer_query(params, self._tokenizer_metadata, self._context_tokens):
                self._outputs.put((task_id, output))
            return
        request = Request(task_id, params, cancelled, self._context_tokens, self._tokenizer_metadata)
        self._running[task_id], self._poll_seconds = request, _POLL_SECONDS_RANGE[0]
        threading.Thread(target=self._run_request, args=(self._server, task_id, request), daemon=True).start()

    def step(self) -> Iterator[tuple[str, EngineOutput]]:
        """Drain the output queue, waiting briefly if it is empty."""
        try:
            task_id, output = self._outputs.get(timeout=self._poll_seconds)
        except queue.Empty:
            self._poll_seconds = min(2 * self._poll_seconds, _POLL_SECONDS_RANGE[1])
            return
        self._poll_seconds = _POLL_SECONDS_RANGE[0]
        with suppress(queue.Empty):
            while True:
                if isinstance(output, GenerationResult | Exception):
                    self._running.pop(task_id, None)
                yield task_id, output
                task_id, output = self._outputs.get_nowait()

    def skip(self) -> None:
        """Do nothing: there are no other ranks to release."""

    def follow(self) -> None:
        raise EngineError("the llamacpp engine supports only one rank", "wrong_rank")

    def close(self) -> None:
        self._server = None

    def _configure_server(self, params: "xllamacpp.CommonParams", model_path: Path) -> None:
        """Configure a unified KV cache and error-only logging.

        Idle prompts move to a separate cache of one context length, because they slow every step in the unified cache.
        """
        params.model.path = str(model_path)
        params.cpuparams.n_threads = params.cpuparams_batch.n_threads = self._config.threads
        params.n_parallel, params.kv_unified = MAX_CONCURRENT_REQUESTS, True
        params.n_ctx, params.kv_unified_per_slot = self._cache_tokens, self._context_tokens
        if has_gpu_device():
            params.n_ubatch = ENGINES["llamacpp"].gpu_batch_tokens
        else:
            params.n_batch = params.n_ubatch = CHUNK_TOKENS
        params.cache_ram_mib = 1 + (self._kv_bytes(self._context_tokens) >> 20)
        params.cache_idle_slots = True
        params.n_ctx_checkpoints = _CHECKPOINTS if self._context_tokens >= _MIN_CHECKPOINTS_CONTEXT_TOKENS else 1
        params.fit_params, params.warmup, params.ui, params.n_threads_http = False, False, False, 1
        params.verbosity = _LOG_LEVEL_ERROR
        # Emit special tokens as text for the output parser.
        params.special = True
        # Prompts arrive rendered. The server would refuse to start if it could not parse the model's template.
        params.chat_template, params.use_jinja = "chatml", False

    def _configure_speculation(self, params: "xllamacpp.CommonParams") -> None:
        """Enable prompt lookup and any draft model. Only long matches and confident predictions become drafts."""
        from xllamacpp import common_speculative_type

        lookup, draft = params.speculative.ngram_simple, params.speculative.draft
        lookup.size_n, lookup.size_m = _LOOKUP_NGRAM_TOKENS, _LOOKUP_DRAFT_TOKENS
        types = [common_speculative_type.COMMON_SPECULATIVE_TYPE_NGRAM_SIMPLE]
        if (draft_path := self._config.resources.draft_path) is not None:
            draft.mparams.path, draft.p_min = str(draft_path), _MIN_DRAFT_PROBABILITY
            draft.cpuparams.n_threads = draft.cpuparams_batch.n_threads = params.cpuparams.n_threads
            types.append(common_speculative_type.COMMON_SPECULATIVE_TYPE_DRAFT_SIMPLE)
        params.speculative.types = types

    def _run_request(self, server: "xllamacpp.Server", task_id: str, request: Request) -> None:

        def on_chunk(chunk: Chunk) -> bool:
            try:
                for output in request.process_chunk(chunk):
                    self._outputs.put((task_id, output))
            except Exception as error:  # Exceptions do not propagate through the server's callback.
                request.failure = error
            return request.is_finished or request.must_resume

        def complete() -> None:
            payload = request.build_payload()
            if PENALTIES[0] in payload:
                if self._speculates:
                    payload["verbose"] = True  # Verified tokens have no logprobs to take their IDs from.
                completion = StepwiseCompletion(server.handle_completions, payload, on_chunk, self._context_tokens)
                completion.run(request.segment)
            else:
                server.handle_completions(payload, on_chunk)

        try:
            try:
                for replayed in request.replay():
                    self._outputs.put((task_id, replayed))
                if not request.is_finished:
                    complete()
                while request.must_resume:
                    complete()
            except (RuntimeError, ValueError) as error:
                raise EngineError(f"llama.cpp: {error}") from error
            for output in request.finish():
                self._outputs.put((task_id, output))
        except Exception as error:
            self._outputs.put((task_id, error))


def has_gpu_device() -> bool:
    """Whether the installed llama.cpp build finds a GPU. The default Linux wheel is CPU-only."""
    try:
        import xllamacpp
    except ImportError:
        return False
    types = xllamacpp.ggml_backend_dev_type
    gpus = (types.GGML_BACKEND_DEVICE_TYPE_GPU, types.GGML_BACKEND_DEVICE_TYPE_IGPU)
    return any(device["type"] in gpus for device in xllamacpp.get_device_info())


def _prefetch_weights(parts: Sequence[Path], layers: int, on_progress: Progress, cancelled: Cancelled) -> None:
    """Read the weights into the page cache, since the server's own load has no progress reports or cancellation."""
    total, bytes_read, buffer = sum(part.stat().st_size for part in parts), 0, bytearray(_READ_BYTES)
    for part in parts:
        with part.open("rb", buffering=0) as source:
            while count := source.readinto(buffer):
                if cancelled():
                    raise OperationCancelledError("load")
                bytes_read += count
                on_progress(bytes_read * layers // max(bytes_read, total), layers)
