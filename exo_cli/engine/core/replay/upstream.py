"""The translator: our event for each foreign one, in order, and counts of what has no place in our state.

Agreement: whether our state is that of the public system, as far as both say the same: what its `/state` answers.

Its state is in camelCase and tagged. Compared are runners with their status, instances with who holds which layers,
downloads with their bytes, tasks with their status, and nodes.

Kinds: each event of the public system (version 0.3.70), and what becomes of it here.

Kept: it is one of ours as well. Mapped: it becomes one of ours. Counted: no state of ours holds what it tells.

Foreign events: what the public system (exo-explore/exo) records, in our own events.

Its logs have neither times nor authors, and an index is a position. `KINDS` says of each kind of event that it knows
(version 0.3.70) whether it is kept, mapped to one of ours, or only counted; the rest is unknown. What a kind does to
the state is told by its own reducer (its `apply.py`), and copied here as far as runners, instances, downloads, tasks
and nodes go.

Values inside foreign events: tagged unions, instances with their shards, cards, edges.

Whatever is missing, of another type or without end raises KeyError, TypeError, AttributeError, ValueError,
OverflowError or RecursionError: see the translator.
"""

import re
import shlex
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Literal, cast

from exo_cli.engine.core.cards import ModelCard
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
    RunnerStatusUpdated,
    TaskCreated,
    TaskDeleted,
    TaskStatusUpdated,
    TopologyEdgeCreated,
    TopologyEdgeDeleted,
)
from exo_cli.engine.core.runners import TRANSITIONS, RunnerShutdown
from exo_cli.engine.core.shards import Instance, Shard
from exo_cli.engine.core.state import State
from exo_cli.engine.core.tasks import TaskStatus
from exo_cli.engine.core.topology import Edge, NodeFacts

Fields = Mapping[str, Any]


def tagged(value: Any) -> tuple[str, Fields]:
    """The tag of a tagged union, and what it stands before."""
    if not isinstance(value, dict) or len(cast("Fields", value)) != 1:
        raise ValueError("what should be one tagged value is none")
    name, inner = next(iter(cast("Fields", value).items()))
    if not isinstance(inner, dict):
        raise ValueError(f"{str(name)[:64]!a} holds no fields")
    return str(name), cast("Fields", inner)


def n_bytes(value: Any) -> int:
    """A size; nothing is none."""
    return int(value["in_bytes"]) if value else 0


def instance_of(value: Any) -> Instance:
    """Ranks in order, each with the node that its runner belongs on."""
    _, inner = tagged(value)
    assigned = inner["shard_assignments"]
    nodes = {str(runner): str(node) for node, runner in assigned["node_to_runner"].items()}
    kinds: set[str] = set()
    shards: list[Shard] = []
    card: Fields = {}
    for runner_id, each in assigned["runner_to_shard"].items():
        kind, shard = tagged(each)
        kinds.add(kind)
        card = shard["model_card"]
        shards.append(
            Shard(
                runner_id=runner_id,
                node_id=nodes[runner_id],
                rank=shard["device_rank"],
                world_size=shard["world_size"],
                start_layer=shard["start_layer"],
                end_layer=shard["end_layer"],
                n_layers=shard["n_layers"],
            )
        )
    return Instance(
        instance_id=inner["instance_id"],
        model_card=card_of(card),
        strategy="tensor" if "TensorShardMetadata" in kinds else "pipeline",
        context_tokens=max(1, int(card.get("context_length") or 0)),
        shards=tuple(sorted(shards, key=lambda shard: shard.rank)),
    )


def card_of(card: Fields) -> ModelCard:
    """As much as a foreign card says; what placement would need beyond that stays at its least."""
    return ModelCard(
        model_id=card["model_id"],
        n_layers=max(1, int(card["n_layers"])),
        hidden_size=max(1, int(card["hidden_size"])),
        n_heads=1,
        n_kv_heads=max(1, int(card.get("num_key_value_heads") or 1)),
        head_dim=1,
        vocab_size=1,
        storage_bytes=n_bytes(card["storage_size"]),
        embedding_bytes=0,
        context_length=max(1, int(card.get("context_length") or 1)),
        family=str(card.get("family") or "unknown")[:64],
    )


def edge_of(fields: Fields) -> Edge | None:
    """The end points of a connection; None for one that our state has no place for."""
    conn = fields["conn"]
    address = conn["edge"].get("sink_multiaddr")
    if address is None:  # RDMA: between interfaces, which no state of ours holds
        return None
    where = f"{address['ip_address']}:{address['port']}"
    return Edge(source=conn["source"], sink=conn["sink"], address=where)


Use = Literal["kept", "mapped", "counted"]
KINDS: dict[str, tuple[Use, str]] = {
    "TestEvent": ("counted", "does nothing there"),
    "TaskCreated": ("kept", "without the request's text"),
    "TaskAcknowledged": ("counted", "does nothing there"),
    "TaskDeleted": ("kept", ""),
    "TaskStatusUpdated": ("kept", ""),
    "TaskFailed": ("counted", "sets an error text there, and no status"),
    "InstanceCreated": ("kept", "ring and jaccl alike; facts that a card lacks stay at their least"),
    "InstanceDeleted": ("kept", ""),
    "RunnerStatusUpdated": ("kept", "without attempts; prefill ports are counted when they are left"),
    "RunnerDeleted": ("mapped", "RunnerStatusUpdated with RunnerShutdown (logs before March 2026)"),
    "NodeTimedOut": ("kept", ""),
    "NodeGatheredInfo": ("mapped", "memory, name, system and backends of a node, put together"),
    "NodeDownloadProgress": ("kept", "one entry a node and model"),
    "ChunkGenerated": ("counted", "text, which no state holds"),
    "InputChunkReceived": ("counted", "text, which no state holds"),
    "TopologyEdgeCreated": ("kept", "socket edges; RDMA edges have no place in the state"),
    "TopologyEdgeDeleted": ("kept", "socket edges"),
    "CustomModelCardAdded": ("counted", "cards of a person's own"),
    "CustomModelCardDeleted": ("counted", ""),
    "TracesCollected": ("counted", "times of work"),
    "TracesMerged": ("counted", "times of work"),
    "InstanceLinkCreated": ("counted", "which instances prefill for which"),
    "InstanceLinkDeleted": ("counted", ""),
}


Facts = dict[str, dict[str, object]]


def index_of(theirs: Fields) -> int:
    """The last event that is in it. Raises ValueError when it is no state."""
    index = theirs.get("lastEventAppliedIdx")
    if not isinstance(index, int) or index < -1:
        raise ValueError("lastEventAppliedIdx is missing, or no index")
    return index


def differences(state: State, theirs: Fields) -> list[dict[str, object]]:
    """Each thing that is different: its path, what we have and what they have (None: nothing).

    Raises:
        ValueError: what they have is not what a state of theirs is.
    """
    ours = _ours(state)
    try:
        others = _theirs(theirs)
    except (KeyError, TypeError, AttributeError) as error:
        raise ValueError(f"a part of it is missing, or of another kind ({type(error).__name__}: {error})") from None
    return [
        {"path": f"{part}.{name}", "ours": ours[part].get(name), "theirs": others[part].get(name)}
        for part in ours
        for name in sorted(ours[part].keys() | others[part].keys())
        if ours[part].get(name) != others[part].get(name)
    ]


def _ours(state: State) -> Facts:
    return {
        "nodes": dict.fromkeys(state.nodes, "known"),
        "runners": {
            runner_id: [each.status.type, getattr(each.status, "error_message", None)]
            for runner_id, each in state.runners.items()
        },
        "instances": {
            instance_id: [
                each.model_card.model_id,
                sorted([s.node_id, s.runner_id, s.start_layer, s.end_layer] for s in each.shards),
            ]
            for instance_id, each in state.instances.items()
        },
        "downloads": {
            f"{node_id}/{model_id}": [str(each.kind), each.downloaded_bytes, each.total_bytes]
            for node_id, models in state.downloads.items()
            for model_id, each in models.items()
        },
        "tasks": {
            task_id: [each.type, str(each.task_status), each.instance_id] for task_id, each in state.tasks.items()
        },
    }


def _theirs(theirs: Fields) -> Facts:
    runners = {str(name): tagged(each) for name, each in theirs["runners"].items()}
    tasks = {str(name): tagged(each) for name, each in theirs["tasks"].items()}
    return {
        "nodes": dict.fromkeys(map(str, theirs["topology"]["nodes"]), "known"),
        "runners": {name: [kind, inner.get("errorMessage")] for name, (kind, inner) in runners.items()},
        "instances": {str(name): _instance(tagged(each)[1]) for name, each in theirs["instances"].items()},
        "downloads": dict(_downloads(theirs["downloads"])),
        "tasks": {name: [kind, inner["taskStatus"], inner["instanceId"]] for name, (kind, inner) in tasks.items()},
    }


def _instance(inner: Fields) -> list[object]:
    assigned = inner["shardAssignments"]
    shards: list[list[Any]] = []
    for node_id, runner_id in assigned["nodeToRunner"].items():
        _, shard = tagged(assigned["runnerToShard"][runner_id])
        shards.append([node_id, runner_id, shard["startLayer"], shard["endLayer"]])
    return [assigned["modelId"], sorted(shards)]


def _downloads(nodes: Fields) -> Iterator[tuple[str, list[object]]]:
    for node_id, entries in nodes.items():
        for entry in entries:
            kind, inner = tagged(entry)
            progress = inner.get("downloadProgress", inner)
            total = progress["total"]["inBytes"]
            done = total if kind == "DownloadCompleted" else progress["downloaded"]["inBytes"]
            _, shard = tagged(inner["shardMetadata"])
            yield f"{node_id}/{shard['modelCard']['modelId']}", [kind, done, total]


COMMANDS_KEPT = 10_000
_API = "http://localhost:52415"
_PLAIN = re.compile(r"[A-Za-z0-9-]{1,64}")  # it becomes a part of a command line


class UnknownKindError(ValueError):
    """An event that the public system did not have when this was written."""


class Translator:
    """Gives our event for each foreign one, in order. `notes` counts what is seen and has no place in our state."""

    def __init__(self) -> None:
        """Nothing was seen yet."""
        self.notes: Counter[str] = Counter()
        self._facts: dict[str, NodeFacts] = {}
        self._identities: set[str] = set()
        self._ports: set[str] = set()
        self._shards: dict[tuple[str, str], object] = {}
        self._commands: dict[str, str] = {}

    def advice(self, kind: str, subject: str) -> dict[str, str | None]:
        """The `remedy` of a finding in the public system, whose API listens on port 52415, and the `look`."""
        if kind == "orphan_task" and (command_id := self._commands.get(subject)):
            return {"remedy": f"curl -X POST {_API}/v1/cancel/{command_id}", "look": None}
        if kind in {"no_progress", "overwritten_instance"}:
            return {"remedy": f"curl -X DELETE {shlex.quote(f'{_API}/instance/{subject}')}", "look": None}
        path = {"stale_runner": f"/runners/{subject}", "orphan_task": f"/tasks/{subject}"}.get(kind, "")
        look = f"curl {shlex.quote(f'{_API}/state{path}')}"
        return {"remedy": "restart every node: no request takes it away", "look": look}

    def translate(self, kind: str, fields: Fields) -> Event | None:
        """Our event, or None for a kind that is only counted.

        Raises:
            UnknownKindError: there is no such kind.
            ValueError: its fields are not what they are in that kind.
        """
        if kind not in KINDS:
            raise UnknownKindError(f"{kind[:64]!a} is no event of the public system")
        make = _MAKERS.get(kind)
        if make is None:
            self.notes[f"{kind}_events"] += 1
            return None
        try:
            return make(self, fields)
        except (KeyError, TypeError, AttributeError, StopIteration, OverflowError, RecursionError) as error:
            raise ValueError(f"{kind} without what belongs to it ({type(error).__name__}: {error})") from None

    # What nothing in our state holds -----------------------------------------------------------------------------

    def remember_command(self, task_id: str, command_id: object) -> None:
        """By which command a task can be cancelled, for as long as the last COMMANDS_KEPT are known."""
        if isinstance(command_id, str) and _PLAIN.fullmatch(command_id):
            self._commands[task_id] = command_id
            if len(self._commands) > COMMANDS_KEPT:
                del self._commands[next(iter(self._commands))]

    def _gathered(self, fields: Fields) -> Event | None:
        node_id = str(fields["node_id"])
        info = cast("Fields", fields["info"])
        known = self._facts.get(node_id) or _no_facts(node_id)
        self._facts[node_id] = facts = NodeFacts.model_validate(dict(known) | self._told(node_id, info))
        return NodeGatheredInfo(node_id=node_id, facts=facts)

    def _told(self, node_id: str, info: Fields) -> dict[str, object]:
        memory = info if "ram_total" in info else cast("Fields", info.get("MacmonMetrics") or {}).get("memory")
        if memory:
            return {
                "memory_bytes": memory["ram_total"]["in_bytes"],
                "memory_available_bytes": memory["ram_available"]["in_bytes"],
            }
        name, inner = next(iter(info.items()))
        match name:
            case "MiscData":
                self._identities.add(node_id)
                return {"name": str(inner["friendly_name"])[:128]}
            case "StaticNodeInformation":
                self._identities.add(node_id)
                return {"platform": f"{inner.get('model_id')} {inner.get('os_version')}"[:64]}
            case "NodeBackends":
                self._identities.add(node_id)
                return {"backends": tuple(str(each) for each in inner["backends"])}
            case _:
                return {}

    def _timed_out(self, fields: Fields) -> Event:
        node_id = str(fields["node_id"])
        self._facts.pop(node_id, None)
        # Its identity and backends stay in the state of the public system, one of each for every start of a node.
        self.notes["identities_left"] += node_id in self._identities
        return NodeTimedOut(node_id=node_id)

    def _status(self, fields: Fields) -> Event:
        runner_id = str(fields["runner_id"])
        kind, inner = tagged(fields["runner_status"])
        if kind not in TRANSITIONS:
            raise ValueError(f"{kind[:64]!a} is no status of a runner")
        if kind == "RunnerReady":
            self._note_port(runner_id, inner.get("prefill_server_port"))
        if kind == "RunnerShutdown":
            self._ports.discard(runner_id)
        kept = _STATUS_FIELDS.get(kind, ())
        status: dict[str, object] = {"type": kind, **{name: inner[name] for name in kept if name in inner}}
        return RunnerStatusUpdated.model_validate({"runner_id": runner_id, "runner_status": status})

    def _note_port(self, runner_id: str, port: object) -> None:
        if port is not None:
            self._ports.add(runner_id)
        elif runner_id in self._ports:
            self.notes["ports_left"] += 1

    def _download(self, fields: Fields) -> Event:
        kind, inner = tagged(fields["download_progress"])
        _, shard = tagged(inner["shard_metadata"])
        model_id, node_id = str(shard["model_card"]["model_id"]), str(inner["node_id"])
        part = (shard.get("start_layer"), shard.get("end_layer"), shard.get("device_rank"))
        # Two shards of one model on one node are one entry there.
        self.notes["downloads_merged"] += self._shards.get((node_id, model_id), part) != part
        self._shards[node_id, model_id] = part
        sizes = inner.get("download_progress") or inner
        total = n_bytes(sizes.get("total"))
        done = total if kind == DownloadKind.COMPLETED else n_bytes(sizes.get("downloaded"))
        return NodeDownloadProgress(
            download_progress=DownloadProgress(
                node_id=node_id,
                model_id=model_id,
                kind=DownloadKind(kind),
                downloaded_bytes=done,
                total_bytes=total,
                error_message=inner.get("error_message"),
            )
        )


def _no_facts(node_id: str) -> NodeFacts:
    return NodeFacts(name=node_id[:128], version="", memory_bytes=0, memory_available_bytes=0, cores=1)


def _created(_: Translator, fields: Fields) -> Event:
    return InstanceCreated(instance=instance_of(fields["instance"]))


def _task(translator: Translator, fields: Fields) -> Event:
    kind, inner = tagged(fields["task"])
    translator.remember_command(str(inner["task_id"]), inner.get("command_id"))
    task: dict[str, object] = {
        "type": kind,
        "task_id": inner["task_id"],
        "task_status": inner["task_status"],
        "instance_id": inner["instance_id"],
    }
    for name in _TASK_FIELDS.get(kind, ()):
        task[name] = _TASK_FACTS[name](inner)
    return TaskCreated.model_validate({"task_id": fields["task_id"], "task": task})


def _bound_runner(inner: Fields) -> object:
    bound = inner.get("bound_instance") or {}
    return inner.get("runner_id") or bound.get("bound_runner_id")


def _task_status(_: Translator, fields: Fields) -> Event:
    return TaskStatusUpdated(task_id=fields["task_id"], task_status=TaskStatus(fields["task_status"]))


def _edge_created(_: Translator, fields: Fields) -> Event | None:
    edge = edge_of(fields)
    return TopologyEdgeCreated(edge=edge) if edge else None


def _edge_deleted(_: Translator, fields: Fields) -> Event | None:
    edge = edge_of(fields)
    return TopologyEdgeDeleted(edge=edge) if edge else None


_TASK_FACTS: dict[str, Callable[[Fields], object]] = {
    "runner_id": _bound_runner,
    "model_id": lambda inner: tagged(inner["shard_metadata"])[1]["model_card"]["model_id"],
    "cancelled_task_id": lambda inner: inner["cancelled_task_id"],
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
_MAKERS: dict[str, Callable[[Translator, Fields], Event | None]] = {
    "TaskCreated": _task,
    "TaskStatusUpdated": _task_status,
    "TaskDeleted": lambda _, fields: TaskDeleted(task_id=fields["task_id"]),
    "InstanceCreated": _created,
    "InstanceDeleted": lambda _, fields: InstanceDeleted(
        instance_id=fields["instance_id"], reason=DeleteReason.UNKNOWN
    ),
    "RunnerStatusUpdated": Translator._status,
    # Of logs before March 2026: what a shutdown is now.
    "RunnerDeleted": lambda _, fields: RunnerStatusUpdated(
        runner_id=fields["runner_id"], runner_status=RunnerShutdown()
    ),
    "NodeTimedOut": Translator._timed_out,
    "NodeGatheredInfo": Translator._gathered,
    "NodeDownloadProgress": Translator._download,
    "TopologyEdgeCreated": _edge_created,
    "TopologyEdgeDeleted": _edge_deleted,
}
