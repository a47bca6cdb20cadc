"""Tracking of requests that are waiting for command results."""

from dataclasses import dataclass, field

from exo_cli.engine.core.consensus.context import ReplicaContext
from exo_cli.engine.core.consensus.effects import ClientResponse, Effects, JournalEntry, Now
from exo_cli.engine.core.errors import Refused
from exo_cli.engine.core.protocol.commands import Submission
from exo_cli.engine.core.protocol.messages import HINT_CHARACTERS, Answer, Answers, Refusal

RECENT_KEPT = 4096
# Rejections that are not cached, because a retry may succeed.
_PASSING = frozenset({"read_only", "unavailable"})


@dataclass(slots=True)
class Waiting:
    """A local client's command or a peer's batch of commands, with the results so far."""

    reply_to: object
    submissions: tuple[Submission, ...]
    deadline: float
    is_peer: bool
    answers: dict[str, Answer] = field(default_factory=dict[str, Answer])

    @property
    def command_ids(self) -> list[str]:
        return [submission.command_id for submission in self.submissions]


class Askers:
    """Matches command results to pending requests, and responds to each request exactly once."""

    def __init__(self, context: ReplicaContext) -> None:
        """Start with no pending requests or cached results."""
        self._context = context
        self._waiting: list[Waiting] = []
        self._recent: dict[str, Answer] = {}

    def known(self, command_id: str) -> Answer | None:
        """Return the result of a recently resolved command, if any."""
        return self._recent.get(command_id)

    def register(self, waiting: Waiting) -> None:
        """Track a request until all of its commands are answered or its deadline passes."""
        self._waiting.append(waiting)

    def answer(self, answer: Answer, effects: Effects) -> None:
        """Deliver a command's result to every request waiting for it, and cache it for retries."""
        self._context.settled(answer.command_id, answer.index)
        if answer.refusal is None or answer.refusal.code not in _PASSING:
            self._recent[answer.command_id] = answer
        if len(self._recent) > RECENT_KEPT:
            del self._recent[next(iter(self._recent))]
        for request in list(self._waiting):
            if answer.command_id not in request.command_ids:
                continue
            request.answers[answer.command_id] = answer
            if len(request.answers) == len(request.command_ids):
                self._waiting.remove(request)
                self._give(request, effects)

    def _give(self, waiting: Waiting, effects: Effects) -> None:
        results = tuple(waiting.answers[command_id] for command_id in waiting.command_ids)
        if waiting.is_peer:
            self._context.reply(waiting.reply_to, Answers(answers=results), effects)
        else:
            effects.responses.append(ClientResponse(waiting.reply_to, results[0]))

    def answered(self, answers: Answers, now: Now, effects: Effects) -> None:
        """Resolve forwarded commands. Local reports that the master failed to write stay queued."""
        follower, resolved_ids = self._context.follower, set[str]()
        for result in answers.answers:
            rejection = result.refusal if result.status == "refused" else None
            if rejection is not None:
                effects.journal.append(JournalEntry("refused", {"code": rejection.code, "reason": rejection.reason}))
            if rejection is not None and rejection.code == "read_only" and self._context.is_own(result.command_id):
                follower.pause(now)
            elif result.status != "unknown":
                resolved_ids.add(result.command_id)
        follower.outbox = [submission for submission in follower.outbox if submission.command_id not in resolved_ids]
        for result in answers.answers:
            if result.command_id in resolved_ids:
                self.answer(result, effects)

    def expire(self, now: Now, effects: Effects) -> None:
        """Respond with "unknown" to timed-out requests. The commands may still commit, and are safe to retry."""
        for request in [pending for pending in self._waiting if now.seconds > pending.deadline]:
            self._waiting.remove(request)
            for command_id in request.command_ids:
                request.answers.setdefault(command_id, Answer(command_id=command_id, status="unknown"))
                self._context.follower.forget(command_id)
            self._give(request, effects)

    def lead(self, index: int) -> None:
        """On becoming master, drop cached results that the local log, which ends at `index`, does not contain."""
        self._recent = {
            command_id: result
            for command_id, result in self._recent.items()
            if result.index is not None and result.index <= index
        }

    def step_down(self, effects: Effects) -> list[Submission]:
        """Reject pending peer requests, and return local clients' commands for forwarding to the new master."""
        peer_requests = [entry for entry in self._waiting if entry.is_peer]
        self._waiting = [entry for entry in self._waiting if not entry.is_peer]
        rejection = Refusal(code="not_master", reason="this node is no longer the master")
        for request in peer_requests:
            self._context.reply(request.reply_to, rejection, effects)
        self._recent.clear()  # another master may have decided otherwise
        return [entry for request in self._waiting for entry in request.submissions]


def refusal_of(command_id: str, refused: Refused) -> Answer:
    """Convert a decider rejection to a command result within the wire size limits."""
    rejection = Refusal(
        code=refused.code,
        reason=refused.reason[:2000],
        # Omit a long hint: a truncated shell command could do something else.
        hint=refused.hint if len(refused.hint or "") <= HINT_CHARACTERS else None,
        exit_code=int(refused.exit_code),
        details=refused.details,
    )
    return Answer(command_id=command_id, status="refused", refusal=rejection)
