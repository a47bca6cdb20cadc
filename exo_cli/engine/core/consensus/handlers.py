"""Handlers for published messages, responses and requests from peers.

`context.follower.link` is this node's connection to the master. Its phase is "seeking" (no master), "joining" (awaiting
a snapshot), "catching" (fetching the missing tail of the log) or "following" (caught up). `context.state.cluster_id` is
the cluster in the local log. `context.cluster_id` is the same, or else the cluster that this node has begun to join.
"""

from collections.abc import Iterable
from dataclasses import dataclass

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
from exo_cli.engine.core.consensus.follower import MasterLink
from exo_cli.engine.core.consensus.identity import ClusterMerger, IdentityGuard
from exo_cli.engine.core.consensus.master import MasterRole
from exo_cli.engine.core.consensus.proposals import PendingProposals
from exo_cli.engine.core.consensus.roaming import handle_address_update
from exo_cli.engine.core.consensus.terms import term_epoch
from exo_cli.engine.core.consensus.transitions import RoleTransitions
from exo_cli.engine.core.desired_state import desired_instances, placement_id_of
from exo_cli.engine.core.events import By, NodeJoined, Record
from exo_cli.engine.core.ids import derive_id
from exo_cli.engine.core.protocol.commands import Submission
from exo_cli.engine.core.protocol.messages import (
    Ack,
    AddressUpdate,
    Envelope,
    ErrorResponse,
    GetLogTail,
    GetSnapshot,
    Heartbeat,
    Hello,
    LogBatch,
    LogTail,
    PeerHeartbeat,
    Snapshot,
    SubmitRequest,
    SubmitResponse,
    VoteRequest,
    VoteResponse,
    Welcome,
)
from exo_cli.engine.core.scheduler.partition_merge import diff_placements
from exo_cli.engine.core.state import MAX_OUTCOMES, State, load


@dataclass(eq=False)
class PeerMessageHandler:
    """Handles published messages and responses: joining, log catch-up and snapshot installation."""

    _context: ReplicaContext
    _election: Election
    _identity: IdentityGuard
    _merger: ClusterMerger
    _transitions: RoleTransitions
    _master_role: MasterRole
    _proposals: PendingProposals
    _verified_index: int = -1  # where the state hash was last compared with the master's

    def handle_message(self, envelope: Envelope, now: Now, effects: Effects) -> None:
        """Dispatch a published message: any node's `PeerHeartbeat`, or the master's `Heartbeat` or `LogBatch`."""
        body = envelope.body
        # A sender that uses this node's own ID is treated like a node outside the cluster.
        is_from_outsider = envelope.cluster != self._context.cluster_id or envelope.source == self._context.node_id
        if is_from_outsider:
            reason = "other cluster" if envelope.cluster else "no cluster"
            effects.journal.append(JournalEntry("dropped", {"why": reason}))
            return
        if isinstance(body, PeerHeartbeat):
            self._handle_peer_heartbeat(envelope, body, now, effects)
        elif isinstance(body, Heartbeat | LogBatch):
            if self._context.is_master or self._election.is_stale(body.term):
                return  # only followers handle these messages, and never from the master of an older term
            self._handle_master_broadcast(body, now, effects)

    def _handle_peer_heartbeat(self, envelope: Envelope, body: PeerHeartbeat, now: Now, effects: Effects) -> None:
        """Copy a heartbeat into the peer's status, then check for a rival master and for newly replicated commands."""
        peer = self._context.membership.record_contact(envelope.source, envelope.incarnation, body.address, now.seconds)
        if peer is None:
            return  # from an earlier incarnation of the peer
        peer.memory_available_bytes = body.memory_available_bytes
        peer.open_streams = body.open_streams
        peer.busy_instances = frozenset(body.busy or ())
        peer.unreachable_peers = frozenset(body.misses)
        peer.term = body.term
        peer.head = body.head
        peer.follower_count = body.follower_count
        peer.master_since_term = body.since
        peer.is_client = body.is_client
        peer.conditions = tuple(condition for condition in body.conditions if condition.observer_id == envelope.source)
        self._election.handle_peer_heartbeat(envelope, body, now, effects)
        if self._context.is_master:
            self._master_role.acknowledge_committed(now, effects)

    def _handle_master_broadcast(self, body: Heartbeat | LogBatch, now: Now, effects: Effects) -> None:
        """As a follower, handle a heartbeat or a batch of records from the master of the current or a later term."""
        context = self._context
        follower = self._context.follower
        context.record_master_contact(now.seconds)  # postpones the next election
        follower.link.master_seen_at = now.seconds  # postpones the search for another master
        if isinstance(body, Heartbeat):
            follower.handle_heartbeat(body, context.state.term, now, effects)
            if follower.link.log_matches:  # Otherwise the master's indexes may denote other records than ours.
                context.fully_replicated_index = body.fully_replicated_index
            self._verify_state_hash(body, effects)
        elif follower.check_log_match(body.term, context.state.term, effects):
            records = follower.receive_records(body, effects)
            self._append_records(records, effects)

    def _verify_state_hash(self, heartbeat: Heartbeat, effects: Effects) -> None:
        """Request a snapshot if the local state hash differs from the master's at the same index."""
        state = self._context.state
        is_comparable = self._context.follower.link.phase == "following" and heartbeat.hash_index == state.index
        if not is_comparable or self._verified_index == state.index:  # Hash each state only once.
            return
        if state.hash() != heartbeat.state_hash:
            effects.journal.append(JournalEntry("diverged", {"index": state.index, "why": "state hash mismatch"}))
            self._context.follower.request_snapshot(effects)
        self._verified_index = state.index

    def _append_records(self, records: list[Record], effects: Effects) -> None:
        if records:
            self._context.log.append(records)
            effects.records += records

    def handle_response(self, response: ResponseReceived, now: Now, effects: Effects) -> None:
        """Complete the request that a peer has answered, then dispatch the response body if it needs more handling."""
        follower = self._context.follower
        address = follower.request_address(response.request_id)
        body = follower.handle_response(response.request_id, response.envelope, response.error, now, effects)
        match body:
            case Welcome():
                self._handle_welcome(body, address, now, effects)
            case ErrorResponse() if body.code == "duplicate_id":
                self._identity.handle_duplicate_rejection(response, body, address, now, effects)
            case ErrorResponse() if body.code == "no_master" and response.envelope is not None:
                self._handle_no_master(response.envelope, body, now, effects)
            case Snapshot() | LogTail() | SubmitResponse() if self._context.is_master:
                pass  # this node has become master since it sent the request, so the response is obsolete
            case Snapshot():
                self._install_snapshot(body, effects)
            case LogTail() if not self._election.is_stale(follower.link.term):
                self._append_records(follower.receive_records(body, effects), effects)
            case VoteResponse() if response.envelope is not None:
                self._election.handle_vote_response(response.envelope.source, body, now, effects)
            case SubmitResponse():
                self._proposals.handle_master_response(body, now, effects)
            case _:
                pass

    def _handle_welcome(self, welcome: Welcome, address: str, now: Now, effects: Effects) -> None:
        """Follow the master named in a `Welcome` if allowed. A master first steps down if the clusters should merge."""
        self._merger.record_seed_cluster(welcome, address)  # if `--peer` named this address, remember its cluster
        if self._context.is_master and self._merger.should_merge_into(welcome, address):
            self._merger.start_merge(now, effects)
        state = self._context.state
        has_followers = state.master == self._context.node_id and len(state.nodes) > 1
        would_abandon_followers = has_followers and welcome.cluster_id != state.cluster_id
        if not self._context.is_master and not would_abandon_followers and self._merger.can_join(welcome, address):
            self._follow_master(welcome, address, now, effects)
        else:
            # The `Welcome` may still reveal a rival master to watch, or a foreign cluster to warn the operator about.
            self._identity.record_probe_result(welcome, address, effects)

    def _handle_no_master(self, envelope: Envelope, rejection: ErrorResponse, now: Now, effects: Effects) -> None:
        """Handle a peer's answer that it has no master either: inform the election, or bootstrap the cluster."""
        self._identity.clear_rejection()  # the peer did not reject this node's ID as a duplicate
        context = self._context
        if envelope.cluster == context.state.cluster_id:
            if rejection.details.get("expects") == context.node_id:
                self._election.is_expected_master = True
            self._election.has_masterless_peer = True
        if context.is_master or not context.can_bootstrap or rejection.details.get("seeks") is not True:
            return
        if self._election.would_lose_to_rival(now.seconds):
            return
        # Either node could found the cluster. One that has a log goes first, and then the lower ID.
        if (context.state.index < 0, context.node_id) < (rejection.details.get("fresh") is True, envelope.source):
            self._transitions.bootstrap(now, effects)

    def _follow_master(self, welcome: Welcome, sender_address: str, now: Now, effects: Effects) -> None:
        """Link to the master in a `Welcome`, then request its log tail, or a snapshot if it leads another cluster."""
        self._identity.clear_rejection()  # the sender did not reject this node's ID as a duplicate
        if welcome.master == self._context.node_id:
            return  # the sender still considers this node master, but this node must win an election first
        is_same_cluster = welcome.cluster_id == self._context.state.cluster_id
        if is_same_cluster and self._election.is_stale(welcome.term):
            # Do not follow a master of an older term, but make sure that it learns this node's term from a `Hello`.
            # That master then steps down or moves to a higher term.
            has_master_received_hello = sender_address == welcome.master_address
            if not has_master_received_hello:
                self._context.follower.contact_master(welcome.master_address, effects)
            return
        self._context.follower.handle_welcome(welcome, now, effects)
        if is_same_cluster:
            # Always enter the catch-up phase. Only the master's response can confirm that the two logs match.
            self._context.follower.link.phase = "catching"
            self._context.follower.request_tail(self._context.state.term, effects)
        else:
            self._context.follower.request_snapshot(effects)

    def _install_snapshot(self, snapshot: Snapshot, effects: Effects) -> None:
        """Adopt the master's snapshot, or go back to seeking a master if the snapshot cannot be used.

        A snapshot cannot be used if it is invalid or from an older term. Nor can it be used if it would undo changes to
        model placements that this node logged during a partition. Those changes are sent to the master first.
        """
        is_awaiting_snapshot = self._context.follower.link.phase == "joining"
        if not is_awaiting_snapshot:
            return
        try:
            new_state = load(snapshot.state)
            problem = "" if new_state.hash() == snapshot.state_hash else "state hash mismatch"
        except ValueError as error:
            problem = f"invalid state: {str(error).splitlines()[0]}"
        if problem:
            effects.journal.append(JournalEntry("snapshot refused", {"why": problem}))
            self._context.follower.link.phase = "seeking"
            return
        if self._context.state.cluster_id == new_state.cluster_id and self._election.is_stale(snapshot.term):
            self._context.follower.link.phase = "seeking"  # that master will raise its term or step down
            return
        has_submitted_changes = self._submit_placement_changes(new_state, effects)
        if has_submitted_changes:
            self._context.follower.link.phase = "seeking"  # wait for a snapshot that includes those changes
            return
        self._adopt_snapshot(snapshot, new_state, effects)

    def _adopt_snapshot(self, snapshot: Snapshot, new_state: State, effects: Effects) -> None:
        """Replace the local state with the snapshot's `new_state`, and request the records after the snapshot."""
        context = self._context
        old_state = context.state
        _journal_discarded_state(old_state, new_state, effects)
        if old_state.cluster_id != new_state.cluster_id:
            self._election.reset_vote(effects)
        context.restore(new_state, snapshot.term)
        self._identity.check_logged_incarnation(effects)
        effects.reset_log = context.build_header({"index": old_state.index, "term": old_state.term})
        # `repair` lets the local log keep the records that it shares with the master's. Two clusters share no records.
        effects.log_repair = snapshot.repair if old_state.cluster_id == new_state.cluster_id else None
        members = context.membership.peer_addresses(new_state, context.node_id)  # Some joined after the `Welcome`.
        effects.messages += [Subscribe(address, "gossip") for address in members.values()]
        context.follower.link.log_matches = True
        context.follower.request_tail(snapshot.term, effects)

    def _submit_placement_changes(self, snapshot: State, effects: Effects) -> bool:
        """Send the master the local placement changes that a partition kept from it. Return whether any exist."""
        context = self._context
        link = self._context.follower.link
        if context.state.cluster_id != snapshot.cluster_id:
            return False
        # A sole voter needs nobody's vote. If it was restored from a backup, it can win without acknowledged records.
        may_be_restored = len(snapshot.voters) == 1 and term_epoch(snapshot.term) == term_epoch(context.state.term)
        lacked_quorum = snapshot.is_strict and not may_be_restored
        # A restart ends both this node's membership and its instances.
        command = diff_placements(context.state, snapshot, is_running=context.is_member, lacked_quorum=lacked_quorum)
        if command is None:
            return False
        command_id = derive_id("merge", context.node_id, str(snapshot.term), str(snapshot.index))
        submission = Submission(command_id=command_id, by=By(node=context.node_id), command=command)
        context.follower.send_request(
            link.master_address, SubmitRequest(term=snapshot.term, submissions=(submission,)), effects
        )
        return True

    def subscribe_to_new_members(self, records: Iterable[Record], effects: Effects) -> None:
        for record in records:
            event = record.event
            if isinstance(event, NodeJoined) and event.node_id != self._context.node_id and event.facts.addresses:
                effects.messages.append(Subscribe(event.facts.addresses[0], "gossip"))

    def continue_catch_up(self, effects: Effects) -> None:
        """After an append, request more records, unless the log has reached the master's head."""
        link = self._context.follower.link
        state = self._context.state
        if link.phase == "catching":
            if state.index < link.head:
                self._context.follower.request_tail(state.term, effects)
            else:
                link.phase = "following"
        self._identity.check_logged_incarnation(effects)


def _journal_discarded_state(local: State, snapshot: State, effects: Effects) -> None:
    """Journal what a snapshot discards: this node's former cluster, or changes acknowledged during a partition."""
    if local.cluster_id == snapshot.cluster_id:
        if rolled_back := _describe_rolled_back(local, snapshot):
            reason = f"acknowledged while partitioned ({', '.join(rolled_back)[:1000]})"
            effects.journal.append(JournalEntry("undone", {"why": reason}))
    elif local.cluster_id:
        stopped_instances = f", which stops {', '.join(local.instances)[:500]}" if local.instances else ""
        reason = f"is leaving cluster {local.cluster_id} for {snapshot.cluster_id}{stopped_instances}"
        effects.journal.append(JournalEntry("joined another cluster", {"why": reason}))


def _describe_rolled_back(local: State, snapshot: State) -> list[str]:
    """Describe each local change that the master's snapshot lacks, as in `created INSTANCE_ID`."""
    has_evicted_outcomes = len(snapshot.outcomes) >= MAX_OUTCOMES
    evicted_up_to_index = next(iter(snapshot.outcomes.values())).index if has_evicted_outcomes else -1
    changes = list[tuple[str, str]]()
    for command_id, outcome in local.outcomes.items():
        is_lost = command_id not in snapshot.outcomes and outcome.index > evicted_up_to_index
        if is_lost and outcome.subject is not None:
            changes.append((outcome.changed, outcome.subject))
    # An instance that the master created on its own initiative has no outcome, so compare the instances as well.
    lost_instances = local.instances.keys() - snapshot.instances.keys() - snapshot.past_instances.keys()
    changes += [("created", instance_id) for instance_id in sorted(lost_instances)]
    # A change is not lost if the snapshot has its placement, or a user deleted that placement.
    known_placements = {instance.placement_id for instance in desired_instances(snapshot)}
    known_placements |= {key for key, reason in snapshot.ended_placements.items() if reason.is_requested}
    return [
        f"{change} {subject}"
        for change, subject in dict.fromkeys(changes)
        if placement_id_of(local, subject) not in known_placements
    ]


@dataclass(eq=False)
class PeerRequestHandler:
    """Serves peer requests. Any node handles `Hello` and votes; only the master serves commands and its log."""

    _context: ReplicaContext
    _election: Election
    _identity: IdentityGuard
    _merger: ClusterMerger
    _master_role: MasterRole

    def handle_request(self, request: RequestReceived, now: Now, effects: Effects) -> None:
        """Serve a peer's request or reject it. Only `Hello` is served for a node outside this node's cluster."""
        context = self._context
        body = request.envelope.body
        sender_cluster_id = request.envelope.cluster
        if isinstance(body, Hello):
            context.reply(request.reply_to, self._handle_hello(request, body, now, effects), effects)
        elif isinstance(body, VoteRequest) and sender_cluster_id == context.state.cluster_id:
            # A vote compares two logs, so the candidate must be in the cluster of the local log.
            context.reply(request.reply_to, self._election.handle_vote_request(request, body, now, effects), effects)
        elif isinstance(body, AddressUpdate) and sender_cluster_id == context.cluster_id:
            # Addresses already matter while this node is still joining the sender's cluster.
            handle_address_update(context, request.envelope, body.address, effects)
            context.reply(request.reply_to, Ack(), effects)
        else:
            self._serve_as_master_or_reject(request, now, effects)

    def _validate_master_request(self, request: RequestReceived) -> ErrorResponse | None:
        """Return why this node cannot serve a request meant for the master, or None if it can."""
        context = self._context
        if request.envelope.cluster != context.state.cluster_id:
            return ErrorResponse(
                code="other_cluster", reason=f"this node belongs to cluster {context.state.cluster_id}"
            )
        if not context.is_master:
            master = context.follower.link.master or "unknown"
            return ErrorResponse(code="not_master", reason=f"this node is not the master (master: {master})")
        if isinstance(request.envelope.body, SubmitRequest) and request.envelope.body.term != context.log.term:
            # The sender must first resubmit what the previous master acknowledged, to keep its reports in order.
            return ErrorResponse(code="other_term", reason=f"this node is master of term {context.log.term}")
        return None

    def _serve_as_master_or_reject(self, request: RequestReceived, now: Now, effects: Effects) -> None:
        context = self._context
        if rejection := self._validate_master_request(request):
            effects.journal.append(JournalEntry("refused", {"code": rejection.code, "reason": rejection.reason}))
            context.reply(request.reply_to, rejection, effects)
            return
        body = request.envelope.body
        match body:
            case SubmitRequest():
                self._master_role.handle_forwarded_commands(body, request.reply_to, now, effects)
            case GetSnapshot():
                state = context.state
                snapshot = Snapshot(index=state.index, term=state.term, state=state.dump(), state_hash=state.hash())
                context.reply(request.reply_to, snapshot, effects)
            case GetLogTail():
                # The I/O layer fills in the lines from the log, up to this head.
                context.reply(request.reply_to, LogTail(head=context.state.index, term=context.log.term), effects)
            case _:
                rejection = ErrorResponse(code="unexpected", reason=f"{body.type} is not a request")
                context.reply(request.reply_to, rejection, effects)

    def _handle_hello(
        self, request: RequestReceived, hello: Hello, now: Now, effects: Effects
    ) -> Welcome | ErrorResponse:
        """Tell a node which master to follow, or why it cannot join yet. A rival's `Hello` may depose this master."""
        context = self._context
        envelope = request.envelope
        if rejection := self._identity.check_duplicate_id(envelope.source, hello, now, effects):
            return rejection
        link = context.follower.link  # stepping down below would replace this with an empty link that names no master
        if context.is_master and envelope.cluster == context.cluster_id:
            self._election.resolve_master_conflict(envelope.source, hello, now, effects)
        if context.is_master:
            has_master = context.state.term == context.log.term
        else:
            is_linked = bool(link.master_address and context.state.cluster_id) and link.phase != "seeking"
            has_master = is_linked and self._election.has_master(now.seconds)
        if not has_master:
            if envelope.cluster and envelope.cluster == context.state.cluster_id:
                # An election may need the sender's vote, and its address may have changed.
                effects.messages.append(Subscribe(hello.address, "gossip"))
            details: dict[str, object] = {
                "seeks": not context.is_master and context.can_bootstrap,
                "fresh": context.state.index < 0,
                "expects": context.state.master,
            }
            return ErrorResponse(code="no_master", reason="this node has no master yet", details=details)
        if hello.follower_count and envelope.cluster != context.cluster_id:  # The two clusters may merge.
            self._merger.probe_other_master(hello.address)
            may_merge = self._merger.can_merge_with(hello.address)
            return self._build_welcome(link, envelope.source, refuses_to_merge=not may_merge)
        effects.messages.append(Subscribe(hello.address, "gossip"))
        if context.is_master:
            peer = context.membership.record_contact(envelope.source, envelope.incarnation, hello.address, now.seconds)
            if peer is not None:
                peer.name = hello.facts.name
        return self._build_welcome(link, envelope.source, refuses_to_merge=False)

    def _build_welcome(self, link: MasterLink, recipient_id: str, *, refuses_to_merge: bool) -> Welcome:
        """Describe the master and members. `refuses_to_merge` says that this cluster will not join the recipient's."""
        context = self._context
        advertised_addresses = {
            node_id: node.facts.addresses[0]
            for node_id, node in context.state.nodes.items()
            if node.facts.addresses and node_id != recipient_id
        }
        nodes = context.state.nodes.items()
        endpoints = {node_id: node.facts.all_addresses for node_id, node in nodes if len(node.facts.endpoints) > 1}
        return Welcome(
            cluster_id=context.cluster_id,
            master=context.node_id if context.is_master else link.master,
            master_address=context.address if context.is_master else link.master_address,
            term=context.log.term,
            head=context.state.index,
            peers=advertised_addresses,
            endpoints=endpoints or None,  # None is omitted on the wire
            stays=refuses_to_merge or None,
        )
