"""The master role: decide commands, acknowledge them and run cluster maintenance.

`context.state` is the committed state, made of the records that are durable on this node. `context.tentative` also has
the proposed records that are not yet durable. Commands are decided against the tentative state and acknowledged from
the committed state. Each gets exactly one result: "committed", "refused", or "unknown" after its deadline.

A "member" is a node in the state's `nodes`. A "peer" is a node, member or not, whose heartbeats this node tracks.
A "strict" cluster acknowledges a client's command only once a quorum has stored it.
"""

from collections.abc import Sequence
from functools import partial

from exo_cli.engine.core.consensus.context import ReplicaContext
from exo_cli.engine.core.consensus.effects import CommandSubmitted, Effects, JournalEntry, Now, Publish, Subscribe
from exo_cli.engine.core.consensus.lag_monitor import LagMonitor
from exo_cli.engine.core.consensus.progress import ProgressTracker
from exo_cli.engine.core.consensus.proposals import PendingProposals, PendingRequest, rejected_result
from exo_cli.engine.core.consensus.reports import Reporter
from exo_cli.engine.core.errors import ExitCode, Rejection
from exo_cli.engine.core.events import By, Event, InstancesYielding, Record
from exo_cli.engine.core.health import Impact, impact_of
from exo_cli.engine.core.protocol.commands import (
    Command,
    MergePlacements,
    PlaceInstance,
    PromoteNode,
    ReloadInstance,
    ReportDownload,
    ReportLinks,
    ReportNode,
    ReportNodeLost,
    ReportRefusal,
    ReportRunner,
    ReportTask,
    Submission,
)
from exo_cli.engine.core.protocol.log_format import encode_record
from exo_cli.engine.core.protocol.messages import CommandResult, LogBatch, SubmitRequest
from exo_cli.engine.core.scheduler.decider import decide, orphan_cleanup_commands, reject_no_quorum
from exo_cli.engine.core.scheduler.instances import Decision, find_existing_instance, find_retried_placement
from exo_cli.engine.core.scheduler.reconciler import run_pass
from exo_cli.engine.core.scheduler.timers import Timers
from exo_cli.engine.core.scheduler.turns import TurnQueue
from exo_cli.engine.core.state import Outcome, with_reachable_nodes

# How long a deleted instance's runner has to report its shutdown before the master reports it instead.
SETTLE_SECONDS = 30.0
# Must be shorter than the follower's request timeout.
SUBMIT_TIMEOUT_SECONDS = 4.0
BATCH_BYTES = 512 << 10
WRITE_TEST_SECONDS = 2.0
"""How often a master that cannot write tries to log that. Its monitor forgets a failure that does not recur."""
REPLICATION_WAIT_SECONDS = 0.25
"""How long the acknowledgment of a client command waits for replication to a second node."""
_GENERIC_OUTCOME = Outcome(index=-1, subject=None, changed="changed")


class MasterRole:
    """Decides commands while this node is master, and forwards them to the master otherwise."""

    def __init__(
        self, context: ReplicaContext, proposals: PendingProposals, progress: ProgressTracker, reporter: Reporter
    ) -> None:
        self._reporter = reporter
        self._context = context
        self._proposals = proposals
        self._progress = progress
        # The next three tables are keyed by the ID of a command whose result has not been sent yet.
        self._pending_indexes: dict[str, int] = {}  # the log index that must be durable before the result is sent
        self._replication_deadlines: dict[str, float] = {}  # when the result stops waiting for replication
        self._noop_outcomes: dict[str, Outcome] = {}  # the result of a command that changes nothing and is not logged
        self._orphaned_since: dict[str, float] = {}  # by ID of a runner or task whose instance was deleted
        self._timed_out_nodes: set[str] = set()
        self._timers = Timers()
        self._turns = TurnQueue()
        self._next_write_test_at = float("-inf")  # when to append again if the log has become unwritable
        self.lag_monitor = LagMonitor(context.node_id, context.membership)

    def handle_client_command(self, request: CommandSubmitted, now: Now, effects: Effects) -> None:
        """Register a local client's command for a response, then decide it or forward it to the master."""
        submission = request.submission
        deadline = now.seconds + request.timeout_seconds
        self._proposals.register(PendingRequest(request.reply_to, (submission,), deadline, is_peer=False))
        if self._context.is_master:
            self.decide(submission, now, effects)
        else:
            self._context.follower.forward(submission)

    def handle_forwarded_commands(self, submit: SubmitRequest, reply_to: object, now: Now, effects: Effects) -> None:
        """Decide a follower's batch of commands. The response is sent once all have results."""
        # A batch may repeat a command ID. That gets one result, and `decide` treats the repeat as a retry.
        unique_submissions = tuple({forwarded.command_id: forwarded for forwarded in submit.submissions}.values())
        deadline = now.seconds + SUBMIT_TIMEOUT_SECONDS
        self._proposals.register(PendingRequest(reply_to, unique_submissions, deadline, is_peer=True))
        for submission in submit.submissions:
            self.decide(submission, now, effects)

    def decide_outbox(self, now: Now, effects: Effects) -> None:
        """Decide this node's reports, such as its join, and then the commands queued for the previous master."""
        follower = self._context.follower
        submissions = sorted(follower.outbox, key=lambda each: each.command_id not in self._reporter.in_flight)
        follower.outbox = []
        for submission in submissions:
            self.decide(submission, now, effects)

    def decide(self, submission: Submission, now: Now, effects: Effects) -> None:
        """Reject a command or propose its events. An accepted command gets its result once the records are durable."""
        command_id = submission.command_id
        if self._answer_if_retry(submission, now, effects):
            return  # Deciding the command again could undo later commands.
        if not self._context.term_started:
            self._postpone_or_reject(command_id, "the master's term has not started", effects)
            return
        decision = self._run_decider(submission, now, effects)
        if isinstance(decision, Rejection):
            effects.journal.append(JournalEntry("refused", {"code": decision.code, "reason": decision.reason}))
            self._proposals.resolve(rejected_result(command_id, decision), effects)
        elif decision:
            self._propose_events(submission, events=decision, now=now, effects=effects)
        else:
            self._accept_noop(submission, now, effects)

    def _propose_events(self, submission: Submission, events: Sequence[Event], now: Now, effects: Effects) -> None:
        """Propose a command's events as log records, and make its result wait for the last record."""
        origin = last_record_origin = submission.by  # Each record says who caused it.
        if _needs_deduplication(submission):
            # A logged command ID marks the command as done. Only the last record gets the ID, so that a command
            # whose records were only partly written is decided again.
            last_record_origin = origin.model_copy(update={"command_id": submission.command_id})
        self._context.propose(events[:-1], origin, now, effects)
        records = self._context.propose(events[-1:], last_record_origin, now, effects)
        self._pending_indexes[submission.command_id] = records[-1].index
        self._require_replication(submission, now)

    def _accept_noop(self, submission: Submission, now: Now, effects: Effects) -> None:
        """Acknowledge a command that changes nothing, once the records that it was decided against are durable."""
        matching_id = self._find_matching_instance(submission)
        self._noop_outcomes[submission.command_id] = Outcome(index=-1, subject=matching_id, changed="unchanged")
        self._pending_indexes[submission.command_id] = self._context.log.last_index
        if self._context.state.is_strict:  # A strict cluster also waits until a quorum has those records.
            self._require_replication(submission, now)
        self.acknowledge_committed(now, effects)

    def _answer_if_retry(self, submission: Submission, now: Now, effects: Effects) -> bool:
        """Return whether a command was decided before. If so, it gets the result of that attempt, now or later."""
        command_id = submission.command_id
        if command_id in self._pending_indexes:
            return True  # The pending result will answer both attempts.
        if (result := self._proposals.cached_result(command_id)) is not None:
            self._proposals.resolve(result, effects)
            return True
        if (outcome := self._context.state.outcomes.get(command_id)) is not None:
            # A previous master committed it, but may not have replicated it.
            self._pending_indexes[command_id] = outcome.index
            self._require_replication(submission, now)
            self.acknowledge_committed(now, effects)
            return True
        return False

    def _require_replication(self, submission: Submission, now: Now) -> None:
        if _is_client_command(submission.command):
            self._replication_deadlines[submission.command_id] = now.seconds + REPLICATION_WAIT_SECONDS

    def _admit_or_reject_join(self, report: ReportNode, now: Now, effects: Effects) -> Rejection | None:
        """Reject a joining node that the master would remove again at once. Return None if the report may proceed.

        If the node's heartbeats are missing, subscribe to them so that a later attempt can succeed. If the node is
        admitted, forget its earlier timeout and bring the logged conditions up to date.
        """
        context = self._context
        node_id = report.node_id
        if node_id == context.node_id or node_id in context.tentative.nodes:
            return None  # This is the master's own report or a member's update, not a join.
        if context.is_disabled(node_id, now.seconds):  # The node cannot write the log, or has stopped applying it.
            return Rejection("unavailable", f"node {node_id} cannot join until it can apply the log")
        if self._is_still_silent(node_id):
            # The master unsubscribed when the node timed out. Subscribe again at the node's first (advertised) address.
            effects.messages += [Subscribe(address, "gossip") for address in report.facts.addresses[:1]]
            return Rejection("unavailable", f"node {node_id} cannot join until its heartbeats arrive")
        self._timed_out_nodes.discard(node_id)
        self._log_conditions(now, effects)  # The log must show that the node has recovered before it shows the join.
        return None

    def _is_still_silent(self, node_id: str) -> bool:
        """Return whether neither a heartbeat nor a `Hello` has arrived since a node timed out."""
        return node_id in self._timed_out_nodes and node_id not in self._context.membership.peers

    def _run_decider(self, submission: Submission, now: Now, effects: Effects) -> Decision:
        """Return a command's events, or its rejection. A strict cluster without a quorum rejects client commands."""
        context = self._context
        command, command_id = submission.command, submission.command_id
        if isinstance(command, ReportNode) and (rejection := self._admit_or_reject_join(command, now, effects)):
            return rejection
        if _is_client_command(command) and (unreachable_voters := self._progress.blocking_voters(now.seconds)):
            return reject_no_quorum([context.state.name_of(voter) for voter in unreachable_voters])
        state = context.tentative
        match command:
            case PlaceInstance(takes_turns=True):
                decision = self._decide_preferring_live_nodes(command, command_id, now)
                return self._turns.admit(state, command, decision, now.seconds, now.at)
            case PlaceInstance():
                return self._decide_preferring_live_nodes(command, command_id, now)
            case ReloadInstance():
                return decide(state, command, command_id, self._find_busy_instances())
            case _:
                return decide(state, command, command_id)

    def _decide_preferring_live_nodes(self, command: Command, command_id: str, now: Now) -> Decision:
        """Decide a command using only the nodes whose heartbeats reach the master. If that fails, use all nodes."""
        state = self._context.tentative
        busy_instances = self._find_busy_instances()  # These must not be evicted to make room.
        live_state = with_reachable_nodes(state, partial(self._is_heard_by_master, now))
        if len(live_state.nodes) < len(state.nodes):
            decision = decide(live_state, command, command_id, busy_instances)
            if not isinstance(decision, Rejection):
                return decision
        return decide(state, command, command_id, busy_instances)

    def _is_heard_by_master(self, now: Now, node_id: str) -> bool:
        return node_id == self._context.node_id or self._context.membership.is_alive(node_id, now.seconds)

    def _is_heard_by_any_member(self, now: Now, node_id: str) -> bool:
        """Return whether a node is this master, or its heartbeats reach this master or one of its followers."""
        if self._is_heard_by_master(now, node_id):
            return True
        return self._context.membership.is_indirectly_reachable(node_id, self._context.state, now.seconds)

    def _find_matching_instance(self, submission: Submission) -> str | None:
        """Return the ID of the instance or placement that makes a `PlaceInstance` a no-op, or else None."""
        if not isinstance(submission.command, PlaceInstance):
            return None
        state = self._context.tentative
        command = submission.command
        instance = find_existing_instance(state, command)
        return instance.instance_id if instance else find_retried_placement(state, command, submission.command_id)

    # Commit ------------------------------------------------------------------------------------------------------

    def publish_committed(self, records: Sequence[Record], now: Now, effects: Effects) -> None:
        """Publish durable records in batches, then acknowledge their commands."""
        lines: list[str] = []
        batch_bytes = 0
        for record in records:
            lines.append(encode_record(record).decode().rstrip("\n"))
            batch_bytes += len(lines[-1])
            if batch_bytes > BATCH_BYTES:
                effects.messages.append(Publish("events", LogBatch(term=record.term, lines=tuple(lines))))
                lines = []
                batch_bytes = 0
        if lines:
            effects.messages.append(Publish("events", LogBatch(term=records[-1].term, lines=tuple(lines))))
        self.acknowledge_committed(now, effects)

    def acknowledge_committed(self, now: Now, effects: Effects) -> None:
        """Acknowledge each committed command, unless its result must still wait for replication.

        A command is committed once its records are durable on this master, whether or not a follower has them.
        """
        if not self._pending_indexes:
            return  # fast path: this runs on every peer heartbeat
        committed_index = self._context.state.index
        replicated_index = self._progress.replicated_index(now.seconds)
        has_followers = len(self._progress.match_indexes(now.seconds)) > 1  # One entry is the master's own.
        committed_ids = [command_id for command_id, index in self._pending_indexes.items() if index <= committed_index]
        for command_id in committed_ids:
            is_replicated = self._pending_indexes[command_id] <= replicated_index
            deadline = self._replication_deadlines.get(command_id)  # Only a client's command has one.
            must_wait = deadline is not None and (self._context.state.is_strict or now.seconds < deadline)
            if is_replicated or not must_wait:
                self._acknowledge(command_id, effects, replicated=is_replicated and has_followers)

    def _acknowledge(self, command_id: str, effects: Effects, *, replicated: bool) -> None:
        """Stop tracking a pending command, and send its "committed" result."""
        index = self._pending_indexes.pop(command_id)
        self._replication_deadlines.pop(command_id, None)
        if command_id in self._noop_outcomes:
            outcome = self._noop_outcomes.pop(command_id)
        else:  # The log records no outcome for an idempotent command, so such a command gets a generic one.
            outcome = self._context.state.outcomes.get(command_id, _GENERIC_OUTCOME)
        result = CommandResult(
            command_id=command_id,
            status="committed",
            index=index,
            subject=outcome.subject,  # the ID of the affected resource
            changed=outcome.changed,  # a verb, such as "created" or "unchanged"
            replicated=replicated,
        )
        self._proposals.resolve(result, effects)

    def handle_append_failure(self, dropped: Sequence[Record], error: str, effects: Effects) -> None:
        """Postpone or reject the commands whose records could not be written."""
        if not dropped:
            return
        first_index = dropped[0].index
        dropped_ids = [command_id for command_id, index in self._pending_indexes.items() if index >= first_index]
        for command_id in dropped_ids:
            del self._pending_indexes[command_id]
            self._noop_outcomes.pop(command_id, None)
            self._replication_deadlines.pop(command_id, None)
            self._postpone_or_reject(command_id, error, effects)

    def _postpone_or_reject(self, command_id: str, error: str, effects: Effects) -> None:
        """Handle a command that could not be logged: retry a local report later, and reject anything else."""
        if report := self._reporter.in_flight.get(command_id):
            self._context.follower.outbox.append(report.submission)
        else:
            rejection = Rejection("read_only", f"the log cannot be written: {error}", "df -h", ExitCode.FAILED)
            self._proposals.resolve(rejected_result(command_id, rejection), effects)

    def step_down(self) -> None:
        """Drop all pending commands, which the next master decides again."""
        for table in (self._pending_indexes, self._noop_outcomes, self._replication_deadlines, self._orphaned_since):
            table.clear()
        self._timed_out_nodes.clear()
        self.lag_monitor = LagMonitor(self._context.node_id, self._context.membership)
        self._timers = Timers()
        self._turns = TurnQueue()

    # Maintenance -------------------------------------------------------------------------------------------------

    def tick(self, now: Now, effects: Effects) -> None:
        """Send the results that are due, and run each of the master's periodic maintenance steps."""
        context = self._context
        self.acknowledge_committed(now, effects)
        if (voter_change := self._progress.next_voter_change(now.seconds)) is not None:
            context.propose([voter_change], By(node=context.node_id), now, effects)
        # A master that is configured not to vote promotes a follower, its heir, to be the next master.
        if (heir := self._progress.choose_successor(now.seconds)) is not None:
            command_id = f"heir-{heir}-{context.state.index}"
            self._decide_internal_command(PromoteNode(node_id=heir), command_id, now, effects)
        self._reconcile(now, effects)
        self._remove_timed_out_nodes(now, effects)
        self._log_conditions(now, effects)
        yielding_ids = self._turns.select_yielding(context.tentative, now.seconds)
        if context.term_started and yielding_ids != context.tentative.yielding:
            context.propose([InstancesYielding(instance_ids=yielding_ids)], By(node=context.node_id), now, effects)
        self._clean_up_orphans(now, effects)

    def _remove_timed_out_nodes(self, now: Now, effects: Effects) -> None:
        """Unsubscribe from each timed-out peer that no member can reach. If the peer is a member, log it as lost."""
        context = self._context
        for node_id in sorted(self._timed_out_nodes & context.tentative.nodes.keys()):  # Its removal was not written.
            self._timed_out_nodes.remove(node_id)
            addresses = context.tentative.nodes[node_id].facts.addresses
            effects.messages += [Subscribe(address, "gossip") for address in addresses[:1]]
        other_members = (node_id for node_id in context.state.nodes if node_id != context.node_id)
        context.membership.track(other_members, now.seconds)  # Even a member that was never heard must time out.
        for node_id in context.membership.timed_out_peers(now.seconds):
            if context.membership.is_indirectly_reachable(node_id, context.state, now.seconds):
                continue  # Only the peer's link to the master is down.
            address = context.membership.peers[node_id].address
            is_reused = any(peer.address == address for peer in context.membership.live_peers(now.seconds).values())
            if address and not is_reused:
                effects.messages.append(Subscribe(address, "gossip", enabled=False))
                context.follower.mark_lost(address)  # Poll the address with handshakes instead, to notice a return.
            context.membership.remove(node_id)
            self._timed_out_nodes.add(node_id)
            if node_id in context.tentative.nodes and node_id != context.node_id:
                report = ReportNodeLost(node_id=node_id, may_return=True)
                self._decide_internal_command(report, f"silent-{node_id}-{context.state.index}", now, effects)

    def _clean_up_orphans(self, now: Now, effects: Effects) -> None:
        """End the runners and tasks of deleted instances that their nodes have not ended within `SETTLE_SECONDS`."""
        context = self._context
        cleanup_commands = dict(orphan_cleanup_commands(context.state))
        self._orphaned_since = {orphan: self._orphaned_since.get(orphan, now.seconds) for orphan in cleanup_commands}
        for orphan_id, orphaned_at in self._orphaned_since.items():
            if now.seconds - orphaned_at > SETTLE_SECONDS:
                command_id = f"settle-{orphan_id}-{context.state.index}"
                self._decide_internal_command(cleanup_commands[orphan_id], command_id, now, effects)

    def _log_conditions(self, now: Now, effects: Effects) -> None:
        """Log the node and link impairments that began or ended, and remove the followers that can no longer work."""
        context = self._context
        can_write = context.conditions.can_write(context.node_id)
        if not context.term_started or (not can_write and now.seconds < self._next_write_test_at):
            return
        self._next_write_test_at = now.seconds + WRITE_TEST_SECONDS
        if events := list(context.conditions.list_events(context.tentative, now.seconds)):
            context.propose(events, By(node=context.node_id), now, effects)
        if not can_write:
            return  # That append only tests whether the log is writable again.
        for condition in context.tentative.conditions:
            is_follower = condition.node_id != context.node_id and condition.node_id in context.tentative.nodes
            if is_follower and impact_of(condition) is Impact.DISABLE and self._can_remove(condition.node_id):
                report = ReportNodeLost(node_id=condition.node_id, reason="impaired", may_return=True)
                command_id = f"impaired-{condition.node_id}-{context.tentative.index}"
                self._decide_internal_command(report, command_id, now, effects)

    def _can_remove(self, node_id: str) -> bool:
        """Return whether the cluster can go on without a member. A strict one needs a majority among the others."""
        state = self._context.tentative
        return not state.is_strict or state.is_majority(state.nodes.keys() - {node_id})

    def _reconcile(self, now: Now, effects: Effects) -> None:
        context = self._context
        if not context.term_started:
            return  # A new master decides nothing until it has proposed its `TermStarted` record.
        self._timers.begin_pass(context.tentative, now.seconds, now.at, self._find_busy_instances())
        for events in run_pass(context.tentative, self._timers, partial(self._is_heard_by_any_member, now)):
            context.propose(events, By(node=context.node_id), now, effects)

    def _find_busy_instances(self) -> set[str]:
        """Return the IDs of the instances that may be serving requests, according to each instance's rank 0 node."""
        context = self._context
        busy_on_peers = set[str]()
        for instance_id, instance in context.tentative.instances.items():
            rank0_node_id = instance.shards[0].node_id
            if rank0_node_id != context.node_id and context.membership.is_busy(rank0_node_id, instance_id):
                busy_on_peers.add(instance_id)
        busy_on_this_node = set(context.reconciler.busy_instances)
        return busy_on_peers | busy_on_this_node

    def _decide_internal_command(self, command: Command, command_id: str, now: Now, effects: Effects) -> None:
        by = By(node=self._context.node_id)
        self.decide(Submission(command_id=command_id, by=by, command=command), now, effects)


_IDEMPOTENT_COMMANDS = (
    ReportNode | ReportNodeLost | ReportRunner | ReportDownload | ReportLinks | ReportRefusal | MergePlacements
)


def _needs_deduplication(submission: Submission) -> bool:
    """Return whether the command's ID is logged, so that a retry gets the same result."""
    return not isinstance(submission.command, _IDEMPOTENT_COMMANDS)


def _is_client_command(command: Command) -> bool:
    """Return whether the command is a user request rather than a node report or maintenance."""
    return not isinstance(command, _IDEMPOTENT_COMMANDS | ReportTask)
