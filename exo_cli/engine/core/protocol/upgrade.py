"""Upgrades of the events and snapshots of older log formats, so that the core's types describe only the current one.

Each function upgrades plain JSON from one format to the next, in place. It must leave newer data as it is, because a
repair or an export writes current records under an older header.
"""

import re
from collections.abc import Callable, Iterator, Mapping
from typing import Final

from exo_cli.engine.core.declaration_reducer import sort_declarations
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.protocol.implicit_revisions import IMPLICIT_HANDLERS
from exo_cli.engine.core.protocol.upgrade_placements import (
    complete_declaration,
    keep_constraints,
    name_revision,
    restore_owner,
    upgrade_event,
    upgrade_revisions,
    upgrade_snapshot,
)
from exo_cli.engine.core.state import N_EPOCH_TAGS, State

UNCHANGED_SINCE_FORMAT: Final[Mapping[str, int]] = {
    "TaskCreated": 1,
    "TaskDeleted": 1,
    "NodeDownloadProgress": 1,
    "TaskStatusUpdated": 6,
    "RunnerStatusUpdated": 9,
}
"""The events that fill most of a log. From these formats on, a reader can skip their upgrade."""

_IMPLICIT_TYPES = {event_type.__name__ for event_type in IMPLICIT_HANDLERS}
_NETWORK_ERROR = re.compile(r"rank \d+ (has lost|cannot join the ring|waited \S+ s for its group)")
_DEFECT_BY_MESSAGE = {
    "the model produced NaN or infinite logits": "nan_logits",
    "a newer llama.cpp may support it": "old_llamacpp",
}
_DEFECT_BY_EXIT_CODE = {4: "remote_code", 5: "no_backend", 9: "unsupported_model", 11: "package_changed"}


def upgrade(document: JsonObject, log_format: int) -> JsonObject:
    """Upgrade an event or a snapshot in place, and return it. Raise ValueError if it is malformed."""
    try:
        for old_format, upgrade_format in _UPGRADES.items():
            if log_format <= old_format:
                upgrade_format(document)
    except (AttributeError, LookupError, TypeError) as error:
        raise ValueError(f"missing or invalid field ({type(error).__name__}: {error})") from None
    return document


def _upgrade_format_1(document: JsonObject) -> None:
    """Mark the network errors, which only their messages showed."""
    for status in _iter_failed_statuses(document):
        if _NETWORK_ERROR.search(status.get("error_message") or ""):
            status["is_network_error"] = True


def _upgrade_format_5(document: JsonObject) -> None:
    """Blame the runner for every unexplained failure of a request, because no runner checked itself."""
    if document.get("type") == "TaskStatusUpdated" and document.get("error_message") == "generation_failed":
        document["is_runner_fault"] = True


def _upgrade_format_8(document: JsonObject) -> None:
    """Name the defect behind a failure, which only its message or exit code showed."""
    for status in _iter_failed_statuses(document):
        message = status.get("error_message") or ""
        if defects := [defect for text, defect in _DEFECT_BY_MESSAGE.items() if text in message]:
            status.setdefault("defect", defects[0])
        elif status.get("is_permanent") and status.get("exit_code") in _DEFECT_BY_EXIT_CODE:
            status.setdefault("defect", _DEFECT_BY_EXIT_CODE[status["exit_code"]])
    for failures in document.get("failures", {}).values():
        if runner := document["runners"].get(failures["runner_id"]):
            failures.setdefault("defect", runner["status"].get("defect"))
    if document.get("type") == "PlacementAdopted":
        keep_constraints(document)  # Format 9 declares those of a saved placement instead.


def _upgrade_format_9(document: JsonObject) -> None:
    """Drop unused fields, and turn every form of desired state into declarations.

    An instance of format 1, which later snapshots still held, had no placement until a later master adopted it.
    """
    for instance in _iter_instances(document):
        instance.pop("defaults_to_tls", None)
        if not instance.get("placement"):
            instance["placement"] = {"placement_id": instance["instance_id"], "min_nodes": len(instance["shards"])}
    for instance_id, tombstone in document.get("endings", {}).items():
        tombstone.pop("since", None)
        tombstone.pop("path", None)
        tombstone.pop("keep_alive_seconds", None)
        tombstone.setdefault("placement_id", instance_id)
    for holder in (document, *document.get("nodes", {}).values()):
        if llama_rpc := holder.get("facts", {}).get("llama_rpc"):
            llama_rpc.pop("has_secret", None)
    if "type" in document:
        upgrade_event(document)
    else:
        upgrade_snapshot(document)


def _upgrade_format_10(document: JsonObject) -> None:
    """Mark the events that implied revisions, and give a snapshot's current revisions their specs."""
    if document.get("type") in _IMPLICIT_TYPES:
        document.setdefault("is_implicit", True)
    is_snapshot = "type" not in document
    declarations = document.get("declarations", {})
    for declaration in declarations.values() if is_snapshot else declarations:
        upgrade_revisions(declaration, is_snapshot=is_snapshot)


def _upgrade_format_11(document: JsonObject) -> None:
    """Drop a fact that holds for every supported build of llama.cpp."""
    for holder in (document, *document.get("nodes", {}).values()):
        holder.get("facts", {}).pop("limits_logits", None)


_UPGRADES: Final[Mapping[int, Callable[[JsonObject], None]]] = {
    1: _upgrade_format_1,
    5: _upgrade_format_5,
    8: _upgrade_format_8,
    9: _upgrade_format_9,
    10: _upgrade_format_10,
    11: _upgrade_format_11,
}


def _iter_failed_statuses(document: JsonObject) -> Iterator[JsonObject]:
    statuses = [runner["status"] for runner in document.get("runners", {}).values()]
    if "runner_status" in document:
        statuses.append(document["runner_status"])
    return (status for status in statuses if status["type"] == "RunnerFailed")


def _iter_instances(document: JsonObject) -> Iterator[JsonObject]:
    if "type" in document:
        holders = [document]
        yield from document.get("saved", ())
    else:
        holders = list(document.get("pending_placements", {}).values())
        yield from document.get("instances", {}).values()
        yield from document.get("saved_placements", {}).values()
    yield from (holder["instance"] for holder in holders if "instance" in holder)


def complete_state(state: State, log_format: int) -> None:
    """Add to the final state of an older log what its records never stated, before a node continues from it.

    A follower whose result differs from the master's takes the master's snapshot.
    """
    if log_format >= 11:
        return

    if log_format == 10:  # Its records state the declarations, the roster and the cordons in full.
        for model_id, declaration in state.declarations.items():
            state.declarations[model_id] = name_revision(restore_owner(declaration))
        sort_declarations(state)
        return

    for model_id, declaration in list(state.declarations.items()):
        del state.declarations[model_id]
        if (completed := complete_declaration(state, declaration)).groups:
            state.declarations[model_id] = completed

    # The roster began in format 7, and its tags became smaller in format 9.
    known_ids = sorted(state.roster or {*state.nodes, *state.voters})
    state.roster = {node_id: tag for node_id, tag in state.roster.items() if tag < N_EPOCH_TAGS}
    for node_id in known_ids:
        state.roster[node_id] = state.epoch_tag(node_id)

    state.cordon_generations = dict.fromkeys(state.cordons, 1) | state.cordon_generations
