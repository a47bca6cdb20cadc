"""The master role: decide commands, acknowledge them and run cluster maintenance.

Commands are decided against the tentative state, which includes records that are not yet durable, and acknowledged from
the committed state. Each gets exactly one result: "committed", "refused", or "unknown" after its deadline.

A "report" is a command that tells the master a node's own status. A "condition" is an impairment of a node or link.
A "strict" cluster acknowledges a client's command only once a quorum has stored it.
Checks of `protocol_version` keep the behavior of older releases, so that their recordings rerun unchanged.
"""

from collections.abc import Iterable, Sequence
from functools import partial

from exo_cli.engine.core.consensus.context import ReplicaContext
from exo_cli.engine.core.consensus.effects import CommandSubmitted, Effects, JournalEntry, Now, Publish, Subscribe
from exo_cli.engine.core.consensus.lag_monitor import LagMonitor
from exo_cli.engine.core.consensus.progress import ProgressTracker
from exo_cli.engine.core.consensus.proposals import PendingProposals, PendingRequest, rejected_result
from exo_cli.engine.core.consensus.reports import failure_journal_entries
from exo_cli.engine.core.errors import ExitCode, Rejection
from exo_cli.engine.core.events import By, Record
from exo_cli.engine.core.health import Impact, impact_of
from exo_cli.engine.core.placement.eligibility import is_expired
from exo_cli.engine.core.protocol.commands import (
    Command,
    MergePlacements,
    MoveInstance,
    PlaceInstance,
    PromoteNode,
    ReconcilePlacement,
    ReportDownload,
    ReportLinks,
    ReportNode,
    ReportNodeLost,
    ReportRefusal,
    ReportRunner,
    ReportTask,
    Submission,
    UnloadInstance,
)
from exo_cli.engine.core.protocol.log_format import encode_record
from exo_cli.engine.core.protocol.messages import CommandResult, LogBatch, SubmitRequest
from exo_cli.engine.core.scheduler.decider import check_precondition, orphan_cleanup_commands, reject_no_quorum
from exo_cli.engine.core.scheduler.instances import Decision, find_existing_instance, find_retried_placement
from exo_cli.engine.core.state import with_reachable_nodes

# How long a deleted instance's runner has to report its shutdown before the master reports it instead.
SETTLE_SECONDS = 30.0
# Must be shorter than the follower's request timeout.
SUBMIT_TIMEOUT_SECONDS = 4.0
BATCH_BYTES = 512 << 10
WRITE_TEST_SECONDS = 2.0
"""How often a master that cannot write tries to log that. Its monitor forgets a failure that does not recur."""
REPLICATION_WAIT_SECONDS = 0.25
"""How long the acknowledgment of a client command waits for replication to a second node."""


class MasterRole:
    """Decides commands while this node is master, and forwards them to the master otherwise."""

    def __init__(self, context: ReplicaContext, proposals: PendingProposals, progress: ProgressTracker) -> None:
        self._context = context
        self._proposals = proposals
        self._progress = progress
        self._pending_indexes: dict[str, int] = {}  # by command ID, the log index that its result waits for
        self._noop_subjects: dict[str, str | None] = {}  # by command ID, the instance that made it a no-op
        self._replication_deadlines: dict[str, float] = {}
        self._orphaned_since: dict[str, float] = {}
        self._timed_out_nodes: set[str] = set()
        self._next_write_test_at = float("-inf")
        self.reported_facts = context.facts
        self.lag_monitor = LagMonitor(context.node_id, context.membership)

    def handle_client_command(self, request: CommandSubmitted, now: Now, effects: Effects) -> None:
        """Register a local client's command for a response, then decide it or forward it to the master."""
        submission = request.submission
        deadline = now.seconds + request.timeout_seconds
        self._proposals.register(PendingRequest(request.reply_to, (submission,), deadline, is_peer=False))
        if self._context.is_master:
            self.decide(submission, now, effects)
        else:
            self._context.follower.forward(submission, now, effects)

    def handle_forwarded_commands(self, submit: SubmitRequest, reply_to: object, now: Now, effects: Effects) -> None:
        """Decide a follower's batch of commands. The response is sent once all have results."""
        # A batch may repeat a command ID. That gets one result, and `decide` treats the repeat as a retry.
        unique_submissions = tuple({forwarded.command_id: forwarded for forwarded in submit.submissions}.values())
        deadline = now.seconds + SUBMIT_TIMEOUT_SECONDS
        self._proposals.register(PendingRequest(reply_to, unique_submissions, deadline, is_peer=True))
        for submission in submit.submissions:
            self.decide(submission, now, effects)

    def report_node(self, now: Now, effects: Effects) -> None:
        """Report this node's incarnation and facts, to join the cluster or to update them."""
        context = self._context
        self.reported_facts = context.facts
        report = ReportNode(node_id=context.node_id, incarnation=context.incarnation, facts=context.facts)
        self.submit_reports([report], now, effects)

    def submit_reports(self, commands: Iterable[Command], now: Now, effects: Effects) -> None:
        """Decide or forward this node's reports. To keep their order, they wait behind any whose append failed."""
        context = self._context
        for command in commands:
            effects.journal += failure_journal_entries(command, context.state)
            submission = context.reports.add(command, By(node=context.node_id))
            if context.reports.postponed:
                context.reports.postpone(submission.command_id)
            elif context.is_master:
                self.decide(submission, now, effects)
            else:
                context.follower.forward(submission, now, effects)

    def decide(self, submission: Submission, now: Now, effects: Effects) -> None:
        """Validate a command and propose its events. The result is sent once the records are durable."""
        context = self._context
        command_id = submission.command_id
        if self._answer_if_retry(submission, now, effects):
            return  # Deciding it again could undo later commands.
        if not context.term_started:
            self._postpone_or_reject(command_id, "the master's term has not started", effects)
            return
        command = submission.command
        decision = (  # the first rejection, or else the command's events
            self._admit_or_reject_join(command, now, effects)
            or check_precondition(context.tentative, submission.precondition)
            or self._run_decider(command, command_id, now)
        )
        if isinstance(decision, Rejection):
            effects.journal.append(JournalEntry("refused", {"code": decision.code, "reason": decision.reason}))
            self._proposals.resolve(rejected_result(command_id, decision), effects)
        elif not decision:
            # There are no events. A no-op may depend on records that are not yet durable, so its result waits for them.
            self._noop_subjects[command_id] = self._find_matching_instance(submission)
            self._pending_indexes[command_id] = context.log.last_index
            if context.state.is_strict:
                self._set_replication_deadline(submission, now)
            self.acknowledge_committed(now, effects)
        else:
            last_record_by = submission.by
            if _needs_deduplication(submission):
                # Only the last record marks the command as done, so it is decided again after a torn write.
                last_record_by = submission.by.model_copy(update={"command_id": command_id})
            context.propose(decision[:-1], submission.by, now, effects)
            records = context.propose(decision[-1:], last_record_by, now, effects)
            self._pending_indexes[command_id] = records[-1].index
            self._set_replication_deadline(submission, now)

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
            self._set_replication_deadline(submission, now)
            self.acknowledge_committed(now, effects)
            return True
        return False

    def _set_replication_deadline(self, submission: Submission, now: Now) -> None:
        if _is_client_command(submission.command):
            self._replication_deadlines[submission.command_id] = now.seconds + REPLICATION_WAIT_SECONDS

    def _admit_or_reject_join(self, command: Command, now: Now, effects: Effects) -> Rejection | None:
        """Return a rejection for a joining node that would be removed again at once, and otherwise None."""
        context = self._context
        if not isinstance(command, ReportNode) or context.protocol_version < 5:
            return None
        if command.node_id == context.node_id or command.node_id in context.tentative.nodes:
            return None  # the master's own report or a member's update, not a join
        if context.is_disabled(command.node_id, now.seconds):
            return Rejection("unavailable", f"node {command.node_id} cannot join until it can apply the log")
        if self._is_still_silent(command.node_id):
            # The master stopped listening when the node timed out, so listen again at its advertised address.
            effects.messages += [Subscribe(address, "gossip") for address in command.facts.addresses[:1]]
            return Rejection("unavailable", f"node {command.node_id} cannot join until its heartbeats arrive")
        self._timed_out_nodes.discard(command.node_id)
        self._log_conditions(now, effects)  # log the end of the node's conditions before its join
        return None

    def _is_still_silent(self, node_id: str) -> bool:
        """Return whether neither a heartbeat nor a `Hello` has arrived since a node timed out."""
        return node_id in self._timed_out_nodes and node_id not in self._context.membership.peers

    def _run_decider(self, command: Command, command_id: str, now: Now) -> Decision:
        """Return the events or the rejection for a command, decided against the tentative state."""
        context = self._context
        state = context.tentative
        decide = context.scheduler.decide
        if _is_client_command(command):
            unreachable_voters = context.blocking_voters(now.seconds)
            if unreachable_voters:
                return reject_no_quorum(unreachable_voters)
        if isinstance(command, ReconcilePlacement):
            return decide(with_reachable_nodes(state, partial(self._is_reachable, now)), command, command_id)
        may_unload = isinstance(command, PlaceInstance | MoveInstance | UnloadInstance)
        busy_instances = self._find_busy_instances() if may_unload else ()
        if isinstance(command, PlaceInstance | MoveInstance):
            # Place on the live nodes if possible, and only otherwise include those that have missed heartbeats.
            live_state = with_reachable_nodes(state, partial(self._is_alive, now))
            if len(live_state.nodes) < len(state.nodes):
                decision = decide(live_state, command, command_id, busy_instances)
                if not isinstance(decision, Rejection):
                    return decision
        return decide(state, command, command_id, busy_instances)

    def _is_alive(self, now: Now, node_id: str) -> bool:
        return node_id == self._context.node_id or self._context.membership.is_alive(node_id, now.seconds)

    def _is_reachable(self, now: Now, node_id: str) -> bool:
        """Return whether a node is this master, or its heartbeats reach this master or one of its followers."""
        if self._is_alive(now, node_id):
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
        """Send the results of durable commands, except those that still wait for replication."""
        if not self._pending_indexes:
            return  # fast path: this runs on every peer heartbeat
        head = self._context.state.index
        replicated_index = self._progress.replicated_index(now.seconds)
        has_followers = len(self._progress.match_indexes(now.seconds)) != 1  # the master counts itself
        durable_ids = [command_id for command_id, index in self._pending_indexes.items() if index <= head]
        for command_id in durable_ids:
            is_replicated = self._pending_indexes[command_id] <= replicated_index
            if is_replicated or not self._must_await_replication(command_id, now):
                self._acknowledge(command_id, effects, replicated=is_replicated and has_followers)

    def _must_await_replication(self, command_id: str, now: Now) -> bool:
        """Only a client command waits: until its deadline or, in a strict cluster, for as long as it takes."""
        deadline = self._replication_deadlines.get(command_id)
        return deadline is not None and (self._context.state.is_strict or now.seconds < deadline)

    def _acknowledge(self, command_id: str, effects: Effects, *, replicated: bool) -> None:
        """Stop tracking a pending command, and send its "committed" result."""
        index = self._pending_indexes.pop(command_id)
        self._replication_deadlines.pop(command_id, None)
        outcome = self._context.state.outcomes.get(command_id)
        subject = outcome.subject if outcome else None  # the ID of the affected resource
        changed = outcome.changed if outcome else "changed"
        if command_id in self._noop_subjects:
            subject = self._noop_subjects.pop(command_id)
            changed = "unchanged"
        result = CommandResult(
            command_id=command_id,
            status="committed",
            index=index,
            subject=subject,
            changed=changed,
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
            self._noop_subjects.pop(command_id, None)
            self._replication_deadlines.pop(command_id, None)
            self._postpone_or_reject(command_id, error, effects)

    def _postpone_or_reject(self, command_id: str, error: str, effects: Effects) -> None:
        """Handle a command that could not be logged: retry a local report later, and reject anything else."""
        if not self._context.reports.postpone(command_id):
            rejection = Rejection("read_only", f"the log cannot be written: {error}", "df -h", ExitCode.FAILED)
            self._proposals.resolve(rejected_result(command_id, rejection), effects)

    def step_down(self) -> None:
        """Drop all pending commands, which the next master decides again."""
        for table in (self._pending_indexes, self._noop_subjects, self._replication_deadlines, self._orphaned_since):
            table.clear()
        self._timed_out_nodes.clear()
        self.lag_monitor = LagMonitor(self._context.node_id, self._context.membership)
        self._context.scheduler.step_down()

    # Maintenance -------------------------------------------------------------------------------------------------

    def tick(self, now: Now, effects: Effects) -> None:
        """Adjust voters, remove lost nodes, reschedule, unload or migrate instances, and submit overdue reports."""
        context = self._context
        self.acknowledge_committed(now, effects)
        if (change := self._progress.next_voter_change(now.seconds)) is not None:
            context.propose([change], By(node=context.node_id), now, effects)
        if (successor := self._progress.choose_successor(now.seconds)) is not None:
            command_id = f"heir-{successor}-{context.state.index}"
            self._decide_internal_command(PromoteNode(node_id=successor), command_id, now, effects)
        # Instances from a format 1 log have no placement. They must get one before their node is removed.
        self._reconcile_placements(now, effects)
        self._remove_timed_out_nodes(now, effects)
        self._log_conditions(now, effects)
        self._unload_idle_instances(now, effects)
        for move in context.scheduler.due_moves(context.tentative, self._find_busy_instances, now.seconds, now.at):
            command_id = f"move-{move.instance_id}-{context.tentative.index}"
            self._decide_internal_command(move, command_id, now, effects)
        self._clean_up_orphans(now, effects)

    def _remove_timed_out_nodes(self, now: Now, effects: Effects) -> None:
        """Stop listening to the peers that no member can reach, and log the members among them as lost."""
        context = self._context
        members = context.membership
        members.track((node_id for node_id in context.state.nodes if node_id != context.node_id), now.seconds)
        for node_id in members.timed_out_peers(now.seconds):
            if members.is_indirectly_reachable(node_id, context.state, now.seconds):
                continue  # only its link to the master is down
            address = members.peers[node_id].address
            if address and not self._is_address_reused(address, now):
                effects.messages.append(Subscribe(address, "gossip", enabled=False))
                context.follower.mark_lost(address)
            members.remove(node_id)
            self._timed_out_nodes.add(node_id)
            if node_id in context.tentative.nodes and node_id != context.node_id:
                report = ReportNodeLost(node_id=node_id, may_return=context.protocol_version >= 4)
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
        """Log the conditions that began or ended, then remove each follower that a condition disables."""
        context = self._context
        can_write = context.conditions.can_write(context.node_id)
        if not context.term_started:
            return
        if not can_write and now.seconds < self._next_write_test_at:
            return  # A master that cannot write its log tries to append only at intervals.
        self._next_write_test_at = now.seconds + WRITE_TEST_SECONDS
        if events := list(context.conditions.list_events(context.tentative, now.seconds)):
            context.propose(events, By(node=context.node_id), now, effects)
        if can_write:
            self._remove_disabled_followers(now, effects)

    def _remove_disabled_followers(self, now: Now, effects: Effects) -> None:
        context = self._context
        for condition in context.tentative.conditions:
            is_follower = condition.node_id != context.node_id and condition.node_id in context.tentative.nodes
            if is_follower and impact_of(condition) is Impact.DISABLE and self._can_remove(condition.node_id):
                report = ReportNodeLost(node_id=condition.node_id, reason="impaired", may_return=True)
                command_id = f"impaired-{condition.node_id}-{context.tentative.index}"
                self._decide_internal_command(report, command_id, now, effects)

    def _can_remove(self, node_id: str) -> bool:
        """Return whether a master could still be elected without a node.

        Only members campaign, and only a master admits members, so a strict cluster must keep a majority of its voters.
        """
        state = self._context.tentative
        remaining_voters = [voter for voter in state.voters if voter in state.nodes and voter != node_id]
        return not state.is_strict or 2 * len(remaining_voters) > len(state.voters)

    def _reconcile_placements(self, now: Now, effects: Effects) -> None:
        """Decide the scheduler's due commands, which reschedule, recover, expire or adopt placements."""
        if self._context.protocol_version < 2 or not self._context.term_started:
            return
        state = self._context.tentative
        scheduler = self._context.scheduler
        for command in scheduler.due_reconciliations(state, partial(self._is_reachable, now), now.seconds):
            # The term keeps the instance IDs of rival masters distinct.
            command_id = f"reconcile-{command.placement_id}-{state.term}-{state.index}"
            self._decide_internal_command(command, command_id, now, effects)

    def _is_address_reused(self, address: str, now: Now) -> bool:
        """Return whether a live peer now has a lost node's address, e.g. from DHCP."""
        members = self._context.membership
        return self._context.protocol_version >= 2 and any(
            peer.address == address and members.is_alive(peer_id, now.seconds)
            for peer_id, peer in members.peers.items()
        )

    def _unload_idle_instances(self, now: Now, effects: Effects) -> None:
        state = self._context.tentative
        candidates = [candidate for candidate in state.instances.values() if candidate.keep_alive_seconds is not None]
        busy = self._find_busy_instances() if candidates else ()
        expired = [candidate for candidate in candidates if is_expired(state, candidate, now.at, busy)]
        for instance in expired:
            command = UnloadInstance(instance_id=instance.instance_id, at=now.at)
            self._decide_internal_command(command, f"idle-{instance.instance_id}-{state.index}", now, effects)

    def _find_busy_instances(self) -> set[str]:
        """Return the IDs of the instances that have running requests, or whose rank 0 node has sent no heartbeat."""
        context = self._context
        rank0_nodes = {key: instance.shards[0].node_id for key, instance in context.tentative.instances.items()}
        busy_on_peers = {
            instance_id
            for instance_id, node_id in rank0_nodes.items()
            if node_id != context.node_id and context.membership.is_busy(node_id, instance_id)
        }
        return busy_on_peers | set(context.reconciler.busy_instances)

    def _decide_internal_command(self, command: Command, command_id: str, now: Now, effects: Effects) -> None:
        by = By(node=self._context.node_id)
        self.decide(Submission(command_id=command_id, by=by, command=command), now, effects)


_IDEMPOTENT_COMMANDS = (
    ReportNode
    | ReportNodeLost
    | ReportRunner
    | ReportDownload
    | ReportLinks
    | ReportRefusal
    | UnloadInstance
    | MoveInstance
    | ReconcilePlacement
    | MergePlacements
)


def _needs_deduplication(submission: Submission) -> bool:
    """Return whether the command's ID is logged, so that a retry gets the same result."""
    return not isinstance(submission.command, _IDEMPOTENT_COMMANDS)


def _is_client_command(command: Command) -> bool:
    """Return whether the command is a user request rather than a node report or maintenance."""
    return not isinstance(command, _IDEMPOTENT_COMMANDS | ReportTask)
