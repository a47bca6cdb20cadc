"""Recognize a conversation from digests of its messages, even after the client has changed some.

A turn is one request of a conversation. Comparing it with the previous turn explains a prefix cache miss.
A request is a "branch" if the client replaced the end of the conversation, e.g. by regenerating an earlier answer.
A message of the previous turn "recurs" if the new request contains it too.
"""

from collections import Counter, OrderedDict
from collections.abc import Sequence
from dataclasses import dataclass
from hashlib import blake2b
from typing import NamedTuple

from exo_cli.engine.core.cache_misses import ClientChange, PreviousTurn, RunnerChange
from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.chunks import Finish
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.prompt_checksums import PromptChecksums
from exo_cli.engine.core.state import State, is_serving
from exo_cli.engine.core.tasks import ChatParams, count_system_messages
from exo_cli.engine.core.tools import ToolCall

MAX_CONVERSATIONS = 1024
_TEMPLATE_OPTIONS = {"think", "reasoning_effort", "template_kwargs", "tool_choice", "several_calls", "json_schema"}


def _digest(text: str) -> bytes:
    return blake2b(text.encode(errors="replace"), digest_size=16).digest()


def _digest_reply(text: str, calls: Sequence[ToolCall]) -> bytes | None:
    """Identify an assistant message by a part that clients send back unchanged: its text, or else its first call."""
    key = text.strip() or (calls[0].id if calls else "")
    return _digest(key) if key else None


@dataclass(frozen=True, slots=True)
class Conversation:
    """Digests of the parts of a request from which its prompt is rendered.

    Attributes:
        sizes: The characters in each message's text and tool arguments.
        n_system: How many messages form its system prompt.
        replies: The index of each assistant message but a final prefill, with the digest that identifies it.
    """

    tools: bytes
    options: bytes
    messages: tuple[bytes, ...]
    sizes: tuple[int, ...]
    n_system: int
    replies: tuple[tuple[int, bytes | None], ...]
    cache_salt: str

    def digest_prefixes(self) -> list[bytes]:
        """Return one running digest per message, which covers the salt, the tools and all messages up to that one."""
        hasher = blake2b(self.cache_salt.encode() + self.tools, digest_size=16)
        digests = list[bytes]()
        for message in self.messages:
            hasher.update(message)
            digests.append(hasher.digest())
        return digests


def digest_conversation(request: ChatParams) -> Conversation:
    """Hash a request's tools, its template options and each of its messages."""
    messages = request.messages
    replies = list[tuple[int, bytes | None]]()
    for index, message in enumerate(messages[:-1]):  # A final assistant message is a prefill, not a reply.
        if message.role == "assistant":
            replies.append((index, _digest_reply(message.content, message.calls)))
    return Conversation(
        tools=_digest(repr(request.listed_tools)),
        options=_digest(repr(request.model_dump(include=_TEMPLATE_OPTIONS))),
        messages=tuple(_digest(message.model_dump_json()) for message in messages),
        sizes=tuple(len(message.content) + sum(len(call.arguments) for call in message.calls) for message in messages),
        n_system=count_system_messages(messages),
        replies=tuple(replies),
        cache_salt=f"{request.cache_salt}{request.history_tag or ''}",  # Both keep prefixes apart.
    )


class Destination(NamedTuple):
    """Where a request runs.

    Attributes:
        processes: The node incarnation and the attempt of each runner, which change when the model is loaded again.
        replica_ids: The instances that serve the model at this time.
    """

    model_id: str
    instance_id: str
    processes: tuple[tuple[int | None, int | None], ...]
    replica_ids: frozenset[str]
    needs_checkpoints: bool


def _describe_destination(state: State, instance: Instance) -> Destination:
    """Record an instance's current processes and its model's replicas, to detect a later reload or rerouting."""
    model_id = instance.served_card.model_id
    processes = list[tuple[int | None, int | None]]()
    for shard in instance.shards:
        node = state.nodes.get(shard.node_id)
        runner = state.runners.get(shard.runner_id)
        processes.append((node.incarnation if node else None, runner.attempt if runner else None))
    replica_ids = frozenset(
        other.instance_id
        for other in state.instances.values()
        if other.served_card.model_id == model_id and is_serving(state, other)
    )
    return Destination(
        model_id, instance.instance_id, tuple(processes), replica_ids, _needs_checkpoints(instance.model_card)
    )


def _needs_checkpoints(card: ModelCard) -> bool:
    """Return whether a model has recurrent or sliding-window layers, whose cache cannot rewind to any token."""
    if card.gguf_layout is not None:
        return not card.gguf_layout.is_trimmable
    layers = card.layout.specs if card.layout else ()
    has_recurrent_layer = any(layer.state_size or layer.conv_size for layer in layers)
    return has_recurrent_layer or any(layer.attention.window for layer in layers if layer.attention)


class Turn(NamedTuple):
    """A running request, and the one that it follows."""

    conversation: Conversation
    destination: Destination
    previous: PreviousTurn | None


@dataclass(frozen=True, slots=True)
class _FinishedTurn:
    task_id: str
    conversation: Conversation
    reply: bytes | None
    destination: Destination
    prompt_tokens: int
    reply_tokens: int
    checksums: PromptChecksums


class _Match(NamedTuple):
    """How a request relates to an earlier one.

    Attributes:
        n_common: The length of their common prefix, in messages.
        recurring_chars: The size of the earlier request's messages and reply that recur after the common prefix.
        first_new_index: The index of the first message that was added since. The earlier reply counts as added.
        reply_chars: The size of the earlier reply, if it recurs after the common prefix.
        is_branch: Whether the client replaced the end of the conversation, instead of extending or editing it.
    """

    n_common: int
    recurring_chars: int
    has_same_tools: bool
    first_new_index: int
    reply_chars: int
    is_branch: bool

    @property
    def similarity(self) -> tuple[int, int, bool]:
        return self.n_common, self.recurring_chars, self.has_same_tools


class _Candidate(NamedTuple):
    match: _Match
    turn: _FinishedTurn


class ConversationHistory:
    """The latest finished request of each recent conversation."""

    def __init__(self) -> None:
        self._turns = OrderedDict[str, _FinishedTurn]()

    def start_turn(self, request: ChatParams, state: State, instance: Instance) -> Turn:
        """Digest a request and link it to its previous turn. A request without an assistant message has none."""
        conversation = digest_conversation(request)
        destination = _describe_destination(state, instance)
        best = self._find_best_match(conversation, destination.model_id)
        previous = _describe_previous_turn(best, conversation, destination) if best else None
        return Turn(conversation, destination, previous)

    def _find_best_match(self, conversation: Conversation, model_id: str) -> _Candidate | None:
        """Return the finished turn of this account and model that best matches the conversation, if any."""
        if not conversation.replies:
            return None  # A request without an assistant message is the first turn of its conversation.
        message_digests = set(conversation.messages)
        reply_index_by_digest = {digest: index for index, digest in conversation.replies}
        candidates = list[_Candidate]()
        for turn in reversed(self._turns.values()):  # The most recent one wins a tie.
            if turn.conversation.cache_salt != conversation.cache_salt:
                continue
            if turn.destination.model_id != model_id or not _has_overlap(turn, message_digests, reply_index_by_digest):
                continue
            if match := _match_turn(turn, conversation, reply_index_by_digest):
                candidates.append(_Candidate(match, turn))
        if not candidates:
            return None
        return max(candidates, key=lambda candidate: candidate.match.similarity)

    def record(self, turn: Turn, finish: Finish, text: str, calls: Sequence[ToolCall]) -> None:
        """Store a successful turn, with the text and calls of its reply, as its conversation's latest.

        The previous turn is dropped. If the new turn is a branch, both are kept, as the client may continue either.
        """
        if finish.prompt_checksums is None or finish.reason not in {"stop", "length"}:
            return
        if turn.previous is not None:
            branches_off_previous_turn = turn.previous.is_branch
            if not branches_off_previous_turn:
                self._turns.pop(turn.previous.task_id, None)
        self._turns[finish.task_id] = _FinishedTurn(
            finish.task_id,
            turn.conversation,
            _digest_reply(text, calls),
            turn.destination,
            finish.usage.prompt_tokens,
            finish.usage.tokens,
            finish.prompt_checksums,
        )
        while len(self._turns) > MAX_CONVERSATIONS:
            self._turns.popitem(last=False)


def _describe_previous_turn(best: _Candidate, conversation: Conversation, destination: Destination) -> PreviousTurn:
    """Describe the finished turn that a request follows, and what has changed since."""
    match, turn = best
    # A message was edited if the common prefix ends before either conversation does.
    is_edited = match.n_common < min(len(turn.conversation.messages), len(conversation.messages))
    return PreviousTurn(
        task_id=turn.task_id,
        prompt_tokens=turn.prompt_tokens,
        checksums=turn.checksums,
        client_change=_find_client_change(turn.conversation, conversation, is_edited=is_edited),
        runner_change=_find_runner_change(turn.destination, destination),
        message=match.n_common + 1 if is_edited else 0,  # The first edited message, counted from 1.
        new_chars=sum(conversation.sizes[match.first_new_index :]),
        reply_tokens=turn.reply_tokens,
        reply_chars=match.reply_chars,
        is_branch=match.is_branch,
        needs_checkpoints=destination.needs_checkpoints,
    )


def _has_overlap(turn: _FinishedTurn, digests: set[bytes], reply_indexes: dict[bytes | None, int]) -> bool:
    """Return whether a request contains the turn's reply or any of its non-system messages. A cheap prefilter."""
    earlier = turn.conversation
    return turn.reply in reply_indexes or not digests.isdisjoint(earlier.messages[earlier.n_system :])


def _match_turn(
    turn: _FinishedTurn, request: Conversation, reply_index_by_digest: dict[bytes | None, int]
) -> _Match | None:
    """Compare a new request with a finished turn. Return None if the request does not continue that conversation.

    Example: the turn had the messages [system, Q1, A1, Q2] and got the reply A2. The request is [system, edited Q1, A1,
    Q2, A2, Q3]. The common prefix is [system]. A1, Q2 and A2 recur after it, and the new messages start at A2.
    """
    n_common = _count_common_prefix(turn.conversation.messages, request.messages)
    old_tail = turn.conversation.messages[n_common:]

    # Every index below is a position in the request.
    recurring_indexes = _find_recurring(old_tail, request.messages, start=n_common)
    first_new_index = max(recurring_indexes) + 1 if recurring_indexes else n_common
    turn_reply_index = reply_index_by_digest.get(turn.reply) if turn.reply else None
    reply_chars = 0
    if turn_reply_index is not None and turn_reply_index >= n_common:
        reply_chars = request.sizes[turn_reply_index]
        recurring_indexes.add(turn_reply_index)
        first_new_index = max(first_new_index, turn_reply_index)

    first_change_is_reply = any(index == n_common for index, _ in request.replies)
    is_branch = _is_branch(len(old_tail), len(recurring_indexes), first_change_is_reply=first_change_is_reply)
    if is_branch and n_common <= request.n_system:
        return None  # The request has replaced everything after the system prompt.
    return _Match(
        n_common=n_common,
        recurring_chars=sum(request.sizes[index] for index in recurring_indexes),
        has_same_tools=turn.conversation.tools == request.tools,
        first_new_index=first_new_index,
        reply_chars=reply_chars,
        is_branch=is_branch,
    )


def _count_common_prefix(earlier: Sequence[bytes], messages: Sequence[bytes]) -> int:
    n_common = 0
    for old, new in zip(earlier, messages, strict=False):
        if old != new:
            break
        n_common += 1
    return n_common


def _is_branch(n_old_tail: int, n_recurring: int, *, first_change_is_reply: bool) -> bool:
    """Return whether a request replaced the end of the conversation, instead of extending or editing it.

    The previous turn has `n_old_tail` messages from the first changed message onward. `n_recurring` counts those that
    the request still contains, plus the turn's reply if it recurs. An edit keeps most of them, and a branch drops most.
    """
    if n_old_tail == 0:
        return False
    if first_change_is_reply:
        # After regenerating an answer, the user may repeat the same questions. So exactly half is still a branch.
        return n_recurring <= n_old_tail / 2
    return n_recurring < n_old_tail / 2


def _find_recurring(earlier: Sequence[bytes], messages: Sequence[bytes], start: int) -> set[int]:
    """Return the indexes, from `start` on, of the `messages` found in `earlier`. An earlier one matches only once."""
    unmatched = Counter(earlier)
    indexes = set[int]()
    for index in range(start, len(messages)):
        if unmatched.get(messages[index]):
            unmatched[messages[index]] -= 1
            indexes.add(index)
    return indexes


def _find_client_change(old: Conversation, new: Conversation, *, is_edited: bool) -> ClientChange | None:
    if old.tools != new.tools:
        return "tools_changed"
    if is_edited:
        return "message_changed"
    return "options_changed" if old.options != new.options else None


def _find_runner_change(old: Destination, new: Destination) -> RunnerChange | None:
    """Return what changed between two turns: the model was reloaded, another replica serves it, or None."""
    if old.instance_id == new.instance_id:
        return None if old.processes == new.processes else "reloaded"
    have_coexisted = old.instance_id in new.replica_ids or new.instance_id in old.replica_ids
    return "other_replica" if have_coexisted else "reloaded"
