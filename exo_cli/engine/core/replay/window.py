"""Recognize a window of upstream exo's log, and recover the state before it from the server's `/state`.

A window is the end of a log. Upstream's newer `/events` serves one, and does not say where it begins.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any

from pydantic.alias_generators import to_snake

from exo_cli.engine.core.events import (
    Event,
    InstanceCreated,
    InstanceDeleted,
    NodeDownloadProgress,
    NodeGatheredInfo,
    NodeTimedOut,
    RunnerStatusUpdated,
    TaskCreated,
    TaskStatusUpdated,
    TopologyEdgeCreated,
    TopologyEdgeDeleted,
)
from exo_cli.engine.core.reducer import fold_event
from exo_cli.engine.core.replay.upstream import Fields, UpstreamTranslator
from exo_cli.engine.core.state import State
from exo_cli.engine.core.tasks import TaskStatus

WINDOW_EVENTS = 10_000
# The keys of these objects are IDs, not field names.
_ID_MAPS = frozenset({"nodeToRunner", "runnerToShard"})


class WindowDetector:
    """Detect an event that refers to a node, instance or runner that the log has not introduced."""

    def __init__(self, state: State) -> None:
        self.known_ids = {*state.nodes, *state.instances, *state.past_instances, *state.runners}
        for instance in state.instances.values():
            self.known_ids.update(instance.runner_ids)

    def observe(self, event: Event) -> bool:
        """Return whether the next event shows that the log has lost its beginning."""
        known_ids = self.known_ids
        match event:
            case NodeGatheredInfo():
                known_ids.add(event.node_id)
            case InstanceCreated():
                known_ids.update((event.instance.instance_id, *event.instance.runner_ids))
                return not known_ids.issuperset(event.instance.node_ids)
            case InstanceDeleted():
                return event.instance_id not in known_ids
            case TaskCreated():
                return event.task.instance_id not in known_ids
            case RunnerStatusUpdated():
                return event.runner_id not in known_ids
            case NodeTimedOut():
                return event.node_id not in known_ids
            case _:
                pass
        return False


def rewind_state(
    upstream_state: Fields, window: Iterable[tuple[str, Fields]], translator: UpstreamTranslator, index: int
) -> State:
    """Return the entities that existed before a window, given upstream's state at any point within it.

    Whatever no event of the window sets had the same value throughout, so the point need not be known. The rest is left
    to those events. Entities that the window removes before that point are missing. `translator` learns the facts of
    all nodes, and `index` stands for the time before the window.

    Raises:
        ValueError: the upstream state is malformed.
    """
    set_keys: set[tuple[type, object]] = set()
    scratch_translator = UpstreamTranslator()
    for kind, fields in window:
        with suppress(ValueError):  # The fold reports it.
            if (event := scratch_translator.translate(kind, fields)) is not None:
                set_keys.add(_get_key(event))
    try:
        descriptions = list(_describe_as_events(upstream_state))
        node_ids = set(upstream_state["topology"]["nodes"])
    except (KeyError, TypeError, AttributeError, RecursionError) as error:
        raise ValueError(f"missing or invalid field ({type(error).__name__}: {error})") from None

    state = State()
    for kind, fields in descriptions:
        event = translator.translate(kind, fields)
        if event is None or _get_key(event) in set_keys:
            continue
        if isinstance(event, NodeGatheredInfo) and event.node_id not in node_ids:
            continue  # Upstream keeps the names of nodes that are gone.
        fold_event(state, event, index, None)
        if isinstance(event, TaskCreated) and (TaskStatusUpdated, event.task_id) in set_keys:
            # Its earlier status is unknown, and any status may follow this one.
            state.tasks[event.task_id] = event.task.model_copy(update={"task_status": TaskStatus.PENDING})
    return state


def _get_key(event: Event) -> tuple[type, object]:
    """Return a key for the part of the state that an event sets."""
    match event:
        case NodeGatheredInfo():
            return NodeGatheredInfo, event.node_id
        case InstanceCreated():
            return InstanceCreated, event.instance.instance_id
        case RunnerStatusUpdated():
            return RunnerStatusUpdated, event.runner_id
        case TaskCreated() | TaskStatusUpdated():
            return type(event), event.task_id
        case NodeDownloadProgress():
            return NodeDownloadProgress, event.download_progress.name
        case TopologyEdgeCreated() | TopologyEdgeDeleted():
            return TopologyEdgeCreated, (event.edge.source, event.edge.sink, event.edge.address)
        case _:
            return type(event), None


def _describe_as_events(upstream_state: Fields) -> Iterator[tuple[str, Fields]]:
    """Yield the type and fields of upstream events that would build an upstream state."""
    topology = upstream_state["topology"]
    for node_id in topology["nodes"]:
        yield "NodeGatheredInfo", {"node_id": node_id, "info": {"NodeConfig": {}}}
    for node_id, identity in upstream_state.get("nodeIdentities", {}).items():
        yield "NodeGatheredInfo", {"node_id": node_id, "info": {"MiscData": _convert_keys(identity)}}
    for node_id, memory in upstream_state.get("nodeMemory", {}).items():
        yield "NodeGatheredInfo", {"node_id": node_id, "info": _convert_keys(memory)}
    for node_id, backends in upstream_state.get("nodeBackends", {}).items():
        yield "NodeGatheredInfo", {"node_id": node_id, "info": {"NodeBackends": {"backends": backends}}}
    for source, edges_by_sink in topology["connections"].items():
        for sink, edges in edges_by_sink.items():
            for edge in edges:
                yield "TopologyEdgeCreated", {"conn": {"source": source, "sink": sink, "edge": _convert_keys(edge)}}
    for downloads in upstream_state["downloads"].values():
        for download in downloads:
            yield "NodeDownloadProgress", {"download_progress": _convert_keys(download)}
    for instance in upstream_state["instances"].values():
        yield "InstanceCreated", {"instance": _convert_keys(instance)}
    for runner_id, status in upstream_state["runners"].items():
        yield "RunnerStatusUpdated", {"runner_id": runner_id, "runner_status": _convert_keys(status)}
    for task_id, task in upstream_state["tasks"].items():
        yield "TaskCreated", {"task_id": task_id, "task": _convert_keys(task)}


def _convert_keys(value: Any, *, has_id_keys: bool = False) -> Any:
    """Convert the camelCase field names of `/state` to the snake_case of events. Tags and IDs stay as they are."""
    if not isinstance(value, dict):
        return value
    converted: dict[str, Any] = {}
    for key, item in value.items():
        is_field_name = key[:1].islower() and not has_id_keys
        converted[to_snake(key) if is_field_name else key] = _convert_keys(item, has_id_keys=key in _ID_MAPS)
    return converted
