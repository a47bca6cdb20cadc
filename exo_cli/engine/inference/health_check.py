"""The minimal request with which an engine shows that it can still answer, and the failures that call for it."""

from collections.abc import Iterable
from typing import Protocol, runtime_checkable

from exo_cli.engine.core.sampling import Sampling
from exo_cli.engine.core.tasks import ChatMessage, ChatParams, EmbeddingParams
from exo_cli.engine.inference import Cancelled, EngineError, EngineOutput, GenerationResult

INVALID_OUTPUT = "invalid_output"
"""The code of an error that also spoils the text which the client has already received."""
MINIMAL_CHAT = ChatParams(
    messages=(ChatMessage(role="user", content="Hello"),),
    sampling=Sampling(temperature=0, max_tokens=2),
    raw=True,
    top_logprobs=0,
    benchmark=True,
)
"""It needs no template and leaves the prefix cache alone. Its logprobs show whether the logits are finite."""
_TASK_ID = "health-check"
_KNOWN_CAUSE_CODES = frozenset({"bad_request", "bad_template", "context_overflow", "unsupported", "group_lost"})


@runtime_checkable
class CheckableEngine(Protocol):
    """An optional part of an `Engine`. After a suspect failure, rank 0 is checked as soon as no task runs."""

    def check_health(self, cancelled: Cancelled) -> None:
        """Run a minimal request, and raise its error. That fails the runner."""


class _TaskScheduler[ParamsT](Protocol):
    def add_request(self, task_id: str, params: ParamsT, cancelled: Cancelled) -> None: ...

    def step(self) -> Iterable[tuple[str, EngineOutput]]: ...


def is_suspect(output: EngineOutput) -> bool:
    """Return whether an output is an error of unknown cause, which may mean that the engine itself is broken."""
    if isinstance(output, EngineError):
        return output.code not in _KNOWN_CAUSE_CODES
    return isinstance(output, Exception)


def build_minimal_embedding(*, is_reranker: bool) -> EmbeddingParams:
    """Return the minimal request for an embedding or reranking model."""
    return EmbeddingParams(inputs=("a",), query="a" if is_reranker else None)


def run_request[ParamsT](scheduler: _TaskScheduler[ParamsT], params: ParamsT, cancelled: Cancelled) -> None:
    """Run a request to its end, and raise its error if it fails. Leftover outputs of other tasks are discarded."""
    scheduler.add_request(_TASK_ID, params, cancelled)
    while True:
        # `dict` keeps only each task's last output of the step. That suffices, since nothing follows a result or error.
        output = dict(scheduler.step()).get(_TASK_ID)
        if isinstance(output, Exception):
            raise output
        if isinstance(output, GenerationResult):
            return
