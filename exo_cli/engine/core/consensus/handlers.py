"""Handlers for published messages, responses and requests from peers."""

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
    """Handles published messages and responses: joining, log catch-up and snapshot installation."""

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
        """Connect the handler to the replica's components.

        `_verified_index` is where the state hash was last compared with the master's. `_matched_term` is the last term
        in which the local log was confirmed to match the master's.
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
        """Handle a published peer heartbeat, master heartbeat or record batch."""
        body = envelope.body
        if envelope.cluster != self._context.cluster_id or envelope.source == self._context.node_id:
            effects.journal.append(
                JournalEntry("dropped", {"why": "other cluster" if envelope.cluster else "no cluster"})
            )
            return
        if isinstance(body, Pulse):
            peer = self._context.membership.hear(envelope.source, envelope.incarnation, body.address, now.seconds)
            if peer is not None:
                peer.memory_available_bytes, peer.open_streams = body.memory_available_bytes, body.open_streams
                peer.busy, peer.misses = frozenset(body.busy or ()), frozenset(body.misses)
                peer.term, peer.head, peer.leads = body.term, body.head, body.leads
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
        """Request a snapshot if the local state hash differs from the master's at the same index."""
        state = self._context.state
        if self._context.follower.link.phase != "following" or beat.hash_index != state.index:
            return
        if self._compared != beat.hash_index and state.hash() != beat.state_hash:
            effects.journal.append(JournalEntry("diverged", {"index": state.index, "why": "state hash mismatch"}))
            self._context.follower.want_snapshot(effects)
        self._compared = state.index

    def _take(self, records: list[Record], effects: Effects) -> None:
        if records:
            self._context.consensus.accept(records)
            effects.records += records

    def replied(self, given: ResponseReceived, now: Now, effects: Effects) -> None:
        """Dispatch the response to one of this node's requests, or its failure."""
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
                pass  # requested as a follower; this node has since decided its forwarded commands itself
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
        """Follow the master named in a `Welcome`, unless this node must keep its role or cluster."""
        context = self._context
        self._merging.greeted(welcome, address)
        if context.is_master and self._merging.goes_to(welcome, address):
            self._merging.give_up(now, effects)
        if context.is_master or self._has_others(welcome) or not self._merging.may_join(welcome, address):
            self._identity.welcomed(welcome, address, effects)
        else:
            self._welcomed(welcome, address, now, effects)

    def _has_others(self, welcome: Welcome) -> bool:
        """Return whether the `Welcome` is from another cluster while the log names this node master of other nodes."""
        state = self._context.state
        has_followers = state.master == self._context.node_id and len(state.nodes) > 1
        return has_followers and welcome.cluster_id != state.cluster_id

    def _settle_who_begins(self, given: ResponseReceived, refusal: Refusal, now: Now, effects: Effects) -> None:
        """Choose which of two masterless nodes bootstraps the cluster, preferring one with an existing log.

        If the peer expects this node to be master, allow it to campaign even though it was told to join elsewhere.
        """
        self._identity.accepted()
        if given.envelope is not None and given.envelope.cluster == self._context.state.cluster_id:
            self._election.is_expected |= refusal.details.get("expects") == self._context.node_id
        peer_can_bootstrap = refusal.details.get("seeks") is True
        if self._context.is_master or given.envelope is None or not self._context.may_begin or not peer_can_bootstrap:
            return
        own_priority = (self._context.state.index < 0, self._context.node_id)
        if own_priority < (refusal.details.get("fresh") is True, given.envelope.source):
            self._reign.begin(self._context.consensus.term + 1, now, effects, alone=True)

    def _enter(self, after: int, now: Now, effects: Effects) -> None:
        """Resubmit the reports beyond `after_index`, once per term, when the log matches a new master's."""
        link = self._context.follower.link
        if link.agreed and link.term != self._agreed_term:
            self._agreed_term = link.term
            self._reign.hand_in_again(after, now, effects)

    def _welcomed(self, welcome: Welcome, address: str, now: Now, effects: Effects) -> None:
        self._identity.accepted()
        if welcome.master == self._context.node_id:
            return  # the peer still considers this node master, but it must win an election first
        if welcome.cluster_id == self._context.state.cluster_id and welcome.term < self._election.term:
            # Never follow a master of an older term. Once it sees our term, it steps down or moves to a higher one.
            if address != welcome.master_address:
                self._context.follower.turn_to(welcome.master_address, effects)
            return
        self._context.follower.welcomed(welcome, now, effects)
        if welcome.cluster_id == self._context.state.cluster_id:
            # The `Welcome` may be stale, so let the master's tail response decide whether the logs match.
            self._context.follower.link.phase = "catching"
            self._context.follower.want_tail(self._context.state.term, effects)
        else:
            self._context.follower.want_snapshot(effects)

    def _install(self, snapshot: Snapshot, now: Now, effects: Effects) -> None:
        if self._context.follower.link.phase != "joining":
            return  # stale response; the log has advanced since the request
        try:
            state = load(snapshot.state)
            problem = "" if state.hash() == snapshot.state_hash else "state hash mismatch"
        except ValueError as error:
            problem = f"invalid state: {str(error).splitlines()[0]}"
        if problem:
            effects.journal.append(JournalEntry("snapshot refused", {"why": problem}))
            self._context.follower.link.phase = "seeking"
            return
        local = self._context.state
        if local.cluster_id == state.cluster_id and snapshot.term < self._election.term:
            self._context.follower.link.phase = "seeking"  # that master will raise its term or step down
            return
        if local.cluster_id not in {"", state.cluster_id}:
            stopped_instances = f", which stops {', '.join(local.instances)[:500]}" if local.instances else ""
            reason = f"is leaving cluster {local.cluster_id} for {state.cluster_id}{stopped_instances}"
            effects.journal.append(JournalEntry("joined another cluster", {"why": reason}))
        if local.cluster_id == state.cluster_id and (rolled_back := _undone(local, state)):
            effects.journal.append(
                JournalEntry("undone", {"why": f"acknowledged while partitioned ({', '.join(rolled_back)[:1000]})"})
            )
        self._adopt(state, snapshot.term, effects)
        self._context.follower.link.agreed = True
        self._enter(self._context.held, now, effects)
        self._context.follower.want_tail(snapshot.term, effects)

    def _adopt(self, state: State, term: int, effects: Effects) -> None:
        """Replace the local state with a snapshot's and restart the log from it."""
        if self._context.state.cluster_id != state.cluster_id:
            self._election.join_another(effects)
        previous_position = {"index": self._context.state.index, "term": self._context.state.term}
        self._context.state, self._context.tentative = state, state.copy()
        self._context.consensus.adopt(term, state.index)
        self._context.follower.sequencer.reset(state.index + 1)
        effects.reset_log = self._context.header(previous_position)

    def expect(self, records: Iterable[Record], effects: Effects) -> None:
        """Subscribe to the gossip of the nodes that join in these records."""
        for record in records:
            event = record.event
            if isinstance(event, NodeJoined) and event.node_id != self._context.node_id and event.facts.addresses:
                effects.messages.append(Subscribe(event.facts.addresses[0], "gossip"))

    def followed(self, now: Now, effects: Effects) -> None:
        """After an append, request more records, or join the cluster if the log has reached the master's head."""
        link, state = self._context.follower.link, self._context.state
        if link.phase == "catching":
            if state.index < link.head:
                self._context.follower.want_tail(state.term, effects)
            else:
                link.phase = "following"
        self._join_if_due(now, effects)

    def _join_if_due(self, now: Now, effects: Effects) -> None:
        self._identity.give_way(effects)
        join_pending = any(isinstance(submission.command, ReportNode) for submission in self._context.follower.outbox)
        if self._context.follower.link.phase == "following" and not self._context.is_member and not join_pending:
            self._mastery.report_myself(now, effects)


def _undone(mine: State, theirs: State) -> list[str]:
    """List the changes in the local state that are missing from the master's snapshot.

    Include instances that no client command created, since clients may already know a migrated instance.
    """
    oldest_index = next(iter(theirs.outcomes.values())).index if len(theirs.outcomes) >= OUTCOMES_KEPT else -1
    lost_outcomes = (
        entry
        for command_id, entry in mine.outcomes.items()
        if command_id not in theirs.outcomes and entry.index > oldest_index
    )
    lost_instances = mine.instances.keys() - theirs.instances.keys() - theirs.past_instances.keys()
    descriptions = [f"{entry.changed} {entry.subject}" for entry in lost_outcomes if entry.subject is not None]
    return [*dict.fromkeys([*descriptions, *(f"created {entry}" for entry in sorted(lost_instances))])]


class Reception:
    """Serves peer requests. Any node handles `Hello` and votes; only the master serves commands and its log."""

    def __init__(
        self, context: ReplicaContext, election: Election, identity: Identity, merging: Merging, mastery: Mastery
    ) -> None:
        """Connect the handler to the replica's components."""
        self._context = context
        self._election = election
        self._identity = identity
        self._merging = merging
        self._mastery = mastery

    def asked(self, given: RequestReceived, now: Now, effects: Effects) -> None:
        """Validate and dispatch a peer's request."""
        context, body = self._context, given.envelope.body
        if isinstance(body, Hello):
            context.reply(given.reply_to, self._greet(given, body, now, effects), effects)
        elif isinstance(body, AskVote) and given.envelope.cluster == context.state.cluster_id:
            context.reply(given.reply_to, self._election.asked(given, body, now, effects), effects)
        elif (rejection := self._not_for_us(given)) is not None:
            effects.journal.append(JournalEntry("refused", {"code": rejection.code, "reason": rejection.reason}))
            context.reply(given.reply_to, rejection, effects)
        else:
            self._serve(given, now, effects)

    def _not_for_us(self, given: RequestReceived) -> Refusal | None:
        context = self._context
        if given.envelope.cluster != context.state.cluster_id:
            return Refusal(code="other_cluster", reason=f"this node belongs to cluster {context.state.cluster_id}")
        if not context.is_master:
            master = context.follower.link.master or "unknown"
            return Refusal(code="not_master", reason=f"this node is not the master (master: {master})")
        if isinstance(given.envelope.body, Submit) and given.envelope.body.term != context.consensus.term:
            # The sender must first resubmit what the previous master acknowledged, to keep its reports in order.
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
                # The I/O layer fills in the lines from the log, up to this head.
                context.reply(given.reply_to, Tail(head=context.state.index, term=context.consensus.term), effects)
            case _:
                rejection = Refusal(code="unexpected", reason=f"{body.type} is not a request")
                context.reply(given.reply_to, rejection, effects)

    def _snapshot(self) -> Snapshot:
        state = self._context.state
        return Snapshot(index=state.index, term=state.term, state=state.dump(), state_hash=state.hash())

    def _greet(self, given: RequestReceived, hello: Hello, now: Now, effects: Effects) -> Welcome | Refusal:
        context, source = self._context, given.envelope.source
        link = context.follower.link
        if rejection := self._identity.imposter(given, hello, now):
            effects.journal.append(JournalEntry("hello refused", {"address": hello.address, "why": rejection.reason}))
            return rejection
        if context.is_master and given.envelope.cluster == context.cluster_id:
            self._election.meet(source, hello, now, effects)
        has_master = self._election.has_master(now.seconds)
        is_new = not link.master_address or not context.state.cluster_id
        master_unknown = not context.is_master and (is_new or link.phase == "seeking" or not has_master)
        if master_unknown or (context.is_master and context.state.term != context.consensus.term):
            details: dict[str, object] = {
                "seeks": master_unknown and context.may_begin,
                "fresh": context.state.index < 0,
            }
            details["expects"] = context.state.master
            return Refusal(code="no_master", reason="this node has no master yet", details=details)
        is_other_cluster_master = given.envelope.cluster != context.cluster_id and hello.leads > 0
        if is_other_cluster_master:
            self._merging.met(hello.address)
        else:
            effects.messages.append(Subscribe(hello.address, "gossip"))
        peers = {
            node_id: node.facts.addresses[0]
            for node_id, node in context.state.nodes.items()
            if node.facts.addresses and node_id != source
        }
        if context.is_master and not is_other_cluster_master:
            context.membership.hear(source, given.envelope.incarnation, hello.address, now.seconds)
        return Welcome(
            cluster_id=context.cluster_id,
            master=context.node_id if context.is_master else link.master,
            master_address=context.address if context.is_master else link.master_address,
            term=context.consensus.term,
            head=context.state.index,
            peers=peers,
            stays=(not self._merging.is_open_for(hello.address) or None) if is_other_cluster_master else None,
        )
