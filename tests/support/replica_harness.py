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
from exo_cli.engine.core.consensus.failure_detector import SUSPECT_SECONDS
from exo_cli.engine.core.consensus.replica import Replica
from exo_cli.engine.core.consensus.terms import N_NONCES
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
from tests.support.builders import make_node_facts, make_state, wall_time


def nth_term(round_number: int) -> int:
    """Return a term of the first epoch, as a node with the nonce 0 starts it."""
    return round_number * N_NONCES


class ReplicaHarness:
    """A replica with a manual clock and a fake disk whose appends complete immediately unless it is full."""

    def __init__(
        self, name: str = "a", seeds: tuple[str, ...] = (), state: State | None = None, incarnation: int = 1
    ) -> None:
        self.replica = Replica(name, incarnation, f"{name}:7101", make_node_facts(name), state or State(), "1", seeds)
        self.seconds, self.is_disk_full = 0.0, False
        self.log: list[Record] = []
        self.effects = Effects()

    def start(self) -> ReplicaHarness:
        self._apply_effects(self.replica.start(self._now()))
        return self

    def step(self, input_event: Input) -> Effects:
        """Feed one input and return its effects, including those of the resulting log append."""
        self.effects = Effects()
        self._apply_effects(self.replica.step(input_event, self._now()))
        return self.effects

    def tick(self, seconds: float = 0.5) -> Effects:
        self.seconds += seconds
        return self.step(Tick())

    def _now(self) -> Now:
        return Now(self.seconds, wall_time(self.seconds))

    def _apply_effects(self, effects: Effects) -> None:
        for name in ("journal", "messages", "actions", "responses", "records"):
            getattr(self.effects, name).extend(getattr(effects, name))
        if effects.reset_log is not None:
            self.effects.reset_log = effects.reset_log
        if not effects.records:
            return
        if self.is_disk_full:
            self._apply_effects(self.replica.step(AppendFailed("full"), self._now()))
            return
        self.log += effects.records
        self._apply_effects(self.replica.step(Appended(effects.records[-1].index), self._now()))

    def submit(self, command: Command, command_id: str = "c1", reply_to: object = "me") -> Effects:
        submission = Submission(command_id=command_id, by=By(node="a"), command=command)
        return self.step(CommandSubmitted(submission, reply_to))

    def sent_requests(self, effects: Effects | None = None) -> list[Message]:
        return [effect.message for effect in (effects or self.effects).messages if isinstance(effect, SendRequest)]

    def deliver_response(self, kind: type[Message], message: Message | None, master: ReplicaHarness) -> Effects:
        """Deliver the response to the most recent request of type `kind`."""
        (request,) = [
            effect
            for effect in self.effects.messages
            if isinstance(effect, SendRequest) and isinstance(effect.message, kind)
        ][-1:]
        return self.step(
            ResponseReceived(request.request_id, master.replica.build_envelope(message) if message else None)
        )

    def deliver_heartbeat(self, head: int, master: ReplicaHarness) -> Effects:
        heartbeat = Heartbeat(term=master.replica.context.log.term, master="a", head=head)
        return self.step(MessageReceived(master.replica.build_envelope(heartbeat)))


def make_snapshot(master: ReplicaHarness) -> Snapshot:
    state = master.replica.state
    return Snapshot(index=state.index, term=state.term, state=state.dump(), state_hash=state.hash())


def make_master_and_follower() -> tuple[ReplicaHarness, ReplicaHarness]:
    """Build a master and a caught-up follower whose join report is not yet acknowledged."""
    master, follower = ReplicaHarness("a").start(), ReplicaHarness("b", ("a:7101",)).start()
    follower.tick()
    welcome = Welcome(
        cluster_id=master.replica.state.cluster_id, master="a", master_address="a:7101", term=nth_term(1), head=2
    )
    follower.deliver_response(Hello, welcome, master)
    follower.deliver_response(GetSnapshot, make_snapshot(master), master)
    follower.deliver_response(GetLogTail, LogTail(head=2, term=nth_term(1)), master)
    return master, follower


PAST_SUSPECT_SECONDS = SUSPECT_SECONDS + 0.5


def make_voter_state(*, term=3 * N_NONCES, index=20, voters=("a", "b", "c"), master="c") -> State:
    state = make_state(nodes=("a", "b", "c"))
    state.term, state.index, state.voters, state.master = term, index, voters, master
    return state


def make_voter(name="a", **state_fields) -> ReplicaHarness:
    """Build a voter whose master has been silent for longer than the suspect timeout."""
    node = ReplicaHarness(name, (), make_voter_state(**state_fields)).start()
    node.seconds = PAST_SUSPECT_SECONDS
    return node
