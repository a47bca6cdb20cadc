"""Translate upstream exo (exo-explore/exo) events, and compare the replayed state with its `/state`.

Upstream logs have no timestamps or authors, and an event's index is its position. An event that does not affect our
state is only counted; exo-recordings(7) lists every type. Translation mirrors upstream's `apply.py` for runners,
instances, downloads, tasks and nodes, as of 0.3.70. The deployments of its later source become placements.

On malformed input, the parsers raise KeyError, TypeError, AttributeError, ValueError, OverflowError or RecursionError.
`UpstreamTranslator.translate` converts them all to ValueError.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from datetime import UTC, datetime
from typing import Any, cast

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.declaration import PendingReason
from exo_cli.engine.core.events import (
    DeleteReason,
    DownloadKind,
    DownloadProgress,
    Event,
    InstanceCreated,
    InstanceDeleted,
    NodeDownloadProgress,
    NodeGatheredInfo,
    NodeTimedOut,
    PlacementAdopted,
    PlacementBlocked,
    PlacementDeleted,
    RunnerStatusUpdated,
    TaskCreated,
    TaskDeleted,
    TaskStatusUpdated,
    TopologyEdgeCreated,
    TopologyEdgeDeleted,
)
from exo_cli.engine.core.hints import Hint, quote
from exo_cli.engine.core.instance import Instance, Placement, Shard
from exo_cli.engine.core.model_spec import Constraints, ModelSpec
from exo_cli.engine.core.replay.reports import StateDifference
from exo_cli.engine.core.runners import TRANSITIONS, RunnerShutdown
from exo_cli.engine.core.state import State
from exo_cli.engine.core.tasks import TaskStatus
from exo_cli.engine.core.topology import Edge, NodeFacts

Fields = Mapping[str, Any]


def split_tagged_union(value: Any) -> tuple[str, Fields]:
    """Split a `{tag: fields}` object into its tag and fields."""
    if not isinstance(value, dict) or len(cast("Fields", value)) != 1:
        raise ValueError("expected an object with exactly one tag")
    tag, payload = next(iter(cast("Fields", value).items()))
    if not isinstance(payload, dict):
        raise ValueError(f"{str(tag)[:64]!a} must contain an object")
    return str(tag), cast("Fields", payload)


def parse_byte_size(value: Any) -> int:
    """Return the byte count of an upstream size object, or 0 if it is absent."""
    return int(value["in_bytes"]) if value else 0


def parse_instance(value: Any) -> Instance:
    """Convert an upstream instance, with its shards sorted by rank."""
    _, payload = split_tagged_union(value)
    assignments = payload["shard_assignments"]
    node_by_runner = {str(runner): str(node) for node, runner in assignments["node_to_runner"].items()}
    shard_kinds: set[str] = set()
    shards: list[Shard] = []
    card: Fields = {}
    for runner_id, tagged_shard in assignments["runner_to_shard"].items():
        kind, shard = split_tagged_union(tagged_shard)
        shard_kinds.add(kind)
        card = shard["model_card"]
        shards.append(
            Shard(
                runner_id=runner_id,
                node_id=node_by_runner[runner_id],
                rank=shard["device_rank"],
                world_size=shard["world_size"],
                start_layer=shard["start_layer"],
                end_layer=shard["end_layer"],
                n_layers=shard["n_layers"],
            )
        )
    return Instance(
        instance_id=payload["instance_id"],
        model_card=parse_model_card(card),
        strategy="tensor" if "TensorShardMetadata" in shard_kinds else "pipeline",
        context_tokens=max(1, int(card.get("context_length") or 0)),
        shards=tuple(sorted(shards, key=lambda shard: shard.rank)),
        placement=_make_placement(payload["instance_id"], payload.get("deployment_id")),
    )


def declare_instance(instance: Instance) -> InstanceCreated:
    """Upstream replaces only the instances of a deployment."""
    spec = ModelSpec.of(instance).amend(reschedule=instance.placement_id != instance.instance_id)
    return InstanceCreated(instance=instance, spec=spec)


def _make_placement(instance_id: str, deployment_id: str | None) -> Placement:
    """Upstream reserves no memory that could be checked."""
    return Placement(placement_id=deployment_id or instance_id, force=True)


def parse_event_time(fields: Fields) -> datetime | None:
    """Return the time that an event states, if any. Raise ValueError if it is invalid."""
    if (text := fields.get("at")) is None:
        return None
    try:
        at = datetime.fromisoformat(text)
        return at.astimezone(UTC) if at.tzinfo else at.replace(tzinfo=UTC)
    except TypeError, ValueError, OverflowError:
        raise ValueError(f"{str(text)[:64]!a} is not a valid time") from None


def parse_model_card(card: Fields) -> ModelCard:
    """Convert an upstream model card, using minimum values for the fields it lacks."""
    return ModelCard(
        model_id=card["model_id"],
        n_layers=max(1, int(card["n_layers"])),
        hidden_size=max(1, int(card["hidden_size"])),
        n_heads=1,
        n_kv_heads=max(1, int(card.get("num_key_value_heads") or 1)),
        head_dim=1,
        vocab_size=1,
        storage_bytes=parse_byte_size(card["storage_size"]),
        embedding_bytes=0,
        context_length=max(1, int(card.get("context_length") or 1)),
        family=str(card.get("family") or "unknown")[:64],
    )


def parse_edge(fields: Fields) -> Edge | None:
    """Convert an upstream socket connection to a topology edge. Return None for RDMA connections."""
    conn = fields["conn"]
    address = conn["edge"].get("sink_multiaddr")
    if address is None:  # RDMA edges link interfaces, which our state does not model
        return None
    endpoint = f"{address['ip_address']}:{address['port']}"
    return Edge(source=conn["source"], sink=conn["sink"], address=endpoint)


COUNTED_EVENT_TYPES = frozenset({
    "ChunkGenerated", "CustomModelCardAdded", "CustomModelCardDeleted", "DeploymentCreated", "InputChunkReceived",
    "InstanceLinkCreated", "InstanceLinkDeleted", "TaskAcknowledged", "TaskFailed", "TestEvent", "TracesCollected",
    "TracesMerged",
})  # fmt: skip
ComparableState = dict[str, dict[str, object]]


def get_last_applied_index(upstream_state: Fields) -> int:
    """Return the index of the last event applied to an upstream state. Raise ValueError if it is invalid."""
    index = upstream_state.get("lastEventAppliedIdx")
    if not isinstance(index, int) or index < -1:
        raise ValueError("lastEventAppliedIdx is missing or invalid")
    return index


def diff_upstream_state(state: State, upstream_state: Fields) -> list[StateDifference]:
    """Return each differing node, runner, instance, download or task with both values (None if absent).

    Raises:
        ValueError: the upstream state is malformed.
    """
    replayed = _normalize_replayed_state(state)
    try:
        upstream = _normalize_upstream_state(upstream_state)
    except (KeyError, TypeError, AttributeError) as error:
        raise ValueError(f"missing or invalid field ({type(error).__name__}: {error})") from None
    return [
        {
            "path": f"{section}.{entity_id}",
            "ours": replayed[section].get(entity_id),
            "theirs": upstream[section].get(entity_id),
        }
        for section in replayed
        for entity_id in sorted(replayed[section].keys() | upstream[section].keys())
        if replayed[section].get(entity_id) != upstream[section].get(entity_id)
    ]


def _normalize_replayed_state(state: State) -> ComparableState:
    return {
        "nodes": dict.fromkeys(state.nodes, "known"),
        "runners": {
            runner_id: [runner.status.type, getattr(runner.status, "error_message", None)]
            for runner_id, runner in state.runners.items()
        },
        "instances": {
            instance_id: [
                instance.model_card.model_id,
                sorted([s.node_id, s.runner_id, s.start_layer, s.end_layer] for s in instance.shards),
            ]
            for instance_id, instance in state.instances.items()
        },
        "downloads": {
            f"{node_id}/{model_id}": [str(progress.kind), progress.downloaded_bytes, progress.total_bytes]
            for node_id, models in state.downloads.items()
            for model_id, progress in models.items()
        },
        "tasks": {
            task_id: [task.type, str(task.task_status), task.instance_id] for task_id, task in state.tasks.items()
        },
    }


def _normalize_upstream_state(upstream_state: Fields) -> ComparableState:
    runners = {str(name): split_tagged_union(value) for name, value in upstream_state["runners"].items()}
    tasks = {str(name): split_tagged_union(value) for name, value in upstream_state["tasks"].items()}
    return {
        "nodes": dict.fromkeys(map(str, upstream_state["topology"]["nodes"]), "known"),
        "runners": {name: [kind, payload.get("errorMessage")] for name, (kind, payload) in runners.items()},
        "instances": {
            str(name): _normalize_upstream_instance(value) for name, value in upstream_state["instances"].items()
        },
        "downloads": dict(_normalize_upstream_downloads(upstream_state["downloads"])),
        "tasks": {
            name: [kind, payload["taskStatus"], payload["instanceId"]] for name, (kind, payload) in tasks.items()
        },
    }


def _normalize_upstream_instance(tagged_instance: Any) -> list[object]:
    _, payload = split_tagged_union(tagged_instance)
    assignments = payload["shardAssignments"]
    shards: list[list[Any]] = []
    for node_id, runner_id in assignments["nodeToRunner"].items():
        _, shard = split_tagged_union(assignments["runnerToShard"][runner_id])
        shards.append([node_id, runner_id, shard["startLayer"], shard["endLayer"]])
    return [assignments["modelId"], sorted(shards)]


def _normalize_upstream_downloads(nodes: Fields) -> Iterator[tuple[str, list[object]]]:
    """Yield each download as `NODE/MODEL` with [status, downloaded bytes, total bytes], as in the replayed state."""
    for node_id, entries in nodes.items():
        for entry in entries:
            kind, payload = split_tagged_union(entry)
            progress = payload.get("downloadProgress", payload)  # Only some kinds of download nest their sizes.
            total_bytes = progress["total"]["inBytes"]
            downloaded_bytes = total_bytes if kind == "DownloadCompleted" else progress["downloaded"]["inBytes"]
            _, shard = split_tagged_union(payload["shardMetadata"])
            yield f"{node_id}/{shard['modelCard']['modelId']}", [kind, downloaded_bytes, total_bytes]


MAX_COMMAND_IDS = 10_000
_UPSTREAM_API_URL = "http://localhost:52415"
_SHELL_SAFE_ID = re.compile(r"[A-Za-z0-9-]{1,64}")  # the ID is interpolated into a shell command


class UnknownKindError(ValueError):
    """The event type is neither translated nor counted."""


class UpstreamTranslator:
    """Translate upstream events in log order. `counters` tallies information that our state does not model."""

    def __init__(self) -> None:
        self.counters: Counter[str] = Counter()
        self._facts: dict[str, NodeFacts] = {}
        self._nodes_with_identity: set[str] = set()
        self._runners_with_port: set[str] = set()
        self._shards: dict[tuple[str, str], object] = {}
        self._command_ids: dict[str, str] = {}

    @property
    def host_names(self) -> dict[str, str]:
        """The name of each node that has reported and not timed out."""
        return {node_id: facts.name for node_id, facts in self._facts.items()}

    def suggest_remedy(self, kind: str, subject: str, *, is_state_known: bool = True) -> str:
        """Return a curl command that fixes a finding through upstream's API. `subject` is the affected entity's ID.

        If no API call can fix the finding, return a `Hint`: a command that shows the state, plus advice to restart.
        Unless the cluster's whole state is known, the advice is to confirm the finding first.
        """
        # Canceling a task takes its command ID, which is known only for the most recent tasks that logged one.
        if kind == "orphan_task" and (command_id := self._command_ids.get(subject)):
            return f"curl -X POST {_UPSTREAM_API_URL}/v1/cancel/{command_id}"
        if kind in {"no_progress", "overwritten_instance"}:
            return f"curl -X DELETE {quote(f'{_UPSTREAM_API_URL}/instance/{subject}')}"
        if not is_state_known:
            advice = "confirm it on the running cluster, whose state has what this window lacks"
            return Hint(f"exo replay {_UPSTREAM_API_URL} --check", advice)
        subpaths_by_kind = {"stale_runner": f"/runners/{subject}", "orphan_task": f"/tasks/{subject}"}
        state_url = f"{_UPSTREAM_API_URL}/state" + subpaths_by_kind.get(kind, "")  # by default, the whole state
        return Hint(f"curl {quote(state_url)}", "restart every node: no API request can remove it")

    def translate(self, kind: str, fields: Fields) -> Event | None:
        """Translate one upstream event. Return None if it has no equivalent.

        Raises:
            UnknownKindError: the event type is unknown.
            ValueError: the event's fields are malformed.
        """
        if kind in COUNTED_EVENT_TYPES:
            self.counters[f"{kind}_events"] += 1
            return None
        if kind not in TRANSLATORS:
            raise UnknownKindError(f"{kind[:64]!a} is not a known upstream exo event")
        try:
            return TRANSLATORS[kind](self, fields)
        except (KeyError, TypeError, AttributeError, StopIteration, OverflowError, RecursionError) as error:
            raise ValueError(f"{kind} has a missing or invalid field ({type(error).__name__}: {error})") from None

    def remember_command(self, task_id: str, command_id: object) -> None:
        """Store the command ID needed to cancel a task, retaining the last MAX_COMMAND_IDS."""
        if isinstance(command_id, str) and _SHELL_SAFE_ID.fullmatch(command_id):
            self._command_ids[task_id] = command_id
            if len(self._command_ids) > MAX_COMMAND_IDS:
                del self._command_ids[next(iter(self._command_ids))]

    def _translate_node_info(self, fields: Fields) -> Event | None:
        """Merge an upstream report, which has only some of a node's facts, with its earlier ones into one event."""
        node_id = str(fields["node_id"])
        info = cast("Fields", fields["info"])
        old_facts = self._facts.get(node_id) or _make_empty_facts(node_id)
        facts = NodeFacts.model_validate(dict(old_facts) | self._extract_node_facts(node_id, info))
        self._facts[node_id] = facts
        return NodeGatheredInfo(node_id=node_id, facts=facts)

    def _extract_node_facts(self, node_id: str, info: Fields) -> dict[str, object]:
        """Return the `NodeFacts` fields that one upstream report sets, and note a node that reports its identity."""
        memory: Fields | None = info  # A plain memory report has no tag. Every other report is `{tag: fields}`.
        if "ram_total" not in info:
            macmon_metrics: Fields = info.get("MacmonMetrics") or {}
            memory = macmon_metrics.get("memory")
        if memory:
            return {
                "memory_bytes": memory["ram_total"]["in_bytes"],
                "memory_available_bytes": memory["ram_available"]["in_bytes"],
            }
        name, payload = next(iter(info.items()))
        match name:
            case "MiscData":
                self._nodes_with_identity.add(node_id)
                return {"name": str(payload["friendly_name"])[:128]}
            case "StaticNodeInformation":
                self._nodes_with_identity.add(node_id)
                return {"platform": f"{payload.get('model_id')} {payload.get('os_version')}"[:64]}
            case "NodeBackends":
                self._nodes_with_identity.add(node_id)
                return {"backends": tuple(str(backend) for backend in payload["backends"])}
            case _:
                return {}

    def _translate_node_timeout(self, fields: Fields, reason: str = "silent") -> Event:
        node_id = str(fields["node_id"])
        self._facts.pop(node_id, None)
        # Upstream never removes a node's identity and backends, so it leaks one entry per node start.
        has_identity = node_id in self._nodes_with_identity
        self.counters["identities_left"] += int(has_identity)
        return NodeTimedOut(node_id=node_id, reason=reason)

    def _translate_runner_status(self, fields: Fields) -> Event:
        runner_id = str(fields["runner_id"])
        kind, payload = split_tagged_union(fields["runner_status"])
        if kind not in TRANSITIONS:
            raise ValueError(f"{kind[:64]!a} is not a valid runner status")
        if kind == "RunnerReady":
            self._track_prefill_port(runner_id, payload.get("prefill_server_port"))
        if kind == "RunnerShutdown":
            self._runners_with_port.discard(runner_id)
        field_names = _STATUS_FIELDS.get(kind, ())
        status: dict[str, object] = {"type": kind, **{name: payload[name] for name in field_names if name in payload}}
        return RunnerStatusUpdated.model_validate({"runner_id": runner_id, "runner_status": status})

    def _track_prefill_port(self, runner_id: str, port: object) -> None:
        """Count the stale ports that upstream leaves behind. `port` is that of a ready runner's prefill server."""
        if port is not None:
            self._runners_with_port.add(runner_id)
        elif runner_id in self._runners_with_port:  # The runner no longer has a port, but upstream keeps the old port.
            self.counters["ports_left"] += 1

    def _translate_download_progress(self, fields: Fields) -> Event:
        kind, payload = split_tagged_union(fields["download_progress"])
        _, shard = split_tagged_union(payload["shard_metadata"])
        model_id = str(shard["model_card"]["model_id"])
        node_id = str(payload["node_id"])
        self._track_downloaded_shard(node_id, model_id, shard)
        sizes = payload.get("download_progress") or payload  # Only some kinds of download nest their sizes.
        total_bytes = parse_byte_size(sizes.get("total"))
        downloaded_bytes = total_bytes if kind == DownloadKind.COMPLETED else parse_byte_size(sizes.get("downloaded"))
        return NodeDownloadProgress(
            download_progress=DownloadProgress(
                node_id=node_id,
                model_id=model_id,
                kind=DownloadKind(kind),
                downloaded_bytes=downloaded_bytes,
                total_bytes=total_bytes,
                error_message=payload.get("error_message"),
            )
        )

    def _track_downloaded_shard(self, node_id: str, model_id: str, shard: Fields) -> None:
        """Count the times that upstream merges two shards of the same model on one node into a single download."""
        shard_key = (shard.get("start_layer"), shard.get("end_layer"), shard.get("device_rank"))
        previous_key = self._shards.get((node_id, model_id))
        is_other_shard = previous_key is not None and previous_key != shard_key
        self.counters["downloads_merged"] += int(is_other_shard)
        self._shards[node_id, model_id] = shard_key


def _make_empty_facts(node_id: str) -> NodeFacts:
    return NodeFacts(name=node_id[:128], version="", memory_bytes=0, memory_available_bytes=0, cores=1)


def _translate_instance_created(_: UpstreamTranslator, fields: Fields) -> Event:
    return declare_instance(parse_instance(fields["instance"]))


def _translate_instance_deleted(_: UpstreamTranslator, fields: Fields) -> Event:
    reason = _DELETE_REASONS.get(fields.get("reason", ""), DeleteReason.UNKNOWN)
    return InstanceDeleted(instance_id=fields["instance_id"], reason=reason)


def _translate_deployment_placed(_: UpstreamTranslator, fields: Fields) -> Event:
    return PlacementAdopted(
        instance_id=fields["instance_id"],
        placement=_make_placement(fields["instance_id"], fields["deployment_id"]),
        constraints=Constraints(),
        is_implicit=True,
    )


def _translate_deployment_deleted(_: UpstreamTranslator, fields: Fields) -> Event:
    return PlacementDeleted(placement_id=fields["deployment_id"])


def _translate_deployment_status(_: UpstreamTranslator, fields: Fields) -> Event | None:
    if (waiting := fields["waiting"]) is None:
        return None  # The event only has a note, or ends a wait that another event also ends.
    is_short_of_memory = waiting["kind"] == "DoesNotFit"
    return _block_placement(fields, _get_shortage(is_short_of_memory))


def _translate_placement_failed(_: UpstreamTranslator, fields: Fields) -> Event:
    is_short_of_memory = "memory" in fields["error"].lower()
    return _block_placement(fields, _get_shortage(is_short_of_memory))


def _get_shortage(is_short_of_memory: bool) -> PendingReason:
    return PendingReason.INSUFFICIENT_MEMORY if is_short_of_memory else PendingReason.INSUFFICIENT_NODES


def _block_placement(fields: Fields, reason: PendingReason) -> Event:
    return PlacementBlocked(placement_id=fields["deployment_id"], reason=reason)


def _translate_task_created(translator: UpstreamTranslator, fields: Fields) -> Event:
    kind, payload = split_tagged_union(fields["task"])
    translator.remember_command(str(payload["task_id"]), payload.get("command_id"))
    task: dict[str, object] = {
        "type": kind,
        "task_id": payload["task_id"],
        "task_status": payload["task_status"],
        "instance_id": payload["instance_id"],
    }
    for name in _TASK_FIELDS.get(kind, ()):
        task[name] = _TASK_FIELD_GETTERS[name](payload)
    return TaskCreated.model_validate({"task_id": fields["task_id"], "task": task})


def _get_task_runner_id(payload: Fields) -> object:
    bound = payload.get("bound_instance") or {}
    return payload.get("runner_id") or bound.get("bound_runner_id")


def _translate_task_status(_: UpstreamTranslator, fields: Fields) -> Event:
    return TaskStatusUpdated(task_id=fields["task_id"], task_status=TaskStatus(fields["task_status"]))


def _translate_edge_created(_: UpstreamTranslator, fields: Fields) -> Event | None:
    edge = parse_edge(fields)
    return TopologyEdgeCreated(edge=edge) if edge else None


def _translate_edge_deleted(_: UpstreamTranslator, fields: Fields) -> Event | None:
    edge = parse_edge(fields)
    return TopologyEdgeDeleted(edge=edge) if edge else None


_TASK_FIELD_GETTERS: dict[str, Callable[[Fields], object]] = {
    "runner_id": _get_task_runner_id,
    "model_id": lambda payload: split_tagged_union(payload["shard_metadata"])[1]["model_card"]["model_id"],
    "cancelled_task_id": lambda payload: payload["cancelled_task_id"],
}
_TASK_FIELDS = {
    "CreateRunner": ("runner_id",),
    "DownloadModel": ("model_id",),
    "ConnectToGroup": ("runner_id",),
    "LoadModel": ("runner_id",),
    "StartWarmup": ("runner_id",),
    "CancelTask": ("runner_id", "cancelled_task_id"),
    "Shutdown": ("runner_id",),
}
_STATUS_FIELDS = {
    "RunnerLoading": ("layers_loaded", "total_layers"),
    "RunnerFailed": ("error_message",),
}
_DELETE_REASONS = {
    "NodeLost": DeleteReason.NODE_LOST,
    "NodeLeft": DeleteReason.NODE_LOST,
    "UserStopped": DeleteReason.REQUESTED,
    "Duplicate": DeleteReason.MOVED,
    "StartFailed": DeleteReason.FAILED,
}
TRANSLATORS: dict[str, Callable[[UpstreamTranslator, Fields], Event | None]] = {
    "TaskCreated": _translate_task_created,
    "TaskStatusUpdated": _translate_task_status,
    "TaskDeleted": lambda _, fields: TaskDeleted(task_id=fields["task_id"]),
    "InstanceCreated": _translate_instance_created,
    "InstanceDeleted": _translate_instance_deleted,
    "DeploymentRemoved": _translate_deployment_deleted,
    "DeploymentHeld": lambda _, fields: _block_placement(fields, PendingReason.HELD),
    "DeploymentResumed": lambda _, fields: _block_placement(fields, PendingReason.RESCHEDULING),
    "DeploymentStatus": _translate_deployment_status,
    # Another version of deployments has these three instead.
    "DeploymentDeleted": _translate_deployment_deleted,
    "DeploymentPlaced": _translate_deployment_placed,
    "DeploymentPlacementFailed": _translate_placement_failed,
    "RunnerStatusUpdated": UpstreamTranslator._translate_runner_status,
    # Logs from before March 2026 use this event instead of RunnerShutdown.
    "RunnerDeleted": lambda _, fields: RunnerStatusUpdated(
        runner_id=fields["runner_id"], runner_status=RunnerShutdown()
    ),
    "NodeTimedOut": UpstreamTranslator._translate_node_timeout,
    "NodeLeft": lambda translator, fields: translator._translate_node_timeout(fields, reason="stopped"),
    "NodeGatheredInfo": UpstreamTranslator._translate_node_info,
    "NodeDownloadProgress": UpstreamTranslator._translate_download_progress,
    "TopologyEdgeCreated": _translate_edge_created,
    "TopologyEdgeDeleted": _translate_edge_deleted,
}
