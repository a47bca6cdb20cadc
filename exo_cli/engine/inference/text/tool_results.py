"""Put each tool result where a chat template expects it.

The APIs pair a result with its call by ID, but most templates show no ID, so a model pairs them by position.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.tasks import ChatMessage
from exo_cli.engine.core.tools import ToolCall

_NO_RESULT = "No result."
_UNKNOWN_CALL = ToolCall(id="unknown", name="unknown")


class _Step(NamedTuple):
    """Consecutive assistant messages, and the other messages up to the next one."""

    replies: list[ChatMessage]
    responses: list[ChatMessage]


def pair_results(messages: Sequence[ChatMessage]) -> list[ChatMessage]:
    """Return the conversation with a unique ID for each call, and one result per call right after it, in call order.

    A call without a result gets a placeholder. A result whose call is in an earlier step, or nowhere, stays in place
    after a call of its own. Each step depends only on those before it, so appending one keeps the prompt's prefix.
    """
    paired = list[ChatMessage]()
    earlier_calls = dict[str | None, ToolCall]()
    used_ids = set[str]()

    def assign_id(call: ToolCall) -> ToolCall:
        call_id = call.id
        while call_id in used_ids:
            call_id = f"{call_id}-{len(used_ids)}"
        used_ids.add(call_id)
        return copy_with(call, {"id": call_id})

    for step in _split_steps(messages):
        calls = [call for reply in step.replies for call in reply.calls]
        call_indexes = _match_results(calls, step.responses, earlier_calls)
        earlier_calls.update((call.id, call) for call in calls)
        texts: list[list[str]] = [[] for _ in calls]
        for position, call_index in call_indexes.items():
            texts[call_index].append(step.responses[position].content)

        replies = [copy_with(reply, {"calls": tuple(map(assign_id, reply.calls))}) for reply in step.replies]
        paired += replies
        for call, parts in zip((call for reply in replies for call in reply.calls), texts, strict=True):
            paired.append(ChatMessage(role="tool", content="\n\n".join(parts or [_NO_RESULT]), call_id=call.id))
        for position, message in enumerate(step.responses):
            if message.role != "tool":
                paired.append(message)
            elif position not in call_indexes:
                call = assign_id(earlier_calls.get(message.call_id, _UNKNOWN_CALL))
                paired.append(ChatMessage(role="assistant", content="", calls=(call,)))
                paired.append(copy_with(message, {"call_id": call.id}))
    return paired


def _split_steps(messages: Sequence[ChatMessage]) -> Iterator[_Step]:
    step = _Step([], [])
    for message in messages:
        if message.role != "assistant":
            step.responses.append(message)
            continue
        if step.responses:
            yield step
            step = _Step([], [])
        step.replies.append(message)
    yield step


def _match_results(
    calls: Sequence[ToolCall], responses: Sequence[ChatMessage], earlier_calls: Mapping[str | None, ToolCall]
) -> dict[int, int]:
    """Map the position of each result in `responses` that answers one of `calls` to that call's index.

    Calls with one ID are answered in order, and the last of them takes any further results. Results with an ID that no
    call has had answer the remaining calls in order.
    """
    indexes_by_id = dict[str | None, list[int]]()
    for index, call in enumerate(calls):
        indexes_by_id.setdefault(call.id, []).append(index)
    matches = dict[int, int]()
    unknown_positions = list[int]()
    for position, message in enumerate(responses):
        if message.role != "tool":
            continue
        if indexes := indexes_by_id.get(message.call_id):
            matches[position] = indexes.pop(0) if len(indexes) > 1 else indexes[0]
        elif message.call_id not in earlier_calls:
            unknown_positions.append(position)
    unanswered = sorted(set(range(len(calls))).difference(matches.values()))
    return matches | dict(zip(unknown_positions, unanswered, strict=False))
