"""Askers: who waits for the answers to what, on this node. Each gets exactly one.

A client asks for one thing, another node hands in several and is answered once all of them are. A follower passes on
what its clients want, and gives them the master's answers.
"""

from dataclasses import dataclass, field

from exo_cli.engine.core.consensus.context import ReplicaContext
from exo_cli.engine.core.consensus.effects import ClientResponse, Effects, JournalEntry, Now
from exo_cli.engine.core.errors import Refused
from exo_cli.engine.core.protocol.commands import Submission
from exo_cli.engine.core.protocol.messages import HINT_CHARACTERS, Answer, Answers, Refusal

RECENT_KEPT = 4096
# Refusals that say nothing of the wish: asked again it may be granted.
_PASSING = frozenset({"read_only", "unavailable"})


@dataclass(slots=True)
class Waiting:
    """Somebody who waits for answers: a client of this node (one), or another node (all of a Submit)."""

    reply_to: object
    submissions: tuple[Submission, ...]
    deadline: float
    is_peer: bool
    answers: dict[str, Answer] = field(default_factory=dict[str, Answer])

    @property
    def command_ids(self) -> list[str]:
        return [each.command_id for each in self.submissions]


class Askers:
    """See the module."""

    def __init__(self, context: ReplicaContext) -> None:
        """Nobody waits yet. `_recent`: the last answers, for who asks again."""
        self._context = context
        self._waiting: list[Waiting] = []
        self._recent: dict[str, Answer] = {}

    def known(self, command_id: str) -> Answer | None:
        """What a command was answered of late."""
        return self._recent.get(command_id)

    def register(self, waiting: Waiting) -> None:
        """Track a request until all of its commands are answered or its deadline passes."""
        self._waiting.append(waiting)

    def answer(self, answer: Answer, effects: Effects) -> None:
        """Give it to everybody who waits for it, and keep it for who asks again."""
        self._context.settled(answer.command_id, answer.index)
        if answer.refusal is None or answer.refusal.code not in _PASSING:
            self._recent[answer.command_id] = answer
        if len(self._recent) > RECENT_KEPT:
            del self._recent[next(iter(self._recent))]
        for waiting in list(self._waiting):
            if answer.command_id not in waiting.command_ids:
                continue
            waiting.answers[answer.command_id] = answer
            if len(waiting.answers) == len(waiting.command_ids):
                self._waiting.remove(waiting)
                self._give(waiting, effects)

    def _give(self, waiting: Waiting, effects: Effects) -> None:
        answers = tuple(waiting.answers[command_id] for command_id in waiting.command_ids)
        if waiting.is_peer:
            self._context.reply(waiting.reply_to, Answers(answers=answers), effects)
        else:
            effects.responses.append(ClientResponse(waiting.reply_to, answers[0]))

    def answered(self, answers: Answers, now: Now, effects: Effects) -> None:
        """The master's answers to what this follower handed in. A report that its disk did not take is kept."""
        follower, done = self._context.follower, set[str]()
        for answer in answers.answers:
            refusal = answer.refusal if answer.status == "refused" else None
            if refusal is not None:
                effects.journal.append(JournalEntry("refused", {"code": refusal.code, "reason": refusal.reason}))
            if refusal is not None and refusal.code == "read_only" and self._context.is_own(answer.command_id):
                follower.pause(now)
            elif answer.status != "unknown":
                done.add(answer.command_id)
        follower.outbox = [each for each in follower.outbox if each.command_id not in done]
        for answer in answers.answers:
            if answer.command_id in done:
                self.answer(answer, effects)

    def expire(self, now: Now, effects: Effects) -> None:
        """Who waited past the deadline gets `unknown`: the command may still happen, asking again is harmless."""
        for waiting in [each for each in self._waiting if now.seconds > each.deadline]:
            self._waiting.remove(waiting)
            for command_id in waiting.command_ids:
                waiting.answers.setdefault(command_id, Answer(command_id=command_id, status="unknown"))
                self._context.follower.forget(command_id)
            self._give(waiting, effects)

    def lead(self, index: int) -> None:
        """This node is master. What another one answered counts as far as this log goes, up to `index`."""
        self._recent = {
            command_id: answer
            for command_id, answer in self._recent.items()
            if answer.index is not None and answer.index <= index
        }

    def step_down(self, effects: Effects) -> list[Submission]:
        """Another node is master. Other nodes turn to it themselves; this gives out what clients here asked for."""
        peers = [each for each in self._waiting if each.is_peer]
        self._waiting = [each for each in self._waiting if not each.is_peer]
        refusal = Refusal(code="not_master", reason="this node is not the master any more")
        for waiting in peers:
            self._context.reply(waiting.reply_to, refusal, effects)
        self._recent.clear()  # another master may have decided otherwise
        return [each for waiting in self._waiting for each in waiting.submissions]


def refusal_of(command_id: str, refused: Refused) -> Answer:
    """A no of the decider."""
    refusal = Refusal(
        code=refused.code,
        reason=refused.reason[:2000],
        # Half a command would do something else.
        hint=refused.hint if len(refused.hint or "") <= HINT_CHARACTERS else None,
        exit_code=int(refused.exit_code),
        details=refused.details,
    )
    return Answer(command_id=command_id, status="refused", refusal=refusal)
