"""A harness that feeds inputs to a consensus replica and collects its effects."""

from exo_cli.engine.core.consensus.effects import (
    Appended,
    AppendFailed,
    CommandSubmitted,
    Effects,
    Input,
    MessageReceived,
    Now,
    ResponseReceived,
    SendRequest,
    Tick,
)
from exo_cli.engine.core.consensus.membership import SUSPECT_SECONDS
from exo_cli.engine.core.consensus.replica import Replica
from exo_cli.engine.core.events import By, Record
from exo_cli.engine.core.protocol.commands import Command, Submission
from exo_cli.engine.core.protocol.messages import (
    GetLogTail,
    GetSnapshot,
    Heartbeat,
    Hello,
    LogTail,
    Message,
    Snapshot,
    Welcome,
)
from exo_cli.engine.core.state import State
from tests.support.builders import a_node, a_state, at


class Node:
    """A replica with a manual clock and a fake disk whose appends complete immediately unless it is full."""

    def __init__(self, name: str = "a", seeds: tuple[str, ...] = (), state: State | None = None, life: int = 1) -> None:
        self.replica = Replica(name, life, f"{name}:7101", a_node(name), state or State(), "1", seeds)
        self.seconds, self.is_full = 0.0, False
        self.log: list[Record] = []
        self.all = Effects()

    def start(self) -> "Node":
        self._carry_out(self.replica.start(self._now()))
        return self

    def step(self, given: Input) -> Effects:
        """Feed one input and return its effects, including those of the resulting log append."""
        self.all = Effects()
        self._carry_out(self.replica.step(given, self._now()))
        return self.all

    def tick(self, seconds: float = 0.5) -> Effects:
        self.seconds += seconds
        return self.step(Tick())

    def _now(self) -> Now:
        return Now(self.seconds, at(self.seconds))

    def _carry_out(self, effects: Effects) -> None:
        for name in ("journal", "messages", "actions", "responses", "records"):
            getattr(self.all, name).extend(getattr(effects, name))
        if effects.reset_log is not None:
            self.all.reset_log = effects.reset_log
        if not effects.records:
            return
        if self.is_full:
            self._carry_out(self.replica.step(AppendFailed("full"), self._now()))
            return
        self.log += effects.records
        self._carry_out(self.replica.step(Appended(effects.records[-1].index), self._now()))

    def wish(self, command: Command, command_id: str = "c1", reply_to: object = "me") -> Effects:
        submission = Submission(command_id=command_id, by=By(node="a"), command=command)
        return self.step(CommandSubmitted(submission, reply_to))

    def asks(self, effects: Effects | None = None) -> list[Message]:
        return [effect.message for effect in (effects or self.all).messages if isinstance(effect, SendRequest)]

    def answer(self, kind: type[Message], message: Message | None, master: "Node") -> Effects:
        """Deliver the response to the most recent request of type `kind`."""
        (request,) = [
            effect
            for effect in self.all.messages
            if isinstance(effect, SendRequest) and isinstance(effect.message, kind)
        ][-1:]
        return self.step(
            ResponseReceived(request.request_id, master.replica.build_envelope(message) if message else None)
        )

    def beat(self, head: int, master: "Node") -> Effects:
        heartbeat = Heartbeat(term=master.replica.context.log.term, master="a", head=head)
        return self.step(MessageReceived(master.replica.build_envelope(heartbeat)))


def a_snapshot(master: Node) -> Snapshot:
    state = master.replica.state
    return Snapshot(index=state.index, term=state.term, state=state.dump(), state_hash=state.hash())


def a_pair() -> tuple[Node, Node]:
    """Build a master and a caught-up follower whose join report is not yet acknowledged."""
    master, follower = Node("a").start(), Node("b", ("a:7101",)).start()
    follower.tick()
    welcome = Welcome(cluster_id=master.replica.state.cluster_id, master="a", master_address="a:7101", term=1, head=2)
    follower.answer(Hello, welcome, master)
    follower.answer(GetSnapshot, a_snapshot(master), master)
    follower.answer(GetLogTail, LogTail(head=2, term=1), master)
    return master, follower


LATER = SUSPECT_SECONDS + 0.5


def a_log(*, term=3, index=20, voters=("a", "b", "c"), master="c") -> State:
    state = a_state(nodes=("a", "b", "c"))
    state.term, state.index, state.voters, state.master = term, index, voters, master
    return state


def a_voter(name="a", **state_fields) -> Node:
    """Build a voter whose master has been silent for longer than the suspect timeout."""
    node = Node(name, (), a_log(**state_fields)).start()
    node.seconds = LATER
    return node
