"""Reception: what other nodes ask of this one. Greeting newcomers, turning copies away, handing out the state.

Only the master takes submissions and gives out its log; any node tells a newcomer who the master is.

Learning: what a node does with what other nodes publish and answer: follow, join, catch up, take a snapshot.

The follower knows where it stands and asks; this brings its answers together with the replica's state and order.
"""

from collections.abc import Iterable

from exo_cli.engine.core.consensus.context import ReplicaContext
from exo_cli.engine.core.consensus.effects import (
    Effects,
    JournalEntry,
    Now,
    RequestReceived,
    ResponseReceived,
    Subscribe,
)
from exo_cli.engine.core.consensus.election import Election
from exo_cli.engine.core.consensus.identity import Identity, Merging
from exo_cli.engine.core.consensus.master import Mastery
from exo_cli.engine.core.consensus.proposals import Askers
from exo_cli.engine.core.consensus.transitions import Reign
from exo_cli.engine.core.events import NodeJoined, Record
from exo_cli.engine.core.protocol.commands import ReportNode
from exo_cli.engine.core.protocol.messages import (
    Answers,
    AskVote,
    Batch,
    Envelope,
    GetSnapshot,
    GetTail,
    Heartbeat,
    Hello,
    Pulse,
    Refusal,
    Snapshot,
    Submit,
    Tail,
    Voted,
    Welcome,
)
from exo_cli.engine.core.state import OUTCOMES_KEPT, State, load


class Learning:
    """See the module."""

    def __init__(
        self,
        context: ReplicaContext,
        election: Election,
        identity: Identity,
        merging: Merging,
        reign: Reign,
        mastery: Mastery,
        askers: Askers,
    ) -> None:
        """`_compared`: the index at which this state was last found to be the master's. `_agreed_term`: the term of
        the last master that this log was found to agree with.
        """
        self._context = context
        self._election = election
        self._identity = identity
        self._merging = merging
        self._reign = reign
        self._mastery = mastery
        self._askers = askers
        self._compared = self._agreed_term = -1

    def heard(self, envelope: Envelope, now: Now, effects: Effects) -> None:
        """A published message: a sign of life, the master's head, or its records."""
        body = envelope.body
        if envelope.cluster != self._context.cluster_id or envelope.source == self._context.node_id:
            effects.journal.append(
                JournalEntry("dropped", {"why": "other cluster" if envelope.cluster else "no cluster"})
            )
            return
        if isinstance(body, Pulse):
            sign = self._context.membership.hear(envelope.source, envelope.incarnation, body.address, now.seconds)
            if sign is not None:
                sign.memory_available_bytes, sign.open_streams = body.memory_available_bytes, body.open_streams
                sign.busy, sign.misses = frozenset(body.busy or ()), frozenset(body.misses)
                sign.term, sign.head, sign.leads = body.term, body.head, body.leads
                self._election.heard(envelope, body, now, effects)
                if self._context.is_master:
                    self._mastery.confirm(now, effects)
        elif not self._context.is_master and isinstance(body, Heartbeat) and body.term >= self._election.term:
            self._context.led(now.seconds)
            self._context.follower.heartbeat(body, self._context.state.term, now, effects)
            if self._context.follower.link.agreed:
                self._context.hold(body.held)
            self._compare(body, effects)
            self._join_if_due(now, effects)
        elif not self._context.is_master and isinstance(body, Batch) and body.term >= self._election.term:
            self._context.follower.link.master_heard = now.seconds
            self._context.led(now.seconds)
            if self._context.follower.agrees(body.term, self._context.state.term, effects):
                self._take(self._context.follower.lines(body, effects), effects)

    def _compare(self, beat: Heartbeat, effects: Effects) -> None:
        """The same records must give the same state everywhere; if they do not, take the master's."""
        state = self._context.state
        if self._context.follower.link.phase != "following" or beat.hash_index != state.index:
            return
        if self._compared != beat.hash_index and state.hash() != beat.state_hash:
            effects.journal.append(
                JournalEntry("diverged", {"index": state.index, "why": "the master's state has another hash"})
            )
            self._context.follower.want_snapshot(effects)
        self._compared = state.index

    def _take(self, records: list[Record], effects: Effects) -> None:
        if records:
            self._context.consensus.accept(records)
            effects.records += records

    def replied(self, given: ResponseReceived, now: Now, effects: Effects) -> None:
        """An answer to one of this node's questions, or that none came."""
        address = self._context.follower.asked_of(given.request_id)
        body = self._context.follower.replied(given.request_id, given.envelope, given.error, now, effects)
        match body:
            case Welcome():
                self._greeted(body, address, now, effects)
            case Refusal() if body.code == "duplicate_id":
                self._identity.refused(given, body, address, now, effects)
            case Refusal() if body.code == "no_master":
                self._settle_who_begins(given, body, now, effects)
            case Snapshot() | Tail() | Answers() if self._context.is_master:
                pass  # asked while it followed another one; what it had handed in it has decided itself
            case Snapshot():
                self._install(body, now, effects)
            case Tail() if self._context.follower.link.term >= self._election.term:
                self._enter(self._context.state.index, now, effects)
                self._take(self._context.follower.lines(body, effects), effects)
                self._join_if_due(now, effects)
            case Voted() if given.envelope is not None:
                self._election.counted(given.envelope.source, body, now, effects)
            case Answers():
                self._askers.answered(body, now, effects)
                self._context.follower.submit(now, effects)
            case _:
                pass

    def _greeted(self, welcome: Welcome, address: str, now: Now, effects: Effects) -> None:
        """Somebody knows a master: this node follows it, or stays what it is."""
        context = self._context
        self._merging.greeted(welcome, address)
        if context.is_master and self._merging.goes_to(welcome, address):
            self._merging.give_up(now, effects)
        if context.is_master or self._has_others(welcome) or not self._merging.may_join(welcome, address):
            self._identity.welcomed(welcome, address, effects)
        else:
            self._welcomed(welcome, address, now, effects)

    def _has_others(self, welcome: Welcome) -> bool:
        """Whether others wait for this master, and whoever welcomes it is of another cluster."""
        state = self._context.state
        waited_for = state.master == self._context.node_id and len(state.nodes) > 1
        return waited_for and welcome.cluster_id != state.cluster_id

    def _settle_who_begins(self, given: ResponseReceived, refusal: Refusal, now: Now, effects: Effects) -> None:
        """Two nodes that only know each other and never had another master: one begins, rather one with a history.

        And a master that somebody waits for stands again, whatever it was told to join.
        """
        self._identity.accepted()
        if given.envelope is not None and given.envelope.cluster == self._context.state.cluster_id:
            self._election.is_expected |= refusal.details.get("expects") == self._context.node_id
        seeks_too = refusal.details.get("seeks") is True
        if self._context.is_master or given.envelope is None or not self._context.may_begin or not seeks_too:
            return
        mine = (self._context.state.index < 0, self._context.node_id)
        if mine < (refusal.details.get("fresh") is True, given.envelope.source):
            self._reign.begin(self._context.consensus.term + 1, now, effects, alone=True)

    def _enter(self, after: int, now: Now, effects: Effects) -> None:
        """This log goes on under another master: up to `after` they are the same."""
        link = self._context.follower.link
        if link.agreed and link.term != self._agreed_term:
            self._agreed_term = link.term
            self._reign.hand_in_again(after, now, effects)

    def _welcomed(self, welcome: Welcome, address: str, now: Now, effects: Effects) -> None:
        self._identity.accepted()
        if welcome.master == self._context.node_id:
            return  # it is expected back, and stands for election like anybody else
        if welcome.cluster_id == self._context.state.cluster_id and welcome.term < self._election.term:
            # Who took part in a later term follows nobody of an earlier one. When that master hears of it, it yields or
            # goes on in a term above both.
            if address != welcome.master_address:
                self._context.follower.turn_to(welcome.master_address, effects)
            return
        self._context.follower.welcomed(welcome, now, effects)
        if welcome.cluster_id == self._context.state.cluster_id:
            # Whether this log can be continued is judged by who answers: the welcome may be older than what came since.
            self._context.follower.link.phase = "catching"
            self._context.follower.want_tail(self._context.state.term, effects)
        else:
            self._context.follower.want_snapshot(effects)

    def _install(self, snapshot: Snapshot, now: Now, effects: Effects) -> None:
        if self._context.follower.link.phase != "joining":
            return  # it was long on its way, and this log went on meanwhile
        try:
            state = load(snapshot.state)
            fault = "" if state.hash() == snapshot.state_hash else "its state does not have the hash it names"
        except ValueError as error:
            fault = f"it is no state: {str(error).splitlines()[0]}"
        if fault:
            effects.journal.append(JournalEntry("snapshot refused", {"why": fault}))
            self._context.follower.link.phase = "seeking"
            return
        mine = self._context.state
        if mine.cluster_id == state.cluster_id and snapshot.term < self._election.term:
            self._context.follower.link.phase = "seeking"  # that master goes on in a higher term, or will follow
            return
        if mine.cluster_id not in {"", state.cluster_id}:
            ends = f", which ends {', '.join(mine.instances)[:500]}" if mine.instances else ""
            why = f"leaves its cluster {mine.cluster_id} for {state.cluster_id}{ends}"
            effects.journal.append(JournalEntry("joined another cluster", {"why": why}))
        if mine.cluster_id == state.cluster_id and (undone := _undone(mine, state)):
            effects.journal.append(JournalEntry("undone", {"why": f"acknowledged alone ({', '.join(undone)[:1000]})"}))
        self._adopt(state, snapshot.term, effects)
        self._context.follower.link.agreed = True
        self._enter(self._context.held, now, effects)
        self._context.follower.want_tail(snapshot.term, effects)

    def _adopt(self, state: State, term: int, effects: Effects) -> None:
        """Go on from another history's state: the log begins anew with it."""
        if self._context.state.cluster_id != state.cluster_id:
            self._election.join_another(effects)
        left = {"index": self._context.state.index, "term": self._context.state.term}
        self._context.state, self._context.tentative = state, state.copy()
        self._context.consensus.adopt(term, state.index)
        self._context.follower.sequencer.reset(state.index + 1)
        effects.reset_log = self._context.header(left)

    def expect(self, records: Iterable[Record], effects: Effects) -> None:
        """Hear the pulse of whoever joined."""
        for record in records:
            event = record.event
            if isinstance(event, NodeJoined) and event.node_id != self._context.node_id and event.facts.addresses:
                effects.messages.append(Subscribe(event.facts.addresses[0], "gossip"))

    def followed(self, now: Now, effects: Effects) -> None:
        """Records of the master are in this node's log: go on, or join when the head is reached."""
        link, last = self._context.follower.link, self._context.state
        if link.phase == "catching":
            if last.index < link.head:
                self._context.follower.want_tail(last.term, effects)
            else:
                link.phase = "following"
        self._join_if_due(now, effects)

    def _join_if_due(self, now: Now, effects: Effects) -> None:
        self._identity.give_way(effects)
        waiting = any(isinstance(each.command, ReportNode) for each in self._context.follower.outbox)
        if self._context.follower.link.phase == "following" and not self._context.is_member and not waiting:
            self._mastery.report_myself(now, effects)


def _undone(mine: State, theirs: State) -> list[str]:
    """What this node had acknowledged and the master's history does not have.

    Of instances those too that nobody wished for: one that was moved here from another node may have been told to many.
    """
    oldest = next(iter(theirs.outcomes.values())).index if len(theirs.outcomes) >= OUTCOMES_KEPT else -1
    lost = (each for name, each in mine.outcomes.items() if name not in theirs.outcomes and each.index > oldest)
    gone = mine.instances.keys() - theirs.instances.keys() - theirs.past_instances.keys()
    told = [f"{each.changed} {each.subject}" for each in lost if each.subject is not None]
    return [*dict.fromkeys([*told, *(f"created {each}" for each in sorted(gone))])]


class Reception:
    """See the module."""

    def __init__(
        self, context: ReplicaContext, election: Election, identity: Identity, merging: Merging, mastery: Mastery
    ) -> None:
        """Nothing is kept here."""
        self._context = context
        self._election = election
        self._identity = identity
        self._merging = merging
        self._mastery = mastery

    def asked(self, given: RequestReceived, now: Now, effects: Effects) -> None:
        """A request of another node."""
        context, body = self._context, given.envelope.body
        if isinstance(body, Hello):
            context.reply(given.reply_to, self._greet(given, body, now, effects), effects)
        elif isinstance(body, AskVote) and given.envelope.cluster == context.state.cluster_id:
            context.reply(given.reply_to, self._election.asked(given, body, now, effects), effects)
        elif (refusal := self._not_for_us(given)) is not None:
            effects.journal.append(JournalEntry("refused", {"code": refusal.code, "reason": refusal.reason}))
            context.reply(given.reply_to, refusal, effects)
        else:
            self._serve(given, now, effects)

    def _not_for_us(self, given: RequestReceived) -> Refusal | None:
        context = self._context
        if given.envelope.cluster != context.state.cluster_id:
            return Refusal(code="other_cluster", reason=f"this node belongs to cluster {context.state.cluster_id}")
        if not context.is_master:
            master = context.follower.link.master or "nobody"
            return Refusal(code="not_master", reason=f"this node is not the master ({master} is)")
        if isinstance(given.envelope.body, Submit) and given.envelope.body.term != context.consensus.term:
            # What the master before had answered may have to come first: no report may come after a later one.
            return Refusal(code="other_term", reason=f"this node is master of term {context.consensus.term}")
        return None

    def _serve(self, given: RequestReceived, now: Now, effects: Effects) -> None:
        context, body = self._context, given.envelope.body
        match body:
            case Submit():
                self._mastery.submitted_by_node(body, given.reply_to, now, effects)
            case GetSnapshot():
                context.reply(given.reply_to, self._snapshot(), effects)
            case GetTail():
                # The shell fills the lines in from the log: this names how far they may go.
                context.reply(given.reply_to, Tail(head=context.state.index, term=context.consensus.term), effects)
            case _:
                refusal = Refusal(code="unexpected", reason=f"{body.type} is not a request")
                context.reply(given.reply_to, refusal, effects)

    def _snapshot(self) -> Snapshot:
        state = self._context.state
        return Snapshot(index=state.index, term=state.term, state=state.dump(), state_hash=state.hash())

    def _greet(self, given: RequestReceived, hello: Hello, now: Now, effects: Effects) -> Welcome | Refusal:
        context, source = self._context, given.envelope.source
        link = context.follower.link
        if fault := self._identity.imposter(given, hello, now):
            effects.journal.append(JournalEntry("hello refused", {"address": hello.address, "why": fault.reason}))
            return fault
        if context.is_master and given.envelope.cluster == context.cluster_id:
            self._election.meet(source, hello, now, effects)
        is_led = self._election.has_master(now.seconds)
        is_new = not link.master_address or not context.state.cluster_id
        knows_none = not context.is_master and (is_new or link.phase == "seeking" or not is_led)
        if knows_none or (context.is_master and context.state.term != context.consensus.term):
            seeks: dict[str, object] = {"seeks": knows_none and context.may_begin, "fresh": context.state.index < 0}
            seeks["expects"] = context.state.master
            return Refusal(code="no_master", reason="this node knows no master yet", details=seeks)
        is_foreign = given.envelope.cluster != context.cluster_id and hello.leads > 0
        if is_foreign:
            self._merging.met(hello.address)
        else:
            effects.messages.append(Subscribe(hello.address, "gossip"))
        peers = {
            node_id: node.facts.addresses[0]
            for node_id, node in context.state.nodes.items()
            if node.facts.addresses and node_id != source
        }
        if context.is_master and not is_foreign:
            context.membership.hear(source, given.envelope.incarnation, hello.address, now.seconds)
        return Welcome(
            cluster_id=context.cluster_id,
            master=context.node_id if context.is_master else link.master,
            master_address=context.address if context.is_master else link.master_address,
            term=context.consensus.term,
            head=context.state.index,
            peers=peers,
            stays=(not self._merging.is_open_for(hello.address) or None) if is_foreign else None,
        )
