"""Run a GGUF model on a `llama-server`. `rpc` splits one.

The server does the batching. One thread per request queues its output, and `step` drains the queue. A request reserves
KV cache before it fills it, so that none fails because of another. README.md describes the prefix cache.
"""

import os
import queue
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from pathlib import Path

from exo_cli.engine.core.errors import UsageError
from exo_cli.engine.core.failure_causes import FailureCause
from exo_cli.engine.core.instance import Shard
from exo_cli.engine.core.lib.units import format_bytes
from exo_cli.engine.core.models.capabilities import CAPABILITY_LABELS
from exo_cli.engine.core.models.gguf_layout import with_gguf_layout
from exo_cli.engine.core.placement.gguf_memory import count_cache_bytes, count_weight_bytes
from exo_cli.engine.core.tasks import ChatMessage, ChatParams, GenerationParams
from exo_cli.engine.inference import (
    REPORT_SECONDS,
    Cancelled,
    EngineConfig,
    EngineError,
    EngineOutput,
    GenerationResult,
    GroupLostError,
    LoadResult,
    OperationCancelledError,
    Progress,
)
from exo_cli.engine.inference.cache_salt import use_salt
from exo_cli.engine.inference.health_check import MINIMAL_CHAT, run_request
from exo_cli.engine.inference.llamacpp.backend import Backend, Chunk
from exo_cli.engine.inference.llamacpp.cache_setup import create_slot_pool, read_state_format
from exo_cli.engine.inference.llamacpp.completion import Completion
from exo_cli.engine.inference.llamacpp.mapped_files import MappedFiles
from exo_cli.engine.inference.llamacpp.part_names import link_parts
from exo_cli.engine.inference.llamacpp.prefill_gate import Prefill, PrefillGate
from exo_cli.engine.inference.llamacpp.program import ServerProgram
from exo_cli.engine.inference.llamacpp.request import Request
from exo_cli.engine.inference.llamacpp.rpc.client import RpcClient, defer_to_rank, describe_transfer
from exo_cli.engine.inference.llamacpp.rpc.engine import require_enough_scratch, require_protection
from exo_cli.engine.inference.llamacpp.rpc.tunnel import Tunnel, open_tunnel
from exo_cli.engine.inference.llamacpp.settings import ServerSettings, default_plan, limit_spinning, plan_settings
from exo_cli.engine.inference.llamacpp.slots import SlotLease, SlotPool
from exo_cli.engine.inference.llamacpp.tokenizer import ServerTokenizer
from exo_cli.engine.inference.llamacpp.tokenizer_metadata import TokenizerMetadata, has_same_vocabulary
from exo_cli.engine.inference.model_files import read_gguf_headers
from exo_cli.engine.inference.prefixes import PortableCache
from exo_cli.engine.inference.text.tokenizer_query import answer_tokenizer_query
from exo_cli.engine.inference.text.turn_boundaries import append_reply, is_rewritten_by_reply
from exo_cli.engine.system.machine.resources import memory_bytes, usable_cpu_count
from exo_cli.engine.system.node_options import CPU_ONLY_ENV
from exo_cli.engine.system.software.llama_server import find_llama_server
from exo_cli.engine.system.software.llama_version import OLDEST_BUILD

_READ_BYTES = 16 << 20
_CPU_IDLE_CHUNK_TOKENS, _GPU_IDLE_CHUNK_TOKENS, _EXPERT_IDLE_CHUNK_TOKENS = 64, 256, 2048
_MIN_POLL_SECONDS, _MAX_POLL_SECONDS = 0.01, 0.08
"""The poll interval bounds admission latency. Backing off leaves the CPU to long steps."""
_ADMISSION_POLL_SECONDS = 0.001
"""A request is often followed at once by others, such as its other choices."""


class LlamaCppEngine:
    """An `Engine` backed by llama.cpp."""

    redials = False
    report_seconds = REPORT_SECONDS

    def __init__(self, setting: EngineConfig, argument: str) -> None:
        if argument:
            raise EngineError(f"the llamacpp engine takes no argument, got {argument!a}", "no_engine")
        limit_spinning()
        self._config = setting
        self._context_tokens = setting.instance.context_tokens
        self._plan = setting.shard.offload or default_plan(setting.instance, setting.shard, has_gpu=False)
        self._backend: Backend | None = None
        self._slots: SlotPool | None = None
        self._cache_format = ""
        self._loss_error: GroupLostError | None = None
        self._tunnels: dict[int, Tunnel] = {}
        self._open_resources = ExitStack()
        self._mapped_files = MappedFiles((), self._open_resources)
        self._prefill_gate = PrefillGate()
        self._outputs: queue.SimpleQueue[tuple[str, EngineOutput]] = queue.SimpleQueue()
        self._running: dict[str, Request] = {}
        self._poll_seconds = _MIN_POLL_SECONDS

    @property
    def max_concurrent_requests(self) -> int:
        """The number of slots, or of running requests if they have reserved the whole KV cache."""
        reserved_tokens = sum(request.reserved_tokens for request in self._running.values())
        n_running = len(self._running)
        return self._plan.n_slots if reserved_tokens < self._plan.cache_tokens else n_running

    @property
    def cache_bytes(self) -> int:
        """Size of the preallocated KV cache and the saved states."""
        return 0 if self._slots is None else self._count_kv_bytes() + self._slots.saved_bytes

    def _count_kv_bytes(self) -> int:
        instance = self._config.instance
        plan = self._plan
        if instance.model_card.gguf_layout is not None:
            return count_cache_bytes(instance, self._config.shard, plan)
        # Older releases of exo did not record the layout in the model card, so estimate the size.
        n_layers = len(self._config.shard.layers)
        float16_bytes = instance.model_card.kv_bytes(plan.cache_tokens, n_layers, bytes_per_number=2)
        if not instance.kv_bits:
            return float16_bytes
        float16_block_bits = 32 * 16  # llama.cpp quantizes blocks of 32 values.
        quantized_block_bits = 32 * instance.kv_bits + 16  # Each block also has a 16-bit scale.
        return float16_bytes * quantized_block_bits // float16_block_bits

    @property
    def child_pid(self) -> int | None:
        return self._backend.pid if self._backend else None

    @property
    def awaits_ring(self) -> bool:
        return bool(self._tunnels)

    def poll_server(self) -> bool:
        backend = self._backend
        return backend is None or backend.client.poll_health()

    def set_spare_bytes(self, spare_bytes: Sequence[int]) -> None:
        """Set the RAM that saved states may borrow. Rank 0 holds them all."""
        if self._slots is not None:
            self._slots.set_spare_bytes(spare_bytes[0])

    def get_portable_cache(self) -> tuple[PortableCache, str]:
        if self._backend is None or self._slots is None:
            raise EngineError("no model is loaded", "not_ready")
        if not self._cache_format:
            self._cache_format = f"llama.cpp {', '.join(map(str, read_state_format(self._backend)))}"
        return self._slots, self._cache_format

    def tokenize_prompt(self, params: ChatParams) -> list[int]:
        assert self._backend is not None, "only a loaded model has a cache"
        request = self._create_request(self._backend, "transfer", params, cancelled=lambda: False)
        return request.create_claim(self._backend).tokens

    def rewrites_history(self, params: ChatParams, answer: ChatMessage) -> bool:
        """See `IdlePrefillEngine`, as for the next two methods."""
        return self._backend is not None and is_rewritten_by_reply(params, answer, self._backend.metadata)

    def hold_ranks(self, is_held: bool) -> None:
        """Do nothing: other ranks serve rank 0 at any time."""

    def prefill_history(self, params: ChatParams, answer: ChatMessage, cancelled: Cancelled) -> int:
        backend, slots = self._backend, self._slots
        if backend is None or slots is None or params.images:
            return 0  # The prompt cannot be sent in chunks.
        try:
            request = self._create_request(backend, "idle", append_reply(params, answer), cancelled)
            claim = request.create_claim(backend)
            if len(claim.tokens) >= self._context_tokens:
                return 0
            # Many small chunks displace the checkpoints that a retry or an edit of the finished turn would need.
            turn = self._create_request(backend, "idle", params, cancelled).create_claim(backend)
            claim = replace(claim, boundaries=claim.boundaries[:2], kept_boundaries=turn.boundaries, is_idle=True)
            end = claim.boundaries[-1]
            payload = request.build_payload()
            payload["prompt_tokens"] = payload["prompt_tokens"][: end + 1]  # A stop needs a token after it.
            prefill = Prefill(params.client_id, backend.settings.logical_batch_tokens, cancelled, may_pause=False)
            with closing(SlotLease(slots, claim)) as lease:
                completion = Completion(backend, lease, self._prefill_gate, prefill, payload, on_chunk=lambda _: False)
                return completion.prefill(end, _choose_idle_chunk_tokens(backend.settings))
        except ConnectionError as error:
            raise backend.explain(error) from error

    def connect(self, ring: Sequence[str], rank: int) -> None:
        """Open a tunnel from this engine, which is always rank 0, to every other rank.

        The planner lets the last rank start listening only while all other ranks are still connecting. A rank is done
        connecting as soon as its tunnel is open, so the last rank's tunnel must be opened first.
        """
        resources = self._config.resources
        for other in reversed(range(1, len(ring))):
            tunnel = open_tunnel(ring, rank, other, resources.require_ring_key(), resources.is_interrupted)
            self._tunnels[other] = self._open_resources.enter_context(closing(tunnel))

    def load(self, model_path: Path, on_progress: Progress, cancelled: Cancelled) -> LoadResult:
        """Start a llama.cpp server for a GGUF file, send any other ranks their weights, and set up the slot pool."""
        if not model_path.is_file():
            raise EngineError(f"the llamacpp engine requires a GGUF file, got {model_path.name}", "bad_model")
        program = _find_program()
        config = self._config
        headers_by_file = read_gguf_headers(model_path)
        metadata = TokenizerMetadata(model_path, config.instance.model_card.model_id)
        files = [*headers_by_file, *self._list_companion_files(model_path)]
        card = config.instance.model_card
        if card.gguf_layout is None:  # Older releases of exo did not record the layout in the model card.
            card = with_gguf_layout(card, list(headers_by_file.values()))
        lazy_bytes = card.gguf_layout.lazy_bytes if card.gguf_layout else 0
        model_bytes = sum(file.stat().st_size for file in files) - lazy_bytes

        _, available_bytes = memory_bytes()
        rpc_clients = self._open_rpc_clients(program)  # The server's way to the other ranks, if any.
        is_split = bool(rpc_clients)
        reads_on_demand = bool(self._plan.mapped_bytes or lazy_bytes)
        fits_in_page_cache = model_bytes < available_bytes
        if fits_in_page_cache and not is_split and not reads_on_demand:
            _prefetch_weights(files, len(config.shard.layers), on_progress, cancelled)

        non_gpu_bytes = _count_ram_bytes(config.shard, model_bytes)
        settings = self._choose_settings(model_path, rpc_clients, fits_in_ram=non_gpu_bytes < available_bytes)
        if settings.maps_file or lazy_bytes:  # `step` checks that nothing changes the files while they are mapped.
            self._mapped_files = MappedFiles(files, self._open_resources)
        listener_fds = [client.listener_fd for client in rpc_clients]
        server = ServerProgram(program, listener_fds)
        self._backend = Backend(settings, metadata, server)
        self._backend.client.reads_in_bursts = config.shard.uses_cpu and config.threads >= usable_cpu_count()

        other_shards = config.instance.shards[1:]  # This engine is rank 0.
        remote_bytes = sum(count_weight_bytes(card, other.layers) for other in other_shards)
        self._start_server(self._backend, rpc_clients, remote_bytes, on_progress, cancelled)
        self._slots = create_slot_pool(self._backend, config, card, files)

        note = "llama-server, weights as stored"
        if lazy_bytes:
            note += f"; a lookup table of {format_bytes(lazy_bytes)} stays on disk"
        if is_split:
            note += f"; {describe_transfer(rpc_clients)}"
        return LoadResult(model_bytes - remote_bytes, note, self._backend.device_bytes)

    def _choose_settings(self, model_path: Path, clients: Sequence[RpcClient], *, fits_in_ram: bool) -> ServerSettings:
        config = self._config
        draft_path = config.resources.draft_path
        return plan_settings(
            config.instance,
            config.shard,
            link_parts(model_path, self._open_resources),
            threads=config.threads,
            draft_path=draft_path and link_parts(draft_path, self._open_resources),
            projector_path=config.resources.projector_path,
            has_gpu=sys.platform == "darwin" and not os.environ.get(CPU_ONLY_ENV),
            fits_in_ram=fits_in_ram,
            rpc_endpoints=[client.endpoint for client in clients],
        )

    def _list_companion_files(self, model_path: Path) -> list[Path]:
        """Return the files of any draft model and projector. Raises EngineError if they do not suit the model."""
        resources = self._config.resources
        files = list[Path]()
        if (draft_path := resources.draft_path) is not None:
            if not has_same_vocabulary(model_path, draft_path):
                raise EngineError(
                    f"--draft: {draft_path.name} and {model_path.name} have different vocabularies", "bad_model"
                )
            files += read_gguf_headers(draft_path)
        if resources.projector_path:
            files.append(resources.projector_path)
        elif self._config.instance.model_card.projector_bytes:
            raise EngineError(f"the image projector (mmproj file) of {model_path.name} is missing", "bad_model")
        return files

    def _start_server(
        self,
        backend: Backend,
        clients: Sequence[RpcClient],
        remote_bytes: int,
        on_progress: Progress,
        cancelled: Cancelled,
    ) -> None:
        """Start the backend, and report the progress of sending weights to other ranks. A failure closes the engine."""
        n_layers = len(self._config.shard.layers)

        def poll() -> bool:
            """Raise any loss of a rank, report progress, and return whether the load is cancelled."""
            if self._loss_error is not None:
                raise self._loss_error
            if clients:  # Sending the other ranks' weights takes most of the time.
                fraction = min(1, sum(client.weight_bytes for client in clients) / max(1, remote_bytes))
                on_progress(int(fraction * n_layers), n_layers)
            return cancelled()

        try:
            backend.start(poll, self._report_loss)
        except BaseException as error:
            try:
                if isinstance(error, EngineError):
                    defer_to_rank(clients, error, cancelled)  # If another rank's device failed, that rank reports it.
            finally:
                self.close()
            raise
        for client in clients:
            client.finish_load()

    def _open_rpc_clients(self, program: Path) -> list[RpcClient]:
        """Return an RPC relay for each other rank."""
        if (n_ranks := self._config.shard.world_size) == 1:
            return []
        require_protection()
        require_enough_scratch(program, self._config.instance)
        clients = (RpcClient(self._tunnels[rank], rank, self._report_loss) for rank in range(1, n_ranks))
        return [self._open_resources.enter_context(closing(client)) for client in clients]

    def _report_loss(self, error: GroupLostError) -> None:
        self._loss_error = error
        self._outputs.put(("", error))
        self._config.resources.on_failure(error)

    def warmup(self, cancelled: Cancelled) -> None:
        self.check_health(cancelled)
        if cancelled():
            raise OperationCancelledError("warm-up")

    def check_health(self, cancelled: Cancelled) -> None:
        run_request(self, MINIMAL_CHAT, cancelled)

    def add_request(self, task_id: str, params: GenerationParams, cancelled: Cancelled) -> None:
        if not isinstance(params, ChatParams):
            raise EngineError(
                f"the llamacpp engine does not support {CAPABILITY_LABELS[params.capability]}", "unsupported"
            )
        backend, slots = self._backend, self._slots
        if backend is None or slots is None:
            raise EngineError("no model is loaded", "not_ready")
        if params.tokenizer_query is not None:
            self._answer_tokenizer_query(backend, task_id, params)
            return
        request = self._create_request(backend, task_id, params, cancelled)
        self._running[task_id] = request
        self._poll_seconds = _ADMISSION_POLL_SECONDS
        prefill = _create_prefill(backend, params, cancelled)
        thread_args = (backend, slots, task_id, request, prefill)
        threading.Thread(target=use_salt(params.cache_salt)(self._run_request), args=thread_args, daemon=True).start()

    def _create_request(self, backend: Backend, task_id: str, params: ChatParams, cancelled: Cancelled) -> Request:
        has_projector = backend.settings.projector_path is not None
        return Request(task_id, params, cancelled, self._context_tokens, backend.metadata, has_projector=has_projector)

    def _answer_tokenizer_query(self, backend: Backend, task_id: str, params: ChatParams) -> None:
        tokenizer = ServerTokenizer(backend, raw=bool(params.raw))
        try:
            outputs = answer_tokenizer_query(params, backend.metadata, self._context_tokens, tokenizer)
        except ConnectionError as error:
            raise backend.explain(error) from error
        for output in outputs:
            self._outputs.put((task_id, output))

    def step(self) -> Iterator[tuple[str, EngineOutput]]:
        """Yield the queued outputs. If there are none, wait briefly, and back off for the next call."""
        self._mapped_files.check()
        try:
            task_id, output = self._outputs.get(timeout=self._poll_seconds)
        except queue.Empty:
            # Idle: back off. A split model may be stuck on a lost rank, so end its requests if it must stop.
            self._poll_seconds = min(2 * self._poll_seconds, _MAX_POLL_SECONDS)
            yield from self._cancel_requests_of_stopping_split()
            return
        self._poll_seconds = _MIN_POLL_SECONDS
        while True:
            self._mapped_files.check()  # This output may have been computed since the last check.
            if isinstance(output, GroupLostError):
                raise output
            if isinstance(output, GenerationResult | Exception):
                self._running.pop(task_id, None)
            yield task_id, output
            try:
                task_id, output = self._outputs.get_nowait()
            except queue.Empty:
                return

    def _cancel_requests_of_stopping_split(self) -> Iterator[tuple[str, EngineOutput]]:
        """End the requests of a split model that is stopping. The server cannot while it waits for a lost rank."""
        while self._tunnels and self._running and self._config.resources.is_interrupted():
            task_id, _ = self._running.popitem()
            yield task_id, GenerationResult("cancelled")

    def skip(self) -> None:
        """Do nothing: other ranks do not wait for a task."""

    def follow(self) -> None:
        raise EngineError("rank 0 follows no other rank", "wrong_rank")

    def close(self) -> None:
        if (slots := self._slots) is not None:
            self._slots = None
            slots.close()
        if (backend := self._backend) is not None:
            self._backend = None
            backend.close()
        self._open_resources.close()  # Last, because it frees the RPC ports to which the server connects.

    def _run_request(self, backend: Backend, slots: SlotPool, task_id: str, request: Request, prefill: Prefill) -> None:
        """Run a request on its own thread, and queue its final outputs or its error."""
        try:
            queue_seconds = self._respond(backend, slots, task_id, request, prefill)
            for output in request.finish():
                if isinstance(output, GenerationResult):
                    self._outputs.put((task_id, replace(output, queue_seconds=queue_seconds)))
                else:
                    self._outputs.put((task_id, output))
        except Exception as error:
            self._outputs.put((task_id, error))

    def _respond(self, backend: Backend, slots: SlotPool, task_id: str, request: Request, prefill: Prefill) -> float:
        """Generate a response and queue its outputs. Return the seconds that the request waited for a server slot."""
        try:
            if request.counts_only:  # The client wants only the prompt's token count.
                request.count_prompt(backend)
            # A request that resumes an interrupted response brings its earlier tokens. Their output is queued first.
            for replayed in request.replay():
                self._outputs.put((task_id, replayed))
            if request.is_finished:
                return 0.0
            claim = request.create_claim(backend)  # What the request needs: its prompt's tokens and a KV cache size.
            with closing(SlotLease(slots, claim)) as lease:  # The lease holds the slot.
                self._generate(backend, task_id, request, lease, prefill)
            return lease.queue_seconds
        except ConnectionError as error:
            raise backend.explain(error) from error
        finally:
            self._prefill_gate.leave(prefill)  # `Completion` may have entered the gate, to take turns with others.

    def _generate(self, backend: Backend, task_id: str, request: Request, lease: SlotLease, prefill: Prefill) -> None:
        """Generate the response, starting a new completion whenever the grammar that the server enforces changes."""

        def on_chunk(chunk: Chunk) -> bool:
            """Queue a chunk's outputs, and return whether this completion should stop."""
            try:
                for output in request.process_chunk(chunk):
                    self._outputs.put((task_id, output))
            except Exception as error:  # End the stream normally. `request.finish` raises the error later.
                request.failure = error
            return request.is_finished or request.must_resume

        create_completion = partial(Completion, backend, lease, self._prefill_gate, prefill, on_chunk=on_chunk)
        while True:
            payload = request.build_payload()
            try:
                create_completion(payload).run(request.resumed_output)
            except EngineError, ImportError:  # A grammar raises ImportError if llguidance is not installed.
                # If the grammar is optional, dropping it sets `must_resume`, so the loop retries without the grammar.
                was_grammar_dropped = request.drop_constraint()
                if not was_grammar_dropped:
                    raise
            if not request.must_resume:
                return


def _create_prefill(backend: Backend, params: ChatParams, cancelled: Cancelled) -> Prefill:
    """Decide how a request's prefill gives other clients a turn. A benchmark's prefill is never interrupted.

    A prefill normally pauses by cancelling its server request, which takes effect only a few batches later. If batches
    are slow, the prompt is instead sent in chunks of one batch, so that the prefill can pause between any two chunks.
    """
    settings = backend.settings
    prefill = Prefill(params.client_id, settings.logical_batch_tokens, cancelled, may_pause=not params.benchmark)
    can_be_chunked = not params.benchmark and not params.images
    prefill.is_chunked = can_be_chunked and settings.has_slow_batches
    prefill.is_pipelined = prefill.is_chunked and bool(settings.remote_layers)
    return prefill


def _choose_idle_chunk_tokens(settings: ServerSettings) -> int:
    """Return the chunk of idle prefill, for which a new request may have to wait."""
    if settings.is_cpu_only:
        return _CPU_IDLE_CHUNK_TOKENS
    if settings.plan.cpu_expert_layers:  # Each batch copies those experts to the GPU, so a small one is no quicker.
        return min(settings.plan.batch_tokens, _EXPERT_IDLE_CHUNK_TOKENS)
    return _GPU_IDLE_CHUNK_TOKENS


def _find_program() -> Path:
    try:
        program = find_llama_server()
    except UsageError as error:
        raise EngineError(str(error), "no_backend", cause=FailureCause.INSTALLATION) from error
    if program is None:
        message = f"this node has no llama.cpp b{OLDEST_BUILD} or later: run exo engine install && exo node restart"
        raise EngineError(message, "no_backend", cause=FailureCause.INSTALLATION)
    return program


def _count_ram_bytes(shard: Shard, model_bytes: int) -> int:
    """Return the shard's reservation outside its GPUs, or the whole model's size if it has none on a GPU."""
    if shard.devices and shard.memory_bytes:
        return shard.memory_bytes - sum(device.memory_bytes for device in shard.devices)
    return model_bytes


def _prefetch_weights(files: Sequence[Path], n_layers: int, on_progress: Progress, cancelled: Cancelled) -> None:
    """Read the weights into the page cache, since the server's own load has no progress reports or cancellation."""
    total_bytes = sum(file.stat().st_size for file in files)
    bytes_read = 0
    buffer = bytearray(_READ_BYTES)
    for file in files:
        with file.open("rb", buffering=0) as source:
            while count := source.readinto(buffer):
                if cancelled():
                    raise OperationCancelledError("load")
                bytes_read += count
                on_progress(bytes_read * n_layers // max(bytes_read, total_bytes), n_layers)
