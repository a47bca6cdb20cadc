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

from exo_cli.engine.core.placement.engines import ENGINES
from exo_cli.engine.core.tasks import ChatMessage, ChatParams, GenerationParams, ImageParams, Sampling
from exo_cli.engine.inference import CalledOffError, Cancelled, EngineError, Loaded, Made, Progress, Result, Setting
from exo_cli.engine.inference.llamacpp.request import PENALTIES, Chunk, Request, Steps, Wording
from exo_cli.engine.inference.model_files import model_headers
from exo_cli.engine.system.installation import install_command
from exo_cli.engine.system.resources import memory_bytes

if TYPE_CHECKING:
    import xllamacpp

MOST_AT_WORK = 8
CHUNK_TOKENS = 96
"""Prefill chunk size on CPU, which bounds cancellation latency and decode stalls.

Smaller chunks slow down prefill; larger ones make the first of many requests wait for the last.
"""
_READ_BYTES = 16 << 20
_WAIT_SECONDS = (0.01, 0.08)
"""Minimum and maximum poll interval, which bounds admission latency. Backing off leaves the CPU to long steps."""
_ERRORS_ONLY = 1


class LlamaCppEngine:
    """An `Engine` backed by llama.cpp, which is not imported until `load` because a download may take hours."""

    def __init__(self, setting: Setting, argument: str) -> None:
        if argument:
            raise EngineError(f"the llamacpp engine takes no argument, got {argument!a}", "no_engine")
        if setting.shard.world_size > 1:
            raise EngineError("the llamacpp engine does not support sharding", "unsupported_strategy")
        self._setting = setting
        self._context_tokens = setting.instance.context_tokens
        self._cache_tokens = (ENGINES["llamacpp"].contexts - 1) * self._context_tokens
        self._server: xllamacpp.Server | None = None
        self._wording: Wording | None = None
        self._made: queue.SimpleQueue[tuple[str, Made]] = queue.SimpleQueue()
        self._at_work: dict[str, Request] = {}
        self._wait_seconds = _WAIT_SECONDS[0]

    @property
    def seats(self) -> int:
        """The number of running requests, plus one if the KV cache has room for another full context."""
        reserved_tokens, count = sum(request.most_tokens for request in self._at_work.values()), len(self._at_work)
        return count + (count < MOST_AT_WORK and reserved_tokens + self._context_tokens <= self._cache_tokens)

    @property
    def cache_bytes(self) -> int:
        """Size of the preallocated KV cache."""
        layers = len(self._setting.shard.layers)
        return self._setting.instance.model_card.kv_bytes(self._cache_tokens, layers, 2) if self._server else 0

    def connect(self, ring: Sequence[str], rank: int) -> None:
        """Do nothing: this engine has a single rank."""

    def load(self, model_path: Path, on_progress: Progress, cancelled: Cancelled) -> Loaded:
        """Prefetch the GGUF file into the page cache, then start the server."""
        if not model_path.is_file():
            raise EngineError(f"the llamacpp engine requires a GGUF file, got {model_path.name}", "bad_model")
        parts = list(model_headers(model_path))
        _read_ahead(parts, len(self._setting.shard.layers), on_progress, cancelled)
        try:
            import xllamacpp
        except ImportError as error:
            raise EngineError(f"llama.cpp is missing ({error}): {install_command('llamacpp')}", "no_backend") from error
        self._wording = Wording(model_path)
        params = xllamacpp.CommonParams()
        self._describe(params, model_path)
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
            except RuntimeError as error:
                message = f"llama.cpp cannot load {model_path.name}: see the runner log for the cause"
                raise EngineError(message, "bad_model") from error
        return Loaded(model_bytes, "llama.cpp, weights as stored")

    def warmup(self, cancelled: Cancelled) -> None:
        """Run a two-token request."""
        params = ChatParams(
            messages=(ChatMessage(role="user", content="Hello"),), sampling=Sampling(temperature=0, max_tokens=2)
        )
        self.begin("warm-up", params, cancelled)
        while self._at_work:
            for _, output in self.step():
                if isinstance(output, Exception):
                    raise output
        if cancelled():
            raise CalledOffError("warm-up")

    def begin(self, task_id: str, params: GenerationParams, cancelled: Cancelled) -> None:
        """Validate a request and start its thread."""
        if isinstance(params, ChatParams) and params.raw:
            raise EngineError("the llamacpp engine does not support raw prompts: use --engine mlx", "unsupported")
        if isinstance(params, ImageParams):
            raise EngineError("the llamacpp engine does not support image generation", "unsupported")
        if self._server is None or self._wording is None:
            raise EngineError("no model is loaded", "not_ready")
        request = Request(task_id, params, cancelled, self._context_tokens, self._wording)
        self._at_work[task_id], self._wait_seconds = request, _WAIT_SECONDS[0]
        threading.Thread(target=self._follow, args=(self._server, task_id, request), daemon=True).start()

    def step(self) -> Iterator[tuple[str, Made]]:
        """Drain the output queue, waiting briefly if it is empty."""
        try:
            task_id, output = self._made.get(timeout=self._wait_seconds)
        except queue.Empty:
            self._wait_seconds = min(2 * self._wait_seconds, _WAIT_SECONDS[1])
            return
        self._wait_seconds = _WAIT_SECONDS[0]
        with suppress(queue.Empty):
            while True:
                if isinstance(output, Result | Exception):
                    del self._at_work[task_id]
                yield task_id, output
                task_id, output = self._made.get_nowait()

    def skip(self) -> None:
        """Do nothing: there are no other ranks to release."""

    def follow(self) -> None:
        """Raise EngineError: this engine has no follower ranks."""
        raise EngineError("the llamacpp engine supports only one rank", "wrong_rank")

    def close(self) -> None:
        """Release the server and its memory."""
        self._server = None

    def _describe(self, params: "xllamacpp.CommonParams", model_path: Path) -> None:
        """Configure a unified KV cache and error-only logging.

        Idle prompts move to a separate cache of one context length, because they slow every step in the unified cache.
        """
        params.model.path = str(model_path)
        params.cpuparams.n_threads = params.cpuparams_batch.n_threads = self._setting.threads
        params.n_parallel, params.kv_unified = MOST_AT_WORK, True
        params.n_ctx, params.kv_unified_per_slot = self._cache_tokens, self._context_tokens
        if has_gpu_device():
            params.n_ubatch = ENGINES["llamacpp"].gpu_batch_tokens
        else:
            params.n_batch = params.n_ubatch = CHUNK_TOKENS
        prompt_cache_bytes = self._setting.instance.model_card.kv_bytes(
            self._context_tokens, len(self._setting.shard.layers), 2
        )
        params.cache_ram_mib, params.cache_idle_slots, params.n_ctx_checkpoints = (
            1 + (prompt_cache_bytes >> 20),
            True,
            1,
        )
        params.fit_params, params.warmup, params.ui, params.n_threads_http = False, False, False, 1
        params.verbosity = _ERRORS_ONLY
        # Emit special tokens as text for the output parser.
        params.special = True

    def _follow(self, server: "xllamacpp.Server", task_id: str, request: Request) -> None:
        """Run a request to completion in its own thread, queuing its output."""

        def take(chunk: Chunk) -> bool:
            try:
                for output in request.take(chunk):
                    self._made.put((task_id, output))
            except Exception as error:  # Exceptions do not propagate through the server's callback.
                request.failure = error
            return request.is_over

        try:
            try:
                payload = request.ask()
                if PENALTIES[0] in payload:
                    Steps(server.handle_completions, payload, take, self._context_tokens).run()
                else:
                    server.handle_completions(payload, take)
            except (RuntimeError, ValueError) as error:
                raise EngineError(f"llama.cpp: {error}") from error
            for output in request.close():
                self._made.put((task_id, output))
        except Exception as error:
            self._made.put((task_id, error))


def has_gpu_device() -> bool:
    """Whether the installed llama.cpp build finds a GPU. The default Linux wheel is CPU-only."""
    try:
        import xllamacpp
    except ImportError:
        return False
    types = xllamacpp.ggml_backend_dev_type
    gpus = (types.GGML_BACKEND_DEVICE_TYPE_GPU, types.GGML_BACKEND_DEVICE_TYPE_IGPU)
    return any(device["type"] in gpus for device in xllamacpp.get_device_info())


def _read_ahead(parts: Sequence[Path], layers: int, on_progress: Progress, cancelled: Cancelled) -> None:
    """Read the weights into the page cache, since the server's own load has no progress reports or cancellation."""
    total, bytes_read, buffer = sum(part.stat().st_size for part in parts), 0, bytearray(_READ_BYTES)
    for part in parts:
        with part.open("rb", buffering=0) as source:
            while count := source.readinto(buffer):
                if cancelled():
                    raise CalledOffError("load")
                bytes_read += count
                on_progress(bytes_read * layers // max(bytes_read, total), layers)
