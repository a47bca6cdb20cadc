"""The engine that runs one GGUF file whole, with llama.cpp's own server inside this process.

It knows how that server is set up, and not what its chunks say (`chunks`). How requests share a step is the server's
business. Each is followed by a thread that waits for its chunks; `step` hands on what the threads have put in a line.

The server insists on listening somewhere: it gets a socket in a folder that only we may enter, which is gone before
the first request. Law: what all at work may still write fits into the cache together, so none fails because of another.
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
"""So many tokens of prompts are read in a CPU step: a cancel waits for no more, and neither do those that write.

Fewer make reading slower, more keep the first of many requests waiting for the last.
"""
_READ_BYTES = 16 << 20
_WAIT_SECONDS = (0.01, 0.08)
"""How soon a request that has just come is taken up beside those at work. The longer it is silent, the longer is a step
of the server, and looking often would take time from it.
"""
_ERRORS_ONLY = 1


class LlamaCppEngine:
    """An `Engine`. llama.cpp is imported when the weights are read: a runner may wait for hours before that."""

    def __init__(self, setting: Setting, argument: str) -> None:
        """Nothing is imported or read yet."""
        if argument:
            raise EngineError(f"the engine llamacpp takes no argument, got {argument!a}", "no_engine")
        if setting.shard.world_size > 1:
            raise EngineError("the engine llamacpp cannot split a model", "unsupported_strategy")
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
        """One more than are at work, while there is room for a whole context beside what they may still take."""
        taken, count = sum(each.most_tokens for each in self._at_work.values()), len(self._at_work)
        return count + (count < MOST_AT_WORK and taken + self._context_tokens <= self._cache_tokens)

    @property
    def cache_bytes(self) -> int:
        """All of the cache, which is there from the start."""
        layers = len(self._setting.shard.layers)
        return self._setting.instance.model_card.kv_bytes(self._cache_tokens, layers, 2) if self._server else 0

    def connect(self, ring: Sequence[str], rank: int) -> None:
        """There is nobody to join."""

    def load(self, model_path: Path, on_progress: Progress, cancelled: Cancelled) -> Loaded:
        """Read the file, then start the server on what is in memory by then."""
        if not model_path.is_file():
            raise EngineError(f"the engine llamacpp reads GGUF files, and {model_path.name} is none", "bad_model")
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
        # By its ending the server knows a socket, whose path has to be short, whatever TMPDIR says.
        with tempfile.TemporaryDirectory(prefix="exo-", dir="/tmp") as folder:
            params.hostnames = [f"{folder}/s.sock"]
            try:
                self._server = xllamacpp.Server(params)
            except RuntimeError as error:
                what = f"llama.cpp cannot load {model_path.name}: its reason is in the log of this runner"
                raise EngineError(what, "bad_model") from error
        return Loaded(model_bytes, "llama.cpp, weights as stored")

    def warmup(self, cancelled: Cancelled) -> None:
        """Answer a request."""
        params = ChatParams(
            messages=(ChatMessage(role="user", content="Hello"),), sampling=Sampling(temperature=0, max_tokens=2)
        )
        self.begin("warm-up", params, cancelled)
        while self._at_work:
            for _, made in self.step():
                if isinstance(made, Exception):
                    raise made
        if cancelled():
            raise CalledOffError("warm-up")

    def begin(self, task_id: str, params: GenerationParams, cancelled: Cancelled) -> None:
        """As the seam says."""
        if isinstance(params, ChatParams) and params.raw:
            raise EngineError("the engine llamacpp takes no raw text: place it with --engine mlx", "unsupported")
        if isinstance(params, ImageParams):
            raise EngineError("the engine llamacpp makes no images", "unsupported")
        if self._server is None or self._wording is None:
            raise EngineError("nothing is loaded", "not_ready")
        request = Request(task_id, params, cancelled, self._context_tokens, self._wording)
        self._at_work[task_id], self._wait_seconds = request, _WAIT_SECONDS[0]
        threading.Thread(target=self._follow, args=(self._server, task_id, request), daemon=True).start()

    def step(self) -> Iterator[tuple[str, Made]]:
        """What has come since the last time; waits a moment where nothing has."""
        try:
            task_id, made = self._made.get(timeout=self._wait_seconds)
        except queue.Empty:
            self._wait_seconds = min(2 * self._wait_seconds, _WAIT_SECONDS[1])
            return
        self._wait_seconds = _WAIT_SECONDS[0]
        with suppress(queue.Empty):
            while True:
                if isinstance(made, Result | Exception):
                    del self._at_work[task_id]
                yield task_id, made
                task_id, made = self._made.get_nowait()

    def skip(self) -> None:
        """Nobody waits."""

    def follow(self) -> None:
        """There is no other rank."""
        raise EngineError("the engine llamacpp has one rank only", "wrong_rank")

    def close(self) -> None:
        """Let go of the server, and of what it holds."""
        self._server = None

    def _describe(self, params: "xllamacpp.CommonParams", model_path: Path) -> None:
        """What the server is to be: one cache for all, nothing said but errors.

        Prompts of idle conversations are kept beside it, a whole context of them: within it they cost every step time.
        """
        params.model.path = str(model_path)
        params.cpuparams.n_threads = params.cpuparams_batch.n_threads = self._setting.threads
        params.n_parallel, params.kv_unified = MOST_AT_WORK, True
        params.n_ctx, params.kv_unified_per_slot = self._cache_tokens, self._context_tokens
        if has_gpu_device():
            params.n_ubatch = ENGINES["llamacpp"].gpu_batch_tokens
        else:
            params.n_batch = params.n_ubatch = CHUNK_TOKENS
        kept = self._setting.instance.model_card.kv_bytes(self._context_tokens, len(self._setting.shard.layers), 2)
        params.cache_ram_mib, params.cache_idle_slots, params.n_ctx_checkpoints = 1 + (kept >> 20), True, 1
        params.fit_params, params.warmup, params.ui, params.n_threads_http = False, False, False, 1
        params.verbosity = _ERRORS_ONLY
        # Marks come as the text that they are: what stands between them is told apart here.
        params.special = True

    def _follow(self, server: "xllamacpp.Server", task_id: str, request: Request) -> None:
        """In a thread of its own: the whole life of a request."""

        def take(chunk: Chunk) -> bool:
            try:
                for made in request.take(chunk):
                    self._made.put((task_id, made))
            except Exception as error:  # Nobody above the server's own code would hear of it.
                request.failure = error
            return request.is_over

        try:
            try:
                asked = request.ask()
                if PENALTIES[0] in asked:
                    Steps(server.handle_completions, asked, take, self._context_tokens).run()
                else:
                    server.handle_completions(asked, take)
            except (RuntimeError, ValueError) as error:
                raise EngineError(f"llama.cpp: {error}") from error
            for made in request.close():
                self._made.put((task_id, made))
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
    """Bring a file into memory piece by piece: the server reads it in one go, and nobody is heard meanwhile."""
    total, read, piece = sum(part.stat().st_size for part in parts), 0, bytearray(_READ_BYTES)
    for part in parts:
        with part.open("rb", buffering=0) as source:
            while count := source.readinto(piece):
                if cancelled():
                    raise CalledOffError("load")
                read += count
                on_progress(read * layers // max(read, total), layers)
