"""Turn the desired state of older formats into today's declarations.

Formats 1 to 9 kept a placement's constraints in its instance, and had separate tables of pending and saved placements.
Only format 9 had declarations, with one spec each and lists of placement IDs.
"""

from collections.abc import Sequence

from exo_cli.engine.core.declaration import Declaration, Group, PendingPlacement, Replica, Revision, Source
from exo_cli.engine.core.events import DeleteReason, InstanceCreated, InstanceDeleted, ModelsDeclared
from exo_cli.engine.core.ids import derive_id
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.model_spec import Constraints, ModelSpec
from exo_cli.engine.core.reducer import fold_event
from exo_cli.engine.core.state import State
from exo_cli.engine.core.strategies import AUTO_STRATEGY

_RETIRING_KEEP_ALIVE = 1
"""This keep-alive stood for a request to unload one instance."""
_MOVED_KEYS = (*Constraints.model_fields, "is_auto", "is_saved")


def _extract_constraints(placement: JsonObject) -> JsonObject:
    """Return the fields of an old placement that are now in its replica's spec."""
    return {key: placement[key] for key in Constraints.model_fields if key in placement}


def keep_constraints(event: JsonObject) -> None:
    """Move the constraints of an old `PlacementAdopted` to where they amend the replica's spec."""
    if "min_nodes" in event["placement"]:
        event["constraints"] = _extract_constraints(event["placement"])


def _strip(placement: JsonObject) -> JsonObject:
    return {key: value for key, value in placement.items() if key not in _MOVED_KEYS}


def _split_instance(instance: JsonObject) -> JsonObject:
    """Return the `instance`, `spec` and `source` of an event that adds an old instance."""
    placement = instance["placement"]
    stripped = instance | {"placement": _strip(placement)}
    spec = ModelSpec.of(Instance.model_validate(stripped))
    spec = spec.amend(**dict(Constraints.model_validate(_extract_constraints(placement))))
    if "reschedule" not in placement:  # Format 1 had no such option, and never rescheduled an instance.
        spec = copy_with(spec, {"reschedule": False})
    if placement.get("is_auto"):
        spec = spec.amend(strategy=AUTO_STRATEGY)
    source = Source.OWNER if placement.get("is_saved") else Source.REQUEST
    return {"instance": stripped, "spec": spec.model_dump(mode="json"), "source": source.value, "is_implicit": True}


def _upgrade_declaration(old: JsonObject, saved: Sequence[JsonObject]) -> JsonObject:
    spec, rollout = old["spec"], old.get("rollout", {})
    model_id = _name_model(spec)
    replicas = [{"placement_id": key} for key in rollout.get("replica_ids", ())]
    replicas += [{"placement_id": key, "status": "unplaced"} for key in rollout.get("unplaced_ids", ())]
    if rollout.get("bridge_id") in rollout.get("obsolete_ids", ()):
        replicas.append({"placement_id": rollout["bridge_id"], "is_obsolete": True})
    saved_ids = (each["placement"]["placement_id"] for each in saved if _name_model(each) == model_id)
    replicas += [{"placement_id": key, "status": "unloaded"} for key in saved_ids]
    return {
        **{key: old[key] for key in ("declaration_id", "ancestor_ids", "since", "term", "is_exclusive") if key in old},
        **{key: rollout[key] for key in ("bridge_id", "obstacle", "error_message") if key in rollout},
        "model_id": model_id,
        "groups": [{"spec": spec, "replicas": replicas}],
        "overruled": [old["overruled"]] if old.get("overruled") else [],
    }


def _name_model(source: JsonObject) -> str:
    return str((source.get("adapter") or source["model_card"])["model_id"])


def upgrade_event(event: JsonObject) -> None:
    """Upgrade an event about placements in place. Leave any other event as it is."""
    match event["type"]:
        case "InstanceCreated" | "PlacementRestored" if "source" not in event:
            declaration = event.pop("declaration", None)
            event |= _split_instance(event["instance"])
            if declaration:
                event["spec"] = declaration["spec"]
        case "PlacementAdopted":
            if event["placement"].get("is_saved"):
                event["source"] = Source.OWNER.value
            else:
                keep_constraints(event)
            event["placement"] = _strip(event["placement"])
        case "KeepAliveChanged":
            event.setdefault("is_declared", event.get("keep_alive_seconds") != _RETIRING_KEEP_ALIVE)
        case "ModelsDeclared" if "obsolete_ids" not in event:
            saved = event.pop("saved", None) or ()
            rollouts = (each.get("rollout", {}) for each in event["declarations"])
            event["obsolete_ids"] = [key for rollout in rollouts for key in rollout.get("obsolete_ids", ())]
            event["declarations"] = [_upgrade_declaration(each, saved) for each in event["declarations"]]
        case "RolloutUpdated" if "rollout" in event:
            rollout = event.pop("rollout")
            rollout.pop("displaced", None)
            event["wanted_ids"] = [*rollout.pop("replica_ids", ()), *rollout.pop("unplaced_ids", ())]
            event |= rollout
        case _:
            pass


def upgrade_snapshot(snapshot: JsonObject) -> None:
    """Rebuild a snapshot's declarations from the events that would have led to its tables."""
    if any("spec" not in each for each in snapshot.get("declarations", {}).values()):
        return  # It is already in the current format.
    state = State()
    saved = {each["placement"]["placement_id"]: each for each in snapshot.pop("saved_placements", {}).values()}
    pending = snapshot.pop("pending_placements", {})
    instances = snapshot.get("instances", {})
    for holder, key in [*((instances, key) for key in instances), *((loss, "instance") for loss in pending.values())]:
        event = _split_instance(holder[key])
        holder[key] = event["instance"]
        if own := saved.pop(event["instance"]["placement"]["placement_id"], None):
            event["spec"] = _split_instance(own)["spec"]
        fold_event(state, InstanceCreated.model_validate(event), 0, None)
    for placement_id, loss in pending.items():
        record = PendingPlacement.model_validate(loss)
        model_id = record.instance.served_card.model_id
        state.declarations[model_id] = state.declarations[model_id].update_replicas([placement_id], pending=record)
    for instance in saved.values():
        created = InstanceCreated.model_validate(_split_instance(instance))
        fold_event(state, created, 0, None)
        fold_event(state, InstanceDeleted(instance_id=created.instance.instance_id, reason=DeleteReason.IDLE), 0, None)
    for old in snapshot.get("declarations", {}).values():
        if old["spec"].get("replicas", 1) or old.get("rollout", {}).get("obsolete_ids"):
            declared = {"type": "ModelsDeclared", "is_implicit": True, "declarations": [old]}
            upgrade_event(declared)
            event_record = ModelsDeclared.model_validate(declared)
            fold_event(state, event_record, 0, None)
            [declaration] = event_record.declarations
            stored = state.declarations[declaration.model_id]
            state.declarations[stored.model_id] = copy_with(stored, {"error_message": declaration.error_message})
    snapshot["declarations"] = state.dump()["declarations"]


def upgrade_revisions(declaration: JsonObject, *, is_snapshot: bool) -> None:
    """Upgrade a declaration of format 10, whose current revision had its specs only in the groups."""
    current = declaration.get("revision", {})
    if is_snapshot and "is_abandoned" in current and current["number"]:
        groups = [Group.model_validate(group) for group in declaration["groups"]]
        current["specs"] = [group.spec.model_dump(mode="json") for group in groups if group.is_declared]
    for revision in (*declaration.get("history", ()), current):
        revision.pop("is_abandoned", None)


def name_revision(declaration: Declaration) -> Declaration:
    """Give the current revision of format 10 the ID of its command. A deletion had none of its own."""
    declaration_id = "" if declaration.revision.action == "delete" else declaration.declaration_id
    return declaration.update_revisions([declaration.revision.number], declaration_id=declaration_id)


def _build_unloaded_group(spec: ModelSpec) -> Group:
    placement_ids = (derive_id("i", spec.model_dump_json(), str(number)) for number in range(spec.replicas))
    return Group(spec=spec, replicas=tuple(Replica(placement_id=key, status="unloaded") for key in placement_ids))


def _keep_old_version(state: State, declaration: Declaration) -> Declaration:
    """Return the declaration of a stopped rollout with its old replicas, even if they have been unloaded since."""
    leaving_ids = {each.placement_id for each in state.instances.values() if each.is_terminating}
    declaration = declaration.without(declaration.unplaced_ids)
    declaration = declaration.update_replicas({*declaration.obsolete_ids} - leaving_ids, is_obsolete=False)
    tombstone = state.latest_tombstone(declaration.model_id)
    earlier = [each for each in declaration.history if each.specs]
    if declaration.groups or not tombstone or not earlier:
        return declaration
    if state.ended_placements.get(tombstone.placement_id, tombstone.reason).is_requested:
        return declaration
    specs = max(reversed(earlier), key=lambda each: each.has_answered).specs
    return copy_with(declaration, {"groups": tuple(map(_build_unloaded_group, specs))})


def _complete_group(group: Group) -> Group:
    """Return a request's group with rescheduling on, unless it was explicitly turned off.

    If the group has no keep-alive, its source becomes the owner.
    """
    if group.source is Source.OWNER:
        return group
    spec = group.spec
    if spec.reschedule or "reschedule" not in spec.stated:
        stated = tuple(key for key in spec.stated if key != "reschedule")
        spec = copy_with(spec, {"reschedule": True, "stated": stated})
    source = Source.OWNER if spec.keep_alive_seconds is None else Source.REQUEST
    return copy_with(group, {"spec": spec, "source": source})


def restore_owner(declaration: Declaration) -> Declaration:
    """Return a declaration of format 10 with the groups that the upgrade to that format had left to a request.

    It did so if they did not reschedule.
    """
    if not declaration.is_rebuilt or declaration.specs:
        return declaration
    groups = (group if group.spec.reschedule else _complete_group(group) for group in declaration.groups)
    declaration = copy_with(declaration, {"groups": tuple(groups)})
    return declaration.update_revisions([declaration.revision.number], specs=declaration.specs)


def complete_declaration(state: State, declaration: Declaration) -> Declaration:
    """Return the declaration with which a node continues from an older log.

    What runs for good becomes the owner's, because those formats exported it, and did not mark a file's further tables.
    A stopped rollout keeps its old version. The ID is dropped, so that no node merges what it has rebuilt into the
    master's state.
    """
    if declaration.error_message:
        declaration = _keep_old_version(state, declaration)
    groups = [_complete_group(group) for group in declaration.groups]
    obsolete = tuple(
        copy_with(each.spec, {"replicas": len(each.replicas)}) for each in groups if not each.spec.replicas
    )
    history = (Revision(number=1, specs=obsolete),) if obsolete and not declaration.error_message else ()
    revision = Revision(
        number=len(history) + 1,
        specs=tuple(group.spec for group in groups if group.is_declared),
        node_id=state.master or None,
        has_answered=not declaration.is_rolling,
    )
    updates = {"groups": tuple(groups), "history": history, "revision": revision}
    return copy_with(declaration, updates | {"declaration_id": "", "ancestor_ids": (), "since": None})
