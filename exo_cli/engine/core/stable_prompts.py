"""Render a request like the turn that it extends, so that its prompt still matches the prefix cache.

A turn is a request and its reply. A later request *extends* it if it starts with the turn's messages and that reply.
The only text that is kept, in memory, is that of tools and replies.
"""

from collections import OrderedDict
from collections.abc import Sequence
from datetime import datetime
from hashlib import blake2b
from typing import NamedTuple

from exo_cli.engine.core.fair_share import is_background
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.lib.schema_defaults import equals_except_defaults
from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.core.tools import Tool

MAX_TURNS = 4096
MAX_KEPT_CHARS = 1 << 24
"""The limit on the tools and replies of all turns together."""


class _Turn(NamedTuple):
    """The time and tools in a turn's prompt, and its reply. Successive turns share equal `tools`.

    `generated_text` is the reply with the model's own markup. Without that, the reply is not kept.
    """

    time: str
    tools: tuple[Tool, ...]
    reply: ChatMessage | None
    generated_text: str
    tool_chars: int
    reply_chars: int


class PromptStabilizer:
    """The recent turns, least recently used first. Of turns with equal messages and replies, the latest is kept."""

    def __init__(self) -> None:
        self._turns = OrderedDict[bytes, _Turn]()

    def stabilize(self, request: ChatParams, model_id: str, now: str) -> ChatParams:
        """Return the request with the time, the withdrawn tools and the generated replies of the turns that it extends.

        `now` is the local time in ISO 8601. It replaces a time of another day.
        """
        request = copy_with(request, {"prompt_time": now})
        if _must_be_repeatable(request):
            return request
        keys = _digest_turns(request.messages, model_id, request.cache_salt)
        replies = [message for message in request.messages if message.role == "assistant"]
        turns = [(self._turns[key], reply) for key, reply in zip(keys, replies, strict=True) if key in self._turns]
        if not turns:
            return request
        latest, _ = turns[-1]
        if datetime.fromisoformat(latest.time).date() == datetime.fromisoformat(now).date():
            request = copy_with(request, {"prompt_time": latest.time})
        if _only_withdraws(latest.tools, request.listed_tools):
            request = copy_with(request, {"kept_tools": latest.tools, "only_offered_tools": True})
        generated_replies = dict[str, str]()
        for turn, reply in turns:
            if _is_unchanged(reply, turn):  # Of equal replies, the first decides, so that no later one changes it.
                generated_replies.setdefault(digest_message(reply), turn.generated_text)
        return copy_with(request, {"generated_replies": generated_replies})

    def record(self, request: ChatParams, model_id: str, reply: ChatMessage, generated_text: str) -> None:
        """Remember a stabilized request and its reply. Its messages must be those that the client sent."""
        *earlier_keys, key = _digest_turns([*request.messages, reply], model_id, request.cache_salt)
        tools = request.listed_tools
        for earlier_key in earlier_keys:
            if earlier := self._turns.get(earlier_key):
                self._turns.move_to_end(earlier_key)
                if earlier.tools is not tools and earlier.tools == tools:
                    tools = earlier.tools
        self._turns.pop(key, None)
        if _must_be_repeatable(request):  # Its conversation will not use the text, and a batch has much of it.
            generated_text = ""
        reply_chars = 2 * len(generated_text)  # The reply's fields have about the same text again.
        kept_reply = reply if generated_text else None
        turn = _Turn(request.prompt_time, tools, kept_reply, generated_text, len(repr(tools)), reply_chars)
        if turn.tool_chars + turn.reply_chars <= MAX_KEPT_CHARS:  # Otherwise it would displace all others.
            self._turns[key] = turn
            self._evict()

    def _evict(self) -> None:
        """Keep the most recently used turns that fit within the limits."""
        n_kept = n_chars = 0
        counted_tools = set[int]()
        for turn in reversed(self._turns.values()):
            n_chars += turn.reply_chars
            if id(turn.tools) not in counted_tools:
                counted_tools.add(id(turn.tools))
                n_chars += turn.tool_chars
            if n_kept == MAX_TURNS or n_chars > MAX_KEPT_CHARS:
                break
            n_kept += 1
        while len(self._turns) > n_kept:
            self._turns.popitem(last=False)


def digest_message(message: ChatMessage) -> str:
    """Return a message's key in `ChatParams.generated_replies`."""
    return blake2b(message.model_dump_json().encode(), digest_size=16).hexdigest()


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


def _is_unchanged(returned: ChatMessage, turn: _Turn) -> bool:
    """Return whether a reply with the turn's text and call IDs also has its reasoning and arguments.

    Clients may trim a text, serialize arguments anew, and fill in the defaults of a tool's schema.
    """
    if turn.reply is None or (returned.reasoning or "").strip() != (turn.reply.reasoning or "").strip():
        return False
    for call, generated in zip(returned.calls, turn.reply.calls, strict=True):
        schema = next((tool.parameters for tool in turn.tools if tool.name == call.name), {})
        if call.name != generated.name or not equals_except_defaults(call.arguments, generated.arguments, schema):
            return False
    return True
