"""The replica, a node's sans-IO state machine: `step(input, now)` returns the effects to execute.

It dispatches inputs to the election, master, follower, failure detector and reconciler components. The caller must
execute effects in the field order of `Effects`, so that no event is visible before it is durable.
"""

from collections.abc import Sequence
from typing import assert_never

from exo_cli.engine.core.consensus.context import ReplicaContext
from exo_cli.engine.core.consensus.effects import (
    AddressChanged,
    Appended,
    AppendFailed,
    ClientResponse,
    CommandSubmitted,
    ConditionsChanged,
    DownloadChanged,
    Effects,
    FactsChanged,
    Input,
    JournalEntry,
    MessageReceived,
    Now,
    PeersDiscovered,
    PeersRestored,
    RequestReceived,
    ResponseReceived,
    RunnerChanged,
    Subscribe,
    TaskAdmitted,
    TaskCancelled,
    TaskEnded,
    Tick,
    TransfersChanged,
)
from exo_cli.engine.core.consensus.election import Election
from exo_cli.engine.core.consensus.failure_detector import FailureDetector
from exo_cli.engine.core.consensus.follower import Follower
from exo_cli.engine.core.consensus.handlers import PeerMessageHandler, PeerRequestHandler
from exo_cli.engine.core.consensus.identity import ClusterMerger, IdentityGuard
from exo_cli.engine.core.consensus.master import MasterRole
from exo_cli.engine.core.consensus.progress import ProgressTracker
from exo_cli.engine.core.consensus.proposals import PendingProposals, rejected_result
from exo_cli.engine.core.consensus.reports import Reporter
from exo_cli.engine.core.consensus.roaming import AddressAnnouncer
from exo_cli.engine.core.consensus.transitions import RoleTransitions
from exo_cli.engine.core.events import Record
from exo_cli.engine.core.health import Condition
from exo_cli.engine.core.protocol.commands import PromoteNode
from exo_cli.engine.core.protocol.log_format import SegmentHeader
from exo_cli.engine.core.protocol.messages import Envelope, Message, Vote
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.core.scheduler.runner_reconciler import Reconciler
from exo_cli.engine.core.state import State
from exo_cli.engine.core.topology import NodeFacts

APPEND_RETRY_SECONDS = 1.0


class Replica:
    """One node's deterministic state machine. Construct it from the recovered log, then call `start` and `step`."""

    def __init__(
        self,
        node_id: str,
        incarnation: int,
        address: str,
        facts: NodeFacts,
        state: State,
        version: str,
        seeds: Sequence[str] = (),
        last_vote: Vote | None = None,
        nonce: int = 0,
    ) -> None:
        """Build the components around the recovered `state` and the persisted `last_vote`.

        `incarnation` increases with every start of the node. `seeds` are addresses of nodes that may know the master.
        `nonce` is a random number below `N_NONCES`. It must be drawn anew at every start, so that no backup holds it.
        """
        self.context = context = ReplicaContext(node_id, incarnation, address, facts, state, version, seeds, nonce)
        self.progress = ProgressTracker(context)
        self.reporter = Reporter(context)
        self.proposals = PendingProposals(context, self.reporter)
        self.master_role = MasterRole(context, self.proposals, self.progress, self.reporter)
        self.transitions = RoleTransitions(context, self.master_role, self.proposals, self.progress)
        self.identity = IdentityGuard(context)
        self.announcer = AddressAnnouncer(context)
        self.merger = ClusterMerger(context, self.transitions, seeds)
        self.election = Election(context, self.identity, self.transitions, self.progress, last_vote or Vote())
        self.request_handler = PeerRequestHandler(context, self.election, self.identity, self.merger, self.master_role)
        self.message_handler = PeerMessageHandler(
            context, self.election, self.identity, self.merger, self.transitions, self.master_role, self.proposals
        )
        self._next_retry_at = float("-inf")

    @property
    def node_id(self) -> str:
        return self.context.node_id

    @property
    def state(self) -> State:
        """The committed state."""
        return self.context.state

    @property
    def facts(self) -> NodeFacts:
        return self.context.facts

    @property
    def cluster_id(self) -> str:
        return self.context.cluster_id

    @property
    def is_master(self) -> bool:
        return self.context.is_master

    @property
    def sought_addresses(self) -> tuple[str, ...]:
        """The seed, lost and discovered addresses that this node tries to reach."""
        follower = self.follower
        join_addresses = () if self.is_member else (*follower.link.seeds, follower.link.master_address)
        return *join_addresses, *follower.lost_addresses, *follower.discovered_addresses

    @property
    def is_member(self) -> bool:
        return self.context.is_member

    @property
    def follower(self) -> Follower:
        """The link to the master and the log catch-up state."""
        return self.context.follower

    @property
    def membership(self) -> FailureDetector:
        return self.context.membership

    @property
    def reconciler(self) -> Reconciler:
        return self.context.reconciler

    @property
    def address(self) -> str:
        return self.context.address

    def blocking_voters(self, now: float) -> list[str]:
        return self.progress.blocking_voters(now)

    def list_conditions(self, now: float) -> list[Condition]:
        """Return the impairments that this node or its peers observe."""
        return self.context.conditions.list_current(self.state, now)

    def has_current_state(self, now: float) -> bool:
        """Return whether this node's state is up to date: it is a member, and the master or a caught-up follower."""
        # The other members remove a disabled node and continue without it.
        is_removed = len(self.state.nodes) > 1 and self.context.is_disabled(self.node_id, now)
        is_caught_up = self.follower.hears_master(now) and self.state.index >= self.follower.link.head
        return self.is_member and not is_removed and (self.is_master or is_caught_up)

    def has_working_master(self, now: float) -> bool:
        """Return whether a master can change the state, and this node would learn of it."""
        if self.context.is_disabled(self.node_id, now) or self.context.is_disabled(self.state.master, now):
            return False
        return (self.is_master or self.follower.hears_master(now)) and not self.blocking_voters(now)

    def start(self, now: Now) -> Effects:
        """Become master if this node is alone and has no seeds. Otherwise, subscribe to the known peers."""
        effects = Effects()
        self.identity.started_at = now.seconds
        self.context.record_master_contact(now.seconds)
        if not self.merger.seeds and self.context.can_bootstrap:
            self.transitions.bootstrap(now, effects)
        else:
            peer_addresses = self.membership.peer_addresses(self.state, self.node_id).values()
            effects.messages += [Subscribe(address, "gossip") for address in peer_addresses]
        self._reconcile(now, effects)
        return effects

    def step(self, event: Input, now: Now) -> Effects:  # noqa: C901  # A flat dispatch.
        """Handle one input, let the reconciler plan local actions, and return the effects of both."""
        effects = Effects()
        match event:
            case Tick():
                self._tick(now, effects)
            case Appended():
                self._apply_committed(self.context.log.mark_durable(event.last_index), now, effects)
            case AppendFailed():
                self._handle_append_failure(event.error, now, effects)
            case CommandSubmitted():
                self._handle_command(event, now, effects)
            case MessageReceived():
                self.message_handler.handle_message(event.envelope, now, effects)
                if self.is_member and not any((effects.messages, effects.records, effects.journal)):
                    return effects  # Half of all inputs are heartbeats that change nothing.
            case RequestReceived():
                self.request_handler.handle_request(event, now, effects)
            case ResponseReceived():
                self.message_handler.handle_response(event, now, effects)
            case RunnerChanged():
                reports = self.reconciler.handle_runner_status(
                    event.runner_id, event.attempt, event.status, now.seconds
                )
                self.reporter.add(reports, now, effects)
            case DownloadChanged():
                self.reporter.add(self.reconciler.downloads.handle_progress(event.progress, now.seconds), now, effects)
            case FactsChanged():
                self.context.set_facts(self.announcer.with_current_address(event.facts))
            case ConditionsChanged():
                self.context.conditions.set_reported(event.conditions, self.state, now)
            case AddressChanged():
                self.announcer.change_address(event.address, now, effects)
            case TaskAdmitted():
                self.reconciler.admit_task(event.task, event.is_owner, now.seconds)
            case TaskCancelled():
                effects.actions += self.reconciler.cancel_task(event.task_id)
            case TransfersChanged():
                self.reconciler.sending_instances = event.instance_ids
            case TaskEnded():
                self.reporter.add(self.reconciler.finish_task(event.task), now, effects)
            case PeersDiscovered() | PeersRestored():
                self.merger.update_peers(event)
            case _:
                assert_never(event)
        self._reconcile(now, effects)
        return effects

    def _handle_command(self, request: CommandSubmitted, now: Now, effects: Effects) -> None:
        command = request.submission.command
        if isinstance(command, PromoteNode) and command.force and (rejection := self.election.recover(now, effects)):
            result = rejected_result(request.submission.command_id, rejection)
            effects.responses.append(ClientResponse(request.reply_to, result))
        else:
            self._report(now, effects)  # A node that has just taken over must join first.
            self.master_role.handle_client_command(request, now, effects)

    def _report(self, now: Now, effects: Effects) -> None:
        """Compare this node with the log, and submit the outbox."""
        self.reporter.report_differences(now, effects)
        if not self.is_master:
            self.follower.flush_outbox(now, effects)
        elif self.context.term_started and now.seconds >= self._next_retry_at:
            self.master_role.decide_outbox(now, effects)

    def _reconcile(self, now: Now, effects: Effects) -> None:
        """Add the reports and actions that bring this node and the committed state in line with each other."""
        self._report(now, effects)
        # The master unloads idle instances, so it must learn at once when one becomes busy or idle.
        if not self.is_master and self.reconciler.busy_instances != self.progress.reported_busy_instances:
            self.progress.publish_heartbeats(now, effects)
        effects.actions += [
            *self.reconciler.abort_orphaned_tasks(self.state),
            *self.reconciler.downloads.cancel_unneeded(self.state),
        ]
        if self.is_member:
            effects.actions += self.reconciler.plan_actions(self.state, now.seconds)

    # Time --------------------------------------------------------------------------------------------------------

    def _tick(self, now: Now, effects: Effects) -> None:
        """Run the timers of every component: elections, this node's reports, its role's duties and heartbeats."""
        slept_seconds = self.membership.compensate_for_suspend(now.seconds)
        # The follower puts these two values into each `Hello` that it sends.
        self.follower.term = self.election.term
        self.follower.follower_count = self.progress.follower_count(now.seconds)
        lagging = tuple(self.master_role.lag_monitor.check(self.state, now.seconds)) if self.is_master else None
        self.context.conditions.tick(lagging, self.state, now)
        self.election.tick(now, slept_seconds, effects)
        self.merger.tick(now, effects)
        self.announcer.tick(now, effects)

        self.reporter.add(self.reconciler.tick(now.seconds), now, effects)
        if self.is_master:
            if not self.context.term_started and now.seconds >= self._next_retry_at:
                self.transitions.propose_term_start(now, effects)
            self._report(now, effects)  # Maintenance must see that this master has joined.
            self.master_role.tick(now, effects)
            self.follower.probe_peers(now, effects)
        else:
            self.follower.tick(now, effects)
        self.identity.tick(now)
        self.proposals.expire(now, effects)
        if now.seconds >= self.progress.next_heartbeat_at:
            self.progress.publish_heartbeats(now, effects)

    # Log ---------------------------------------------------------------------------------------------------------

    def _apply_committed(self, records: list[Record], now: Now, effects: Effects) -> None:
        """Apply durable records to the state. A master then publishes them, and a follower continues to catch up."""
        for record in records:
            apply(self.state, record)
        self.message_handler.subscribe_to_new_members(records, effects)
        if self.is_master:
            self.master_role.publish_committed(records, now, effects)
            return
        self.message_handler.continue_catch_up(effects)
        # Before it answers a client, the master waits for a majority of voters to store the records. A master that is
        # the only voter waits for any follower. In both cases, tell the master at once that this node has the records.
        is_master_only_voter = len(self.state.voters) == 1
        if self.node_id in self.state.voters or is_master_only_voter:
            self.progress.publish_heartbeats(now, effects)

    def _handle_append_failure(self, error: str, now: Now, effects: Effects) -> None:
        """Drop the records that could not be written. A master retries later, and a follower fetches them again."""
        dropped = self.context.log.drop_unstable()
        if self.is_master:
            self.context.discard_tentative()
            self._next_retry_at = now.seconds + APPEND_RETRY_SECONDS
            self.master_role.handle_append_failure(dropped, error, effects)
        else:
            self.context.log.term = self.state.term  # The old voters must not elect anyone in a dropped record's epoch.
            self.follower.reorder_buffer.reset(self.context.log.last_index + 1)
            has_master = self.follower.link.phase != "seeking"
            if has_master:
                self.follower.link.phase = "catching"  # In this phase, it fetches the tail of the master's log.
        effects.journal.append(JournalEntry("append failed", {"error": error, "records": len(dropped)}))

    # Messages ----------------------------------------------------------------------------------------------------

    def build_header(self) -> SegmentHeader:
        return self.context.build_header()

    def build_envelope(self, body: Message) -> Envelope:
        return Envelope(
            cluster=self.cluster_id,
            source=self.node_id,
            incarnation=self.context.incarnation,
            version=self.context.version,
            body=body,
        )
