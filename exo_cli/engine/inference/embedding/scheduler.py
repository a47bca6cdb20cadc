"""Batch the inputs of all running requests by length."""

import base64
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from exo_cli.engine.core.chunks import Embeddings, Usage
from exo_cli.engine.inference import Cancelled, EngineError, EngineOutput, GenerationResult, TextDelta
from exo_cli.engine.inference.embedding.inputs import TokenizedInput

Array = np.ndarray[Any, Any]
_MAX_PADDING_FRACTION = 1 / 16
"""Of the token budget. More padding costs more than another forward pass."""


@dataclass(slots=True)
class EmbeddingRequest:
    """A running request. `vectors` holds the finished outputs by input index."""

    inputs: Sequence[TokenizedInput]
    cancelled: Cancelled
    dimensions: int | None = None
    cache_salt: str = ""
    vectors: dict[int, Array] = field(default_factory=dict[int, Array])
    started_at: float = field(default_factory=time.monotonic)

    def pending(self) -> list[tuple[int, int]]:
        """Return the length and index of each unfinished input."""
        return [(len(item.token_ids), index) for index, item in enumerate(self.inputs) if index not in self.vectors]


class EmbeddingScheduler:
    """Runs one padded batch per step, of at most `batch_tokens` tokens or else of a single input.

    Steps alternate between the oldest request and the smallest, so a query neither waits for a bulk job nor starves it.
    Inputs of similar length from any request of the same account fill the batch.
    """

    MAX_REQUESTS = 32

    def __init__(
        self, forward: Callable[[Sequence[TokenizedInput]], Array], batch_tokens: int, *, normalize: bool
    ) -> None:
        self._forward = forward
        self._batch_tokens = batch_tokens
        self._normalize = normalize
        self._requests = dict[str, EmbeddingRequest]()
        self._oldest_request_leads = False  # Batches are built around the oldest and the smallest request in turn.

    def add_request(self, task_id: str, request: EmbeddingRequest) -> None:
        self._requests[task_id] = request

    def step(self) -> Iterator[tuple[str, EngineOutput]]:
        """Run one batch. Yield the result of each finished request, and an empty delta as progress for the others."""
        cancelled_ids = [task_id for task_id, request in self._requests.items() if request.cancelled()]
        for task_id in cancelled_ids:
            del self._requests[task_id]
            yield task_id, GenerationResult("cancelled")
        if not self._requests:
            return
        batch = self._select_batch()
        vectors = self._forward([self._requests[task_id].inputs[index] for task_id, index in batch])
        for (task_id, index), vector in zip(batch, vectors, strict=True):
            self._requests[task_id].vectors[index] = vector
        batch_task_ids = dict.fromkeys(task_id for task_id, _ in batch)
        for task_id in batch_task_ids:
            if self._requests[task_id].pending():
                yield task_id, TextDelta("", 0)
            else:
                yield task_id, self._build_result(self._requests.pop(task_id))

    def _select_batch(self) -> list[tuple[str, int]]:
        """Return the next batch as (task ID, input index) pairs.

        The batch is built around one request, the lead. The lead's longest pending input sets the batch's width.
        The inputs of its account that need the least padding to that width fill the batch.
        """
        pending = {task_id: request.pending() for task_id, request in self._requests.items()}
        lead_id = self._choose_lead(pending)
        width = max(length for length, _ in pending[lead_id])
        candidates = list[tuple[int, int, str, int]]()  # (padding, priority, task ID, input index)
        for task_id, inputs in pending.items():
            if self._requests[task_id].cache_salt != self._requests[lead_id].cache_salt:
                continue
            priority = 0 if task_id == lead_id else 1  # Among inputs with equal padding, the lead's sort first.
            candidates += [(width - length, priority, task_id, index) for length, index in inputs if length <= width]
        candidates.sort()
        batch = list[tuple[str, int]]()
        total_padding = 0
        max_inputs = max(1, self._batch_tokens // width)
        for padding, _, task_id, index in candidates[:max_inputs]:
            total_padding += padding
            if total_padding > self._batch_tokens * _MAX_PADDING_FRACTION:
                break
            batch.append((task_id, index))
        return batch

    def _choose_lead(self, pending_inputs: dict[str, list[tuple[int, int]]]) -> str:
        """Return the task ID of the oldest request, or on every other call, of the request with the fewest inputs left.

        This way a short query does not wait for a bulk job, and a series of queries does not starve the bulk job.
        """
        self._oldest_request_leads = not self._oldest_request_leads
        if self._oldest_request_leads:
            return next(iter(pending_inputs))  # Requests are stored in order of arrival.
        return min(pending_inputs, key=lambda task_id: len(pending_inputs[task_id]))

    def _build_result(self, request: EmbeddingRequest) -> GenerationResult | EngineError:
        """Encode a finished request's vectors, cut to its `dimensions`, or return an error if any is not finite."""
        vectors = np.stack([request.vectors[index][: request.dimensions] for index in range(len(request.inputs))])
        if not np.isfinite(vectors).all():
            return EngineError("the model's output is not finite; its weights may be damaged")
        if self._normalize:
            vectors /= np.maximum(np.linalg.norm(vectors, axis=1, keepdims=True), 1e-12)
        embeddings = Embeddings(
            vectors=tuple(base64.b64encode(row.tobytes()).decode() for row in vectors.astype("<f4")),
            truncated=tuple(index for index, item in enumerate(request.inputs) if item.is_truncated),
            decoded=tuple(index for index, item in enumerate(request.inputs) if item.is_decoded),
        )
        n_tokens = sum(len(item.token_ids) for item in request.inputs)
        usage = Usage(prompt_tokens=n_tokens, seconds=time.monotonic() - request.started_at)
        return GenerationResult("stop", usage, embeddings=embeddings)
