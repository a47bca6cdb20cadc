"""Render a request like the turn that it extends, so that its prompt still matches the prefix cache.

A turn is a request and its reply. A later request *extends* it if it starts with the turn's messages and that reply.
The only text that is kept, in memory, is that of tools and tool calls.
"""

from collections import OrderedDict
from collections.abc import Sequence
from datetime import datetime
from hashlib import blake2b
from typing import NamedTuple

from exo_cli.engine.core.fair_share import is_background
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.lib.schema_defaults import adds_only_defaults
from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.core.tools import Tool, ToolCall

MAX_TURNS = 4096
MAX_KEPT_CHARS = 1 << 24
"""The limit on the tools and tool calls of all turns together."""


class _Turn(NamedTuple):
    """The time and tools in a turn's prompt, and the calls in its reply. Successive turns share equal `tools`."""

    time: str
    tools: tuple[Tool, ...]
    calls: tuple[ToolCall, ...]
    tool_chars: int
    call_chars: int


class PromptStabilizer:
    """The recent turns, least recently used first. Of turns with equal messages and replies, the latest is kept."""

    def __init__(self) -> None:
        self._turns = OrderedDict[bytes, _Turn]()

    def stabilize(self, request: ChatParams, model_id: str, now: str) -> ChatParams:
        """Return the request with the time, the withdrawn tools and the generated calls of the turns that it extends.

        `now` is the local time in ISO 8601. It replaces a time of another day.
        """
        request = copy_with(request, {"prompt_time": now})
        if _must_be_repeatable(request):
            return request
        keys = _digest_turns(request.messages, model_id, request.cache_salt)
        turns = [self._turns[key] for key in keys if key in self._turns]
        if not turns:
            return request
        latest = turns[-1]
        if datetime.fromisoformat(latest.time).date() == datetime.fromisoformat(now).date():
            request = copy_with(request, {"prompt_time": latest.time})
        if _only_withdraws(latest.tools, request.listed_tools):
            request = copy_with(request, {"kept_tools": latest.tools, "only_offered_tools": True})
        return copy_with(request, {"restored_calls": _restore_calls(request, turns)})

    def record(self, request: ChatParams, model_id: str, text: str, calls: Sequence[ToolCall]) -> None:
        """Remember a stabilized request and its reply. Its messages must be those that the client sent."""
        reply = ChatMessage(role="assistant", content=text, calls=tuple(calls))
        *earlier_keys, key = _digest_turns([*request.messages, reply], model_id, request.cache_salt)
        tools = request.listed_tools
        for earlier_key in earlier_keys:
            if earlier := self._turns.get(earlier_key):
                self._turns.move_to_end(earlier_key)
                if earlier.tools is not tools and earlier.tools == tools:
                    tools = earlier.tools
        self._turns.pop(key, None)
        turn = _Turn(request.prompt_time, tools, reply.calls, len(repr(tools)), len(repr(calls)))
        if turn.tool_chars + turn.call_chars <= MAX_KEPT_CHARS:  # Otherwise it would displace all others.
            self._turns[key] = turn
            self._evict()

    def _evict(self) -> None:
        """Keep the most recently used turns that fit within the limits."""
        n_kept = n_chars = 0
        counted_tools = set[int]()
        for turn in reversed(self._turns.values()):
            n_chars += turn.call_chars
            if id(turn.tools) not in counted_tools:
                counted_tools.add(id(turn.tools))
                n_chars += turn.tool_chars
            if n_kept == MAX_TURNS or n_chars > MAX_KEPT_CHARS:
                break
            n_kept += 1
        while len(self._turns) > n_kept:
            self._turns.popitem(last=False)


def _digest_turns(messages: Sequence[ChatMessage], model_id: str, cache_salt: str) -> list[bytes]:
    """Return a digest of the conversation up to each reply.

    A reply counts by what clients send back unchanged: its text and the IDs of its calls.
    """
    hasher = blake2b(ascii((model_id, cache_salt)).encode(), digest_size=16)
    digests = list[bytes]()
    for message in messages:
        if message.role == "assistant":
            hasher.update(ascii((message.content.strip(), [call.id for call in message.calls])).encode())
            digests.append(hasher.digest())
        else:
            hasher.update(message.model_dump_json().encode())
    return digests


def _must_be_repeatable(request: ChatParams) -> bool:
    """Return whether a request is seeded, greedy or part of a batch, so that no other may influence its answer."""
    sampling = request.sampling
    is_greedy = sampling.temperature == 0 or sampling.top_k == 1
    return is_greedy or sampling.seed is not None or is_background(request.client_id)


def _only_withdraws(earlier: Sequence[Tool], tools: Sequence[Tool]) -> bool:
    """Return whether `tools` are fewer than the `earlier` ones, and all among them."""
    earlier_by_name = {tool.name: tool for tool in earlier}
    return len(tools) < len(earlier) and all(earlier_by_name.get(tool.name) == tool for tool in tools)


def _restore_calls(request: ChatParams, turns: Sequence[_Turn]) -> tuple[tuple[ToolCall, ToolCall], ...]:
    """Pair each call of a request to which the client has only added defaults with the call that was generated."""
    returned_calls = {(call.id, call.name): call for message in request.messages for call in message.calls}
    pairs = list[tuple[ToolCall, ToolCall]]()
    for turn in turns:
        for generated in turn.calls:
            returned = returned_calls.get((generated.id, generated.name))
            tool = next((tool for tool in turn.tools if tool.name == generated.name), None)
            if returned and tool and adds_only_defaults(returned.arguments, generated.arguments, tool.parameters):
                pairs.append((returned, generated))
    return tuple(pairs)
