"""Engines: what runs a shard, behind one seam.

It knows what a runner asks of an engine and where each engine is; it imports none of them before it is asked for
(mlx takes a while), and it knows nothing of pipes, frames and statuses: those are the runner's.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Literal, NamedTuple, Protocol

from exo_cli.engine.core.chunks import Chosen, FinishReason, TextKind, Usage
from exo_cli.engine.core.images import Image
from exo_cli.engine.core.shards import Instance, Shard
from exo_cli.engine.core.tasks import GenerationParams
from exo_cli.engine.core.tools import ToolCall
from exo_cli.engine.plugins import plugged_engines

Cancelled = Callable[[], bool]
Progress = Callable[[int, int], None]
"""Called with (layers loaded, layers of the shard)."""


class EngineError(Exception):
    """Why an engine cannot do what it was asked: one sentence for people and a stable code for scripts."""

    def __init__(self, message: str, code: str = "generation_failed") -> None:
        """Keep the sentence and the code."""
        super().__init__(message)
        self.code = code


class GroupLostError(EngineError):
    """A rank of the group is gone: no task can be worked on any more, this one and those that wait."""

    def __init__(self, message: str) -> None:
        """Keep the sentence."""
        super().__init__(message, "group_lost")


class ContextOverflowError(EngineError):
    """A prompt that leaves no room for an answer."""

    def __init__(self, prompt_tokens: int, context_tokens: int) -> None:
        """Say both numbers."""
        super().__init__(
            f"the prompt has {prompt_tokens} tokens; the context holds {context_tokens}, one of them for the answer",
            "context_overflow",
        )


def check_tokens(where: str, tokens: Iterable[int], size: int) -> None:
    """See that a model of `size` tokens has all of these: to look up another one would read what is no part of it.

    Raises:
        EngineError: it lacks one.
    """
    if (highest := max(tokens, default=0)) >= size:
        raise EngineError(f"{where}: this model has {size} tokens, and none is {highest}", "bad_request")


class CalledOffError(Exception):
    """A load or a warm-up ended early because it is no longer wanted."""


class Own(NamedTuple):
    """What the command line of a node says of its runners, and no order can change.

    `cache_folder`: of converted models. `trusts_code`: code that comes with a model may be run. `prefixes_bytes`: so
    much of what was read of conversations may be left on disk, in `prefixes_folder`. `cpu_dtype`: how weights are held
    on a processor, see `precision`; None: as it suits.
    """

    cache_folder: Path
    trusts_code: bool = False
    prefixes_folder: Path | None = None
    prefixes_bytes: int = 0
    cpu_dtype: Literal["stored", "float32"] | None = None


@dataclass(frozen=True, slots=True)
class Setting:
    """What an engine is told about its place before anything else. `threads` are those for matrix products.

    The last ones are as `Own` says.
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


@dataclass(frozen=True, slots=True)
class Loaded:
    """What a load came to: bytes of weights held, and a sentence on how they are held."""

    model_bytes: int
    note: str | None = None


@dataclass(frozen=True, slots=True)
class Piece:
    """A step of one task: text that it set free (may be empty), and tokens that it made (0: a chunk of prompt).

    `logprobs`, if they were asked for, are of the tokens whose text ends in this one.
    """

    text: str
    tokens: int
    kind: TextKind = "text"
    logprobs: tuple[Chosen, ...] = ()


@dataclass(frozen=True, slots=True)
class Result:
    """How a task ended; always the last thing an engine gives for it. `error` and `code` go with the reason error,
    `stopped_by` is the stop string that was found.
    """

    reason: FinishReason
    usage: Usage = field(default_factory=Usage)
    seed: int | None = None
    error: str | None = None
    code: str | None = None
    stopped_by: str | None = None


Made = Piece | ToolCall | Image | Result | Exception
"""What a step gives for a task. After a result, or what it failed with, nothing more comes for it."""


class Engine(Protocol):
    """One shard of one model. Calls come from one thread, in the order of this list.

    On rank 0 a task begins beside those at work, up to `seats` of them; `step` goes on with all.
    """

    @property
    def seats(self) -> int:
        """How many tasks may be at work."""

    @property
    def cache_bytes(self) -> int:
        """What is held of requests, also of those that are over."""
        ...

    def connect(self, ring: Sequence[str], rank: int) -> None:
        """Join the group whose ranks listen at `ring`, in order."""

    def load(self, model_path: Path, on_progress: Progress, cancelled: Cancelled) -> Loaded:
        """Read the weights of the shard. Raises CalledOffError."""

    def warmup(self, cancelled: Cancelled) -> None:
        """Run the path of a request once, on every rank of a group: prefill in chunks, decoding. As `load` raises."""

    def begin(self, task_id: str, params: GenerationParams, cancelled: Cancelled) -> None:
        """Take a task up (rank 0 only). What it raises is why it is refused, and then nothing comes for it."""

    def step(self) -> Iterable[tuple[str, Made]]:
        """Go on with the tasks at work (rank 0 only): what came of it, by task. What it raises ends them all."""

    def skip(self) -> None:
        """A task is not worked on (rank 0 only): let the other ranks, which were given it too, go on."""

    def follow(self) -> None:
        """Do this rank's part of the next task that it was given (other ranks only). Returns when it is over."""

    def close(self) -> None:
        """Let go of everything."""


Factory = Callable[[Setting, str], Engine]

ENGINES: Mapping[str, tuple[str, str]] = {
    "llamacpp": ("exo_cli.engine.inference.llamacpp.engine", "LlamaCppEngine"),
    "mlx": ("exo_cli.engine.inference.mlx.engine", "MlxEngine"),
    "scripted": ("exo_cli.engine.inference.scripted", "ScriptedEngine"),
}
_LIBRARIES = {"llamacpp": "xllamacpp"}
"""What an engine needs that only an extra brings."""


def engines_here() -> list[str]:
    """The engines that a runner on this machine can have: ours first, then those of other packages."""
    own = [name for name in ENGINES if name not in _LIBRARIES or find_spec(_LIBRARIES[name])]
    return [*own, *(name for name in plugged_engines() if name not in ENGINES)]


def engine_for(setting: Setting) -> Engine:
    """The engine that the instance names: `name`, or `name:argument`. Ours come before those of other packages.

    Raises:
        EngineError: there is no engine of that name, or its argument is wrong.
    """
    name, _, argument = setting.instance.engine.partition(":")
    factory: Factory
    if name in ENGINES:
        module, attribute = ENGINES[name]
        factory = getattr(import_module(module), attribute)
    elif (plugged := plugged_engines().get(name)) is not None:
        factory = plugged.load()
    else:
        raise EngineError(f"there is no engine {name!a} (known: {', '.join(engines_here())})", "no_engine")
    return factory(setting, argument)
