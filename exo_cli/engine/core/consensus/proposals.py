"""Tracking of requests that are waiting for command results."""

from dataclasses import dataclass, field

from exo_cli.engine.core.consensus.context import ReplicaContext
from exo_cli.engine.core.consensus.effects import ClientResponse, Effects, JournalEntry, Now
from exo_cli.engine.core.consensus.reports import Reporter
from exo_cli.engine.core.errors import Rejection
from exo_cli.engine.core.protocol.commands import Submission
from exo_cli.engine.core.protocol.messages import MAX_HINT_CHARS, CommandResult, ErrorResponse, SubmitResponse

MAX_CACHED_RESULTS = 4096
# Rejections that are not cached, because a retry may succeed.
_TRANSIENT_CODES = frozenset({"read_only", "unavailable"})


@dataclass(slots=True)
class PendingRequest:
    """A local client's command or a peer's batch of commands, with the results so far."""

    reply_to: object
    submissions: tuple[Submission, ...]
    deadline: float
    is_peer: bool
    results: dict[str, CommandResult] = field(default_factory=dict[str, CommandResult])

    @property
    def command_ids(self) -> list[str]:
        return [submission.command_id for submission in self.submissions]


class PendingProposals:
    """Matches command results to pending requests, and responds to each request exactly once."""

    def __init__(self, context: ReplicaContext, reporter: Reporter) -> None:
        self._context = context
        self._reporter = reporter
        self._pending: list[PendingRequest] = []
        self._result_cache: dict[str, tuple[object, ...]] = {}  # by command ID; see `_pack_result`

    def cached_result(self, command_id: str) -> CommandResult | None:
        values = self._result_cache.get(command_id)
        return None if values is None else _restore_result(values)

    def register(self, request: PendingRequest) -> None:
        """Track a request until all of its commands are answered or its deadline passes."""
        self._pending.append(request)

    def resolve(self, result: CommandResult, effects: Effects) -> None:
        """Deliver a command's result to every request waiting for it, and cache it for retries."""
        self._reporter.acknowledge(result)
        if result.refusal is None or result.refusal.code not in _TRANSIENT_CODES:
            self._result_cache[result.command_id] = _pack_result(result)
        if len(self._result_cache) > MAX_CACHED_RESULTS:
            del self._result_cache[next(iter(self._result_cache))]  # the oldest
        for request in list(self._pending):
            if result.command_id not in request.command_ids:
                continue
            request.results[result.command_id] = result
            if len(request.results) == len(request.command_ids):
                self._pending.remove(request)
                self._respond(request, effects)

    def _respond(self, request: PendingRequest, effects: Effects) -> None:
        results = tuple(request.results[command_id] for command_id in request.command_ids)
        if request.is_peer:
            self._context.reply(request.reply_to, SubmitResponse(answers=results), effects)
        else:
            effects.responses.append(ClientResponse(request.reply_to, results[0]))

    def handle_master_response(self, response: SubmitResponse, now: Now, effects: Effects) -> None:
        """Deliver the master's final results for forwarded commands. The others stay in the outbox, to be retried."""
        follower = self._context.follower
        resolved_ids = set[str]()
        for result in response.answers:
            rejection = result.refusal if result.status == "refused" else None
            if rejection is not None:
                effects.journal.append(JournalEntry("refused", {"code": rejection.code, "reason": rejection.reason}))
            is_master_log_unwritable = rejection is not None and rejection.code == "read_only"
            if is_master_log_unwritable and result.command_id in self._reporter.in_flight:
                follower.delay_submit(now)  # This is one of this node's status reports, so retry it later.
            elif result.status != "unknown":
                resolved_ids.add(result.command_id)
        follower.outbox = [submission for submission in follower.outbox if submission.command_id not in resolved_ids]
        for result in response.answers:
            if result.command_id in resolved_ids:
                self.resolve(result, effects)

    def expire(self, now: Now, effects: Effects) -> None:
        """Respond with "unknown" to timed-out requests. The commands may still commit, and are safe to retry."""
        expired = [request for request in self._pending if now.seconds > request.deadline]
        for request in expired:
            self._pending.remove(request)
            for command_id in request.command_ids:
                request.results.setdefault(command_id, CommandResult(command_id=command_id, status="unknown"))
                self._context.follower.drop_submission(command_id)
            self._respond(request, effects)

    def discard_results_after(self, index: int) -> None:
        """On becoming master, drop cached results that the local log, which ends at `index`, does not contain."""
        kept: dict[str, tuple[object, ...]] = {}
        for command_id, values in self._result_cache.items():
            logged_index = _restore_result(values).index
            if logged_index is not None and logged_index <= index:
                kept[command_id] = values
        self._result_cache = kept

    def step_down(self, effects: Effects) -> list[Submission]:
        """Reject pending peer requests, and return local clients' commands for forwarding to the new master."""
        peer_requests = [request for request in self._pending if request.is_peer]
        self._pending = [request for request in self._pending if not request.is_peer]
        rejection = ErrorResponse(code="not_master", reason="this node is no longer the master")
        for request in peer_requests:
            self._context.reply(request.reply_to, rejection, effects)
        self._result_cache.clear()  # another master may have decided otherwise
        return [submission for request in self._pending for submission in request.submissions]


def _pack_result(result: CommandResult) -> tuple[object, ...]:
    """Return a result's field values as a tuple, which takes a fifth of the memory of the pydantic model."""
    return tuple(value for _field_name, value in result)


def _restore_result(values: tuple[object, ...]) -> CommandResult:
    return CommandResult.model_validate(dict(zip(CommandResult.model_fields, values, strict=True)))


def rejected_result(command_id: str, error: Rejection) -> CommandResult:
    """Convert a decider rejection to a command result within the wire size limits."""
    rejection = ErrorResponse(
        code=error.code,
        reason=error.reason[:2000],
        # Omit a long hint: a truncated shell command could do something else.
        hint=error.hint if len(error.hint or "") <= MAX_HINT_CHARS else None,
        exit_code=int(error.exit_code),
        details=error.details,
    )
    return CommandResult(command_id=command_id, status="refused", refusal=rejection)
