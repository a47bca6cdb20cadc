"""The interface between a runner and an inference engine, and the engine registry.

Engines are imported on demand because importing MLX is slow.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Literal, NamedTuple, Protocol, runtime_checkable

from exo_cli.engine.core.adoption import ServerStatus
from exo_cli.engine.core.chunks import (
    Embeddings,
    FinishReason,
    GeneratedToken,
    PrefillProgress,
    SampledTokenLogprob,
    TextKind,
    Usage,
)
from exo_cli.engine.core.failure_causes import NON_FINITE_LOGITS, Defect, FailureCause
from exo_cli.engine.core.images import Image, ImageProgress
from exo_cli.engine.core.instance import Instance, Shard
from exo_cli.engine.core.prompt_checksums import PromptChecksums
from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.core.rdma import DeviceMatrix
from exo_cli.engine.core.tasks import GenerationParams
from exo_cli.engine.core.tools import ToolCall
from exo_cli.engine.system.software.engine_plugins import discover_engine_plugins, is_disabled
from exo_cli.engine.system.software.llama_server import find_llama_server

Cancelled = Callable[[], bool]
Progress = Callable[[int, int], None]
"""Load progress callback, called with (layers loaded, layers in the shard)."""
REPORT_SECONDS = 0.03
"""Each report of tokens takes the node and the server about a millisecond, on the cores that a CPU model needs."""
SAMPLING_RANGE = 20.0
"""No engine samples a token whose logit, divided by the temperature, is this far below the best.

Gumbel noise from 32 random bits lies between -3.1 and 16.7, so it cannot lift such a token.
"""


class EngineError(Exception):
    """An engine failure, with a one-line message and a stable error code.

    The keywords say what the engine knows about the failure, and decide the recovery if it ends the runner.

    Attributes:
        cause: Why it failed. Without one, the runner looks for a native library's words in the message.
        defect: What is wrong with the model or the software, if `code` does not say.
        signal: The signal that killed the engine's server process.
        is_network_error: Whether a connection to another rank failed.
    """

    def __init__(
        self,
        message: str,
        code: str = "generation_failed",
        *,
        cause: FailureCause | None = None,
        defect: Defect | None = None,
        signal: int | None = None,
        is_network_error: bool = False,
    ) -> None:
        super().__init__(message)
        self.code = code
        self.cause = cause
        self.defect = defect
        self.signal = signal
        self.is_network_error = is_network_error


class GroupLostError(EngineError):
    """A rank or an engine's server process was lost, which fails all running and queued tasks."""

    def __init__(
        self,
        message: str,
        *,
        cause: FailureCause | None = None,
        signal: int | None = None,
        is_network_error: bool = False,
    ) -> None:
        super().__init__(message, "group_lost", cause=cause, signal=signal, is_network_error=is_network_error)


class HostedServerError(GroupLostError):
    """A hosted server has ended or cannot start. Its last lines explain that, and a traceback would bury them."""


class NonFiniteLogitsError(EngineError):
    """The model produced NaN or infinite logits."""

    def __init__(self, code: str = "generation_failed") -> None:
        super().__init__(NON_FINITE_LOGITS, code, defect=Defect.NAN_LOGITS)


class ContextOverflowError(EngineError):
    """The prompt leaves no room in the context for output."""

    def __init__(self, prompt_tokens: int, context_tokens: int) -> None:
        super().__init__(
            f"the prompt has {prompt_tokens} tokens; the context length is {context_tokens}, including the output",
            "context_overflow",
        )


def check_tokens(where: str, tokens: Iterable[int], size: int) -> None:
    """Raise EngineError if a token ID exceeds the vocabulary `size`, which would cause an out-of-bounds read."""
    if (highest := max(tokens, default=0)) >= size:
        raise EngineError(f"{where}: token ID {highest} is out of range (vocabulary size {size})", "bad_request")


class OperationCancelledError(Exception):
    """Loading or warm-up was cancelled."""


class RunnerOptions(NamedTuple):
    """Runner options from the node's command line, which runner commands cannot override.

    Attributes:
        cache_folder: Directory for converted models.
        trusts_code: Whether a model's remote code may run.
        prefixes_folder: Directory for the on-disk prefix cache.
        prefixes_bytes: Size limit of the on-disk prefix cache.
        cpu_dtype: Weight dtype on CPU; None selects it automatically.
    """

    cache_folder: Path
    trusts_code: bool = False
    prefixes_folder: Path | None = None
    prefixes_bytes: int = 0
    cpu_dtype: Literal["stored", "float32"] | None = None


@dataclass(slots=True)
class EngineResources:
    """What the node obtains only after it created the engine. The runner fills in each before the call that needs it.

    Attributes:
        ring_key: For `connect`: the key that authenticates the ranks, and with TLS encrypts their traffic.
        rdma_devices: For `connect`: the devices that connect the ranks by RDMA.
        draft_path: For `load` on rank 0: the files of the draft model.
        adapter_path: For `load`: the files of the LoRA adapter.
        is_interrupted: Whether the runner was told to stop or to leave its group, which ends a wait for other ranks.
        projector_path: For `load`: the image projector of a GGUF model.
        on_failure: Fails the runner, even while it is idle. Any thread may call it.
        report_failure: Reports a fatal error at once, for a thread that is about to end a blocked process.
        has_reserved_gpu: Whether placement assumed that the engine runs on a GPU.
        n_gpu_timeouts: The instance's failures in a row, if macOS's GPU watchdog caused the last.
        on_server_status: Tells the cluster how a hosted or adopted server runs the model. Any thread may call it.
    """

    ring_key: Secret | None = None
    rdma_devices: DeviceMatrix | None = None
    draft_path: Path | None = None
    adapter_path: Path | None = None
    is_interrupted: Cancelled = lambda: False
    projector_path: Path | None = None
    on_failure: Callable[[Exception], None] = lambda _: None
    report_failure: Callable[[Exception], None] = lambda _: None
    has_reserved_gpu: bool = False
    n_gpu_timeouts: int = 0
    on_server_status: Callable[[ServerStatus], None] = lambda _: None

    def require_ring_key(self) -> Secret:
        """Return `ring_key`, without which no rank may connect to another."""
        assert self.ring_key is not None, "the node gives every ring a key"
        return self.ring_key


@dataclass(frozen=True, slots=True)
class EngineConfig:
    """Everything that configures an engine. `instance` has the options of the placement.

    `threads` is the matmul thread count. `RunnerOptions` documents the five fields from `cache_folder` on.
    """

    instance: Instance
    shard: Shard
    threads: int
    precision: Literal["auto", "stored", "float32"]
    cache_folder: Path
    trusts_code: bool = False
    prefixes_folder: Path | None = None
    prefixes_bytes: int = 0
    cpu_dtype: Literal["stored", "float32"] | None = None
    resources: EngineResources = field(default_factory=EngineResources, compare=False, repr=False)


@dataclass(frozen=True, slots=True)
class LoadResult:
    """The size of the loaded weights and a human-readable note on their precision.

    `device_bytes` has the engine's buffers on each of the shard's GPUs, if it reports them.
    """

    model_bytes: int
    note: str | None = None
    device_bytes: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class TextDelta:
    """One step's incremental text (possibly empty) and generated token count (0 for a prefill chunk).

    `logprobs`, if requested, covers the tokens whose text ends in this delta. `prompt_usage` is set once, before any
    text, if the request has `report_prompt`. `generated` is set if the request has a `checkpoint`.
    """

    text: str
    tokens: int
    kind: TextKind = "text"
    logprobs: tuple[SampledTokenLogprob, ...] = ()
    prompt_usage: Usage | None = None
    generated: tuple[GeneratedToken, ...] = ()
    prefill: PrefillProgress | None = None


@dataclass(frozen=True, slots=True)
class GenerationResult:
    """The final output of a task.

    `error` and `code` are set when `reason` is "error". `stopped_by` is the stop string that matched. `embeddings`
    answers an embedding request. `queue_seconds` is the part of `usage.seconds` before the engine began the prefill.
    An engine with a prefix cache sets `prompt_checksums`, so that its misses can be explained.
    `generated_text` is the reply with its markup, if a later prompt may contain it so (`text/generated_replies.py`).
    """

    reason: FinishReason
    usage: Usage = field(default_factory=Usage)
    seed: int | None = None
    error: str | None = None
    code: str | None = None
    stopped_by: str | None = None
    embeddings: Embeddings | None = None
    queue_seconds: float = 0.0
    prompt_checksums: PromptChecksums | None = None
    generated_text: str = ""


EngineOutput = TextDelta | ToolCall | Image | ImageProgress | GenerationResult | Exception
"""One output of a step. A result or an exception is the task's last output."""


class Engine(Protocol):
    """Runs one shard of a model. Methods are called from one thread, in the order listed.

    On rank 0, `add_request` adds up to `max_concurrent_requests` tasks and `step` advances all of them. If an
    engine has an attribute `report_seconds`, the runner sends the tokens decoded within that time together.
    With `spare_slots`, that many more tasks may be added for clients that have none.
    """

    @property
    def max_concurrent_requests(self) -> int:
        """Maximum number of concurrent tasks."""

    @property
    def cache_bytes(self) -> int:
        """KV cache size, including prefixes cached from finished requests."""
        ...

    def connect(self, ring: Sequence[str], rank: int) -> None:
        """Join the distributed group. `ring` lists the addresses in rank order."""

    def load(self, model_path: Path, on_progress: Progress, cancelled: Cancelled) -> LoadResult:
        """Load the shard's weights. Raises OperationCancelledError if cancelled."""

    def warmup(self, cancelled: Cancelled) -> None:
        """Run chunked prefill and decode once, on every rank. Raises OperationCancelledError if cancelled."""

    def add_request(self, task_id: str, params: GenerationParams, cancelled: Cancelled) -> None:
        """Add a task (rank 0 only). Raising rejects the task, which then produces no output."""

    def step(self) -> Iterable[tuple[str, EngineOutput]]:
        """Advance running tasks and yield (task ID, output) pairs (rank 0 only). Raising fails every task."""

    def skip(self) -> None:
        """Skip a task and release the other ranks, which also received it (rank 0 only)."""

    def follow(self) -> None:
        """Compute this rank's part of its next task, returning when the task ends (ranks other than 0)."""

    def close(self) -> None:
        """Release all resources."""


@runtime_checkable
class PrecompilingEngine(Protocol):
    """An engine that can compile kernels before it has the model's files."""

    def precompile(self, should_stop: Callable[[], bool]) -> None:
        """Compile the kernels that the load will probably need, until `should_stop`."""


@runtime_checkable
class ElasticCache(Protocol):
    """An optional part of an `Engine`, whose prefix cache can use memory beyond its reservation."""

    def set_spare_bytes(self, spare_bytes: Sequence[int]) -> None:
        """Set how much more each rank may use, and free any excess. Called on every rank, between other calls."""


@runtime_checkable
class RingEngine(Protocol):
    """An engine whose ranks stay connected on the ring's TCP ports. Any thread may read its properties."""

    @property
    def awaits_ring(self) -> bool:
        """Whether this rank may be waiting for another one."""
        ...

    @property
    def redials(self) -> bool:
        """Whether it replaces a dead connection by itself."""
        ...


@runtime_checkable
class ParentEngine(Protocol):
    """An engine that may hold its model in a child process."""

    @property
    def child_pid(self) -> int | None:
        """The process whose memory also counts as the runner's."""


@runtime_checkable
class ServerEngine(Protocol):
    """An engine that sends its requests to a server."""

    def poll_server(self) -> bool:
        """Return whether the server has answered the previous poll. The thread that answers pings calls this."""
        ...


@runtime_checkable
class ReconnectableEngine(Protocol):
    """An engine that can join a new group without loading its weights again."""

    def disconnect(self) -> None:
        """Leave the group and forget all tasks. `connect`, `load` and `warmup` follow."""


Factory = Callable[[EngineConfig, str], Engine]

ENGINES: Mapping[str, tuple[str, str]] = {
    "adopted": ("exo_cli.engine.inference.hosted.engine", "HostedEngine"),
    "hosted": ("exo_cli.engine.inference.hosted.engine", "HostedEngine"),
    "llamacpp": ("exo_cli.engine.inference.llamacpp.factory", "create_engine"),
    "mlx": ("exo_cli.engine.inference.mlx.engine", "MlxEngine"),
    "mlx-diffusion": ("exo_cli.engine.inference.mlx.diffusion.engine", "DiffusionEngine"),
    "mlx-embedding": ("exo_cli.engine.inference.mlx.embedding.engine", "EmbeddingEngine"),
    "scripted": ("exo_cli.engine.inference.scripted", "ScriptedEngine"),
}
_OPTIONAL_DEPENDENCIES = {"mlx-diffusion": "mlx_vlm", "mlx-embedding": "mlx_vlm"}
"""The module each engine needs from an optional extra."""


def available_engines() -> list[str]:
    """List the engines installed on this machine, built-in ones before plugins."""
    builtin = [name for name in ENGINES if _is_installed(name) and not is_disabled(name)]
    plugins = [name for name in discover_engine_plugins() if name not in ENGINES]
    return builtin + plugins


def _is_installed(name: str) -> bool:
    if name == "llamacpp":
        return find_llama_server() is not None
    return name not in _OPTIONAL_DEPENDENCIES or find_spec(_OPTIONAL_DEPENDENCIES[name]) is not None


def import_engine(name: str) -> None:
    """Import a built-in engine, and what its module's `import_libraries` says a load needs. Ignore other engines."""
    if name in ENGINES:
        module = import_module(ENGINES[name][0])
        if hasattr(module, "import_libraries"):
            module.import_libraries()


def create_engine(config: EngineConfig) -> Engine:
    """Create the engine that `config` asks for.

    The configuration's instance names its engine as `name` or `name:argument`. Built-in engines override plugins.

    Raises:
        EngineError: The engine is unknown or its argument is invalid.
    """
    name, _, argument = config.instance.engine.partition(":")
    factory: Factory
    if name in ENGINES and not is_disabled(name):
        module, attribute = ENGINES[name]
        factory = getattr(import_module(module), attribute)
    elif name not in ENGINES and (plugin := discover_engine_plugins().get(name)) is not None:
        factory = plugin.load()
    else:
        raise EngineError(f"unknown engine {name!a} (available: {', '.join(available_engines())})", "no_engine")
    engine: Engine = factory(config, argument)
    return engine
