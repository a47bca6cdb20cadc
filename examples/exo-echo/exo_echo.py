"""An engine that repeats the last message, one word per step. Replace `load` and `generate` to run a real model."""

import re
from collections.abc import Iterator, Sequence
from pathlib import Path

from exo_cli.api import (
    Cancelled,
    ChatParams,
    EngineConfig,
    EngineError,
    EngineOutput,
    GenerationParams,
    GenerationResult,
    LoadResult,
    Progress,
    TextDelta,
    Usage,
)


def generate(params: ChatParams, cancelled: Cancelled) -> Iterator[EngineOutput]:
    """Yield a request's tokens, and then exactly one result."""
    words = re.findall(r"\s*\S+", params.messages[-1].content)
    answer = words[: params.sampling.max_tokens]
    for word in answer:
        if cancelled():
            yield GenerationResult("cancelled")
            return
        yield TextDelta(word, tokens=1)
    usage = Usage(prompt_tokens=len(words), tokens=len(answer))
    yield GenerationResult("stop" if answer == words else "length", usage)


class EchoEngine:
    """The runner calls `load` and `warmup` once, and then `step` for as long as any request runs."""

    max_concurrent_requests = 4  # The runner queues the rest.
    cache_bytes = 0

    def __init__(self, config: EngineConfig, argument: str) -> None:
        if argument:  # the text after the colon in `--engine echo:TEXT`
            raise EngineError("the echo engine takes no argument")
        self._n_layers = config.shard.n_layers
        self._requests: dict[str, Iterator[EngineOutput]] = {}

    def load(self, model_path: Path, on_progress: Progress, cancelled: Cancelled) -> LoadResult:
        """Read the weights, which exo has downloaded to `model_path`. An echo needs none."""
        on_progress(self._n_layers, self._n_layers)
        return LoadResult(model_bytes=0)

    def warmup(self, cancelled: Cancelled) -> None:
        """Do whatever would otherwise delay the first request."""

    def add_request(self, task_id: str, params: GenerationParams, cancelled: Cancelled) -> None:
        if not isinstance(params, ChatParams) or not params.messages:
            raise EngineError("the echo engine needs a chat message", "bad_request")  # This fails only the request.
        self._requests[task_id] = generate(params, cancelled)

    def step(self) -> Iterator[tuple[str, EngineOutput]]:
        """Advance every request by one token. Between steps, the runner admits new requests."""
        for task_id, outputs in list(self._requests.items()):
            output = next(outputs)
            if isinstance(output, GenerationResult):
                del self._requests[task_id]
            yield task_id, output

    def close(self) -> None:
        self._requests.clear()

    # These coordinate the ranks of a split model. A plugin's instance has one rank.

    def connect(self, ring: Sequence[str], rank: int) -> None:
        raise EngineError("the echo engine cannot be split")

    def follow(self) -> None:
        raise EngineError("the echo engine cannot be split")

    def skip(self) -> None:
        """No other rank waits for the skipped request."""
