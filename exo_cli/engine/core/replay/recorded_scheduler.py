"""Placement decisions read from a recording, so that no release has to keep the planners of earlier ones.

A recording has no list of decisions, so they are recovered from each step's effects:

- A user command's events end with the record that carries its ID.
- The master's own commands log no ID. Their events are recognized by type, at the log index where the master asks.
- A rejection is the next `refused` entry of the journal.
- A paused shard had to give up its memory if the step shuts its runner down.

The replica still assigns the indexes, applies the events and answers the clients, and all of that is compared.
"""

import json
from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from datetime import datetime
from typing import Any, cast

from pydantic import TypeAdapter, ValidationError

from exo_cli.engine.core.desired_state import placement_id_of, placement_status
from exo_cli.engine.core.errors import Rejection
from exo_cli.engine.core.events import (
    DeleteReason,
    Event,
    InstanceCreated,
    InstanceDeleted,
    NodeDownloadProgress,
    PlacementAdopted,
    PlacementBlocked,
    PlacementDeleted,
    Record,
    RecoveryAction,
    RecoveryDecided,
    TaskStatusUpdated,
)
from exo_cli.engine.core.instance import Shard
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.protocol.commands import (
    Command,
    MoveInstance,
    PlaceInstance,
    ReconcilePlacement,
    RestartInstance,
)
from exo_cli.engine.core.scheduler.instances import Decision, find_existing_instance, find_retried_placement
from exo_cli.engine.core.scheduler.scheduler import Scheduler
from exo_cli.engine.core.state import State

_RECORDS_ADAPTER = TypeAdapter(list[Record])
_STATUS_REJECTED = "refused"


class RecordedScheduler(Scheduler):
    """Takes placement decisions from the recorded effects of a step, and decides all other commands itself.

    The effects, set by `begin_step`, hold the events that the step logged, its rejections, and the results it sent.
    A decision is a rejection or a tuple of events. An empty tuple is a no-op.
    """

    def __init__(self) -> None:
        super().__init__()
        self._effects: JsonObject = {}
        self._records: list[Record] | None = None
        self._remaining_rejections: deque[Rejection] = deque()
        self._rejection_by_command: dict[str, Rejection] = {}
        self._commands_without_events: set[str] = set()
        self._n_rejected_moves = 0

    def begin_step(self, effects: JsonObject) -> None:
        """Set the recorded effects of the step that the replica runs next."""
        self._effects = effects
        self._records = None
        self._rejection_by_command = {}
        self._remaining_rejections = deque(_list_rejections(effects))

    def complete_results(self, actual: JsonObject) -> None:
        """Fill in the results of placement commands that logged no events. `actual`, the replayed effects, is modified.

        Two fields are copied from each recorded result. `refusal` says why the command was rejected, and `subject`
        names the instance that made the command unnecessary. `decide` cannot supply these fields, because the recorded
        result may come several steps after the decision.
        """
        if not self._commands_without_events:
            return
        for result in _list_results(actual):
            recorded = self._find_result(result["command_id"])
            if recorded is not None and result["command_id"] in self._commands_without_events:
                result.update({key: recorded[key] for key in ("refusal", "subject") if key in recorded})

    # Commands

    def decide(self, state: State, command: Command, command_id: str, busy: Collection[str] = ()) -> Decision:
        """Decide a command. A command that was rejected earlier in this step gets the same rejection again.

        The step's recorded rejections name no command, so they are paired with commands by order alone. Each newly
        rejected command therefore uses up the next recorded rejection.
        """
        if command_id in self._rejection_by_command:
            return self._rejection_by_command[command_id]
        decision = self._read_or_decide(state, command, command_id, busy)
        if isinstance(decision, Rejection):
            self._rejection_by_command[command_id] = decision
            if self._remaining_rejections:
                self._remaining_rejections.popleft()
        return decision

    def _read_or_decide(self, state: State, command: Command, command_id: str, busy: Collection[str]) -> Decision:
        """Read a decision from the recording if it needs the placement planner. Decide any other command as usual."""
        match command:
            # The log has the ID of a user's command, so the command's events are found by that ID.
            case PlaceInstance():
                return self._read_decision(state, command, command_id)
            case RestartInstance():
                return self._decide_restart(state, command, command_id)
            # The master's own commands log no ID, so their events are recognized by type.
            case ReconcilePlacement():  # This command is never rejected.
                return _match_reconciliation(state, self._next_events(state))
            case MoveInstance():  # A move without events was either rejected or a no-op.
                return _match_move(self._next_events(state)) or self._get_next_rejection() or ()
            case _:
                return super().decide(state, command, command_id, busy)

    def _decide_restart(self, state: State, command: RestartInstance, command_id: str) -> Decision:
        """Decide a restart as usual, but use the recorded decision if the outcome depends on the placement planner."""
        must_place_model = placement_status(state, command.instance_id).pending is not None
        if must_place_model:
            return self._read_decision(state, command, command_id)
        current_decision = super().decide(state, command, command_id)
        has_recorded_events = bool(self._find_events(state, command_id))
        recorded_rejection = None if has_recorded_events else self._get_next_rejection()
        # Releases may disagree on whether a model fits in memory. If either release says no, follow the recording.
        if _is_infeasible(recorded_rejection) or _is_infeasible(current_decision):
            return self._read_decision(state, command, command_id)
        return current_decision

    def _read_decision(self, state: State, command: PlaceInstance | RestartInstance, command_id: str) -> Decision:
        """Return a command's recorded events or its recorded rejection, or () if the recording has neither.

        Also remember a command that logged no events, because `complete_results` must later fill in its result.
        """
        if events := self._find_events(state, command_id):
            self._commands_without_events.discard(command_id)
            return events
        self._commands_without_events.add(command_id)
        if self._was_noop(state, command, command_id):
            return ()  # The command succeeded, so any remaining rejection is for another command.
        return self._get_next_rejection() or ()

    def _was_noop(self, state: State, command: PlaceInstance | RestartInstance, command_id: str) -> bool:
        """Return whether a command that logged no events succeeded as a no-op, rather than being rejected."""
        if (result := self._find_result(command_id)) is not None:
            return result.get("status") == "committed"
        # The command's result is sent in a later step, so the outcome has to be inferred.
        step_sent_rejections = any(other.get("status") == _STATUS_REJECTED for other in _list_results(self._effects))
        if step_sent_rejections:
            return True  # Assume that the step sent all its rejections together. This command is not among them.
        return _infer_noop_from_state(state, command, command_id)

    # Timing

    def due_reconciliations(
        self, state: State, is_reachable: Callable[[str], bool], now: float
    ) -> Iterator[ReconcilePlacement]:
        """Yield a command for each reconciliation that comes next in the step's recorded events."""
        while events := _match_reconciliation(state, self._next_events(state)):
            index_before = state.index
            yield ReconcilePlacement(placement_id=_find_placement_id(state, events))
            # The caller has now applied the command's events to `state`. If there were none, the match would repeat.
            if state.index == index_before:
                return

    def due_moves(
        self, state: State, get_busy: Callable[[], Collection[str]], now: float, at: datetime
    ) -> list[MoveInstance]:
        """Return a command for each move that the recorded step carried out, or rejected as infeasible.

        The recording decides which moves are due, so `get_busy` and `now` are ignored.
        """
        instance_ids: list[str] = []
        remaining = self._next_events(state)
        while events := _match_move(remaining):
            instance_ids.append(_find_moved_instance_id(events))
            remaining = remaining[len(events) :]
        # The replay must reproduce the rejected moves too, but a recorded rejection does not name its instance.
        # Use a placeholder ID. It must be unique, or the master would take the command for a retry and not decide it.
        for _ in filter(_is_infeasible, self._remaining_rejections):
            self._n_rejected_moves += 1
            instance_ids.append(f"refused-{self._n_rejected_moves}")
        return [MoveInstance(instance_id=instance_id, at=at) for instance_id in instance_ids]

    def must_unload(self, state: State, shard: Shard) -> bool:
        """Return whether the recorded step shut down the runner of a paused shard."""
        actions = _filter_dicts(self._effects.get("act"))
        shutdowns = (action for action in actions if action.get("type") == "Shutdown")
        return any(shutdown.get("runner_id") == shard.runner_id for shutdown in shutdowns)

    # The current step

    def _next_records(self, state: State) -> list[Record]:
        """Return the step's records that `state` does not have yet."""
        if self._records is None:
            self._records = _decode_records(self._effects)
        return [record for record in self._records if record.index > state.index]

    def _next_events(self, state: State) -> tuple[Event, ...]:
        return tuple(record.event for record in self._next_records(state))

    def _get_next_rejection(self) -> Rejection | None:
        return self._remaining_rejections[0] if self._remaining_rejections else None

    def _find_events(self, state: State, command_id: str) -> tuple[Event, ...]:
        """Return the step's next events, up to the one that completes `command_id`. Return () if none completes it."""
        records = self._next_records(state)
        for n_records, record in enumerate(records, 1):
            if record.by.command_id == command_id:
                return tuple(earlier.event for earlier in records[:n_records])
        return ()

    def _find_result(self, command_id: str) -> dict[str, Any] | None:
        return next((result for result in _list_results(self._effects) if result.get("command_id") == command_id), None)


def _infer_noop_from_state(state: State, command: PlaceInstance | RestartInstance, command_id: str) -> bool:
    """Return whether `state` shows that a command without events was a no-op, rather than being rejected."""
    if isinstance(command, RestartInstance):  # A restart is rejected only if the instance is gone or failed terminally.
        failures = state.failures.get(command.instance_id)
        has_failed_for_good = failures is not None and failures.terminal
        return command.instance_id in state.instances and not has_failed_for_good
    # A placement is a no-op if a suitable instance exists, or if an earlier attempt of this command already placed one.
    return bool(find_existing_instance(state, command) or find_retried_placement(state, command, command_id))


def _is_infeasible(decision: Decision | None) -> bool:
    return isinstance(decision, Rejection) and decision.code == "infeasible"


# The events of the master's own commands. Each function returns a prefix of `events`, or nothing if it does not match.


def _match_reconciliation(state: State, events: tuple[Event, ...]) -> tuple[Event, ...]:
    """Return the leading events that one reconciliation produced, or () if `events` does not start with one.

    That is a single placement event, a recovery with any replacement, or the creation of a rescheduled instance.
    """
    if not events:
        return ()
    first = events[0]
    if isinstance(first, PlacementAdopted | PlacementBlocked | PlacementDeleted):
        return (first,)
    if isinstance(first, RecoveryDecided):
        if first.action is RecoveryAction.REPLACE:
            return (first, *_match_reconciliation(state, events[1:]))
        return (first,)
    return _match_rescheduling(state, events)


def _match_rescheduling(state: State, events: tuple[Event, ...]) -> tuple[Event, ...]:
    """Return the prefix of `events` that creates a new instance and deletes the old one if it still exists, or ()."""
    creation = _match_creation(events)
    if not creation:
        return ()
    new_instance = cast("InstanceCreated", creation[-1]).instance
    is_old_instance_gone = new_instance.placement_id in state.pending_placements
    if is_old_instance_gone:
        return creation
    deletion = _match_deletion(events[len(creation) :])
    if deletion and cast("InstanceDeleted", deletion[-1]).instance_id == new_instance.replaces:
        return (*creation, *deletion)
    return ()  # The creation belongs to a different command, such as `MoveInstance`.


def _match_move(events: tuple[Event, ...]) -> tuple[Event, ...]:
    return _match_creation(events) or _match_deletion(events)


def _match_creation(events: tuple[Event, ...]) -> tuple[Event, ...]:
    """Return the leading events that create an instance, or () if `events` starts with anything else.

    A creation is any number of `NodeDownloadProgress` events, which reset failed downloads, and then `InstanceCreated`.
    """
    for index, event in enumerate(events):
        if isinstance(event, InstanceCreated):
            return events[: index + 1]
        if not isinstance(event, NodeDownloadProgress):
            break
    return ()


def _match_deletion(events: tuple[Event, ...]) -> tuple[Event, ...]:
    """Return the leading events that delete a moved or evicted instance, or () if `events` starts with anything else.

    A deletion is any number of `TaskStatusUpdated` events, which end the instance's tasks, and then `InstanceDeleted`.
    """
    for index, event in enumerate(events):
        if isinstance(event, InstanceDeleted) and event.reason in {DeleteReason.MOVED, DeleteReason.EVICTED}:
            return events[: index + 1]
        if not isinstance(event, TaskStatusUpdated):
            break
    return ()


def _find_placement_id(state: State, reconciliation: Sequence[Event]) -> str:
    match reconciliation[0]:
        case PlacementBlocked(placement_id=placement_id) | PlacementDeleted(placement_id=placement_id):
            return placement_id
        case RecoveryDecided(instance_id=instance_id):
            return placement_id_of(state, instance_id)
        case PlacementAdopted(placement=placement):
            return placement.placement_id
        case _:
            return next(event.instance.placement_id for event in reconciliation if isinstance(event, InstanceCreated))


def _find_moved_instance_id(move: Sequence[Event]) -> str:
    last = move[-1]
    if isinstance(last, InstanceCreated):
        return last.instance.replaces or last.instance.instance_id
    return cast("InstanceDeleted", last).instance_id


# Serialized effects. Malformed parts are skipped here, and the comparison then reports them.


def _decode_records(effects: JsonObject) -> list[Record]:
    try:
        return _RECORDS_ADAPTER.validate_json(json.dumps(effects.get("append", [])))
    except ValidationError:
        return []


def _list_rejections(effects: JsonObject) -> Iterator[Rejection]:
    """Yield the decider's rejections from a step's journal entries, in order.

    Skip "unavailable" (no quorum, or a premature join), because the replica rejects those before the decider runs.
    """
    for entry in _filter_dicts(effects.get("note")):
        match entry:
            case {"kind": "refused", "fields": {"code": str(code), "reason": str(reason)}} if code != "unavailable":
                yield Rejection(code, reason)
            case _:
                pass


def _list_results(effects: JsonObject) -> Iterator[dict[str, Any]]:
    """Yield the command results that a step sends to local clients and to peers. Malformed entries are skipped.

    `effects` has this layout: `{"answer": [{"answer": RESULT}], "send": [{"message": {"answers": [RESULT]}}]}`.
    """
    for client_response in _filter_dicts(effects.get("answer")):
        if isinstance(result := client_response.get("answer"), dict):
            yield result
    for send_to_peer in _filter_dicts(effects.get("send")):
        if isinstance(message := send_to_peer.get("message"), dict):
            yield from _filter_dicts(message.get("answers"))


def _filter_dicts(value: object) -> list[dict[str, Any]]:
    """Return the JSON objects in `value`, or an empty list if it is not a list."""
    items = cast("list[object]", value) if isinstance(value, list) else []
    return [cast("dict[str, Any]", item) for item in items if isinstance(item, dict)]
