"""Resolve the names that users type to models, instances, runners and nodes.

An exact name or ID always wins over an alias or a prefix, and a name that fits several things is an error.
"""

import os
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Literal

import trio

from exo_cli.engine.core.declaration import Declaration
from exo_cli.engine.core.desired_state import (
    ReplicaView,
    absent_replicas,
    desired_instances,
    iter_replicas,
    list_model_instances,
    placement_id_of,
    placement_status,
)
from exo_cli.engine.core.errors import NotFoundError, UsageError
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.models.hub_names import normalize_hub_name
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.instance_json import instance_items, runner_items
from exo_cli.engine.core.scheduler.model_specs import find_replica_for_request
from exo_cli.engine.core.scheduler.request_routing import runs_model
from exo_cli.engine.core.scheduler.server_choice import list_servers
from exo_cli.engine.core.state import State
from exo_cli.engine.rpc.context import ModelHost
from exo_cli.engine.store.catalogue import is_model_alias, list_model_ids, resolve_short_name
from exo_cli.engine.store.locations import find_sole_gguf
from exo_cli.engine.store.name_suggestions import resolve_tagged_name
from exo_cli.engine.store.presets import Preset


def resolve_item[ItemT: Mapping[str, Any]](
    query: str, items: Sequence[ItemT], keys: tuple[str, ...], kind: str, hint: str, *, identity: str | None = None
) -> ItemT:
    """Return the item whose value for one of `keys` equals `query` or uniquely starts with it.

    Exact matches take precedence over prefixes, and earlier keys over later ones. Items with the same value for
    `identity` (default: the first key) count as one match, and the first is returned.

    Raises:
        NotFoundError: nothing matches.
        UsageError: the query is ambiguous.
    """
    matches = [item for item in items if query and any(str(item[key]).startswith(query) for key in keys)]
    for key in keys:
        if exact_matches := [item for item in items if item[key] == query]:
            matches = exact_matches
            break
    if not matches:
        raise NotFoundError(f"{kind} {query!a} not found", hint)
    identity_key = identity or keys[0]
    _require_unique(query, (str(item[identity_key]) for item in matches), kind, hint)
    return matches[0]


def _require_unique(query: str, matches: Iterable[str], kind: str, hint: str) -> None:
    candidates = list(dict.fromkeys(matches))
    if len(candidates) > 1:
        lines = "".join(f"\n  {candidate}" for candidate in candidates)
        details: dict[str, object] = {"candidates": candidates}
        raise UsageError(f"{kind} {query!a} is ambiguous{lines}", hint, code="ambiguous", details=details)


def resolve_node(query: str, items: list[rpc.Node]) -> rpc.Node:
    """Resolve a node by ID, name or a prefix of either, else by name in any case. Raises like `resolve_item`."""
    try:
        return resolve_item(query, items, ("node_id", "name"), "node", "exo node list")
    except NotFoundError:
        matches = [item for item in items if item["name"].lower() == query.lower()]
        if not matches:
            raise
    _require_unique(query, (item["node_id"] for item in matches), "node", "exo node list")
    return matches[0]


# Models


async def find_preset(node: ModelHost, name: str | None) -> Preset | None:
    """Return the preset called `name`, or None if there is none."""
    if not name or "/" in name:  # No preset is named like a repository or a path.
        return None
    return await trio.to_thread.run_sync(node.store.presets.get, name)


async def expand_alias(node: ModelHost, name: str) -> str:
    """Return the ID of the placed or stored model that `name` abbreviates, else the normalized `name`.

    Raises:
        UsageError: the name abbreviates several models.
    """
    name = normalize_hub_name(name)
    if name.startswith("/"):  # A local path is not an alias.
        cards = (each.served_card for each in iter_replicas(node.state))
        placed_paths = [Path(card.path) for card in cards if card.path]
        return await trio.to_thread.run_sync(_normalize_path, name, placed_paths)
    if name.endswith(":latest") and (preset := await find_preset(node, name)):
        return preset.name  # The same name without Ollama's default tag.
    if _is_exact_name(node.state, name):
        return name
    placed = {instance.served_card.model_id for instance in desired_instances(node.state)}
    needs_no_expansion = not name or name in placed or name in node.state.instances or _is_catalog_name(name)
    if needs_no_expansion or list_servers(node.state, [name]):
        return name
    stored = set[str]()
    with suppress(OSError):  # An unreadable model directory must not keep the user from managing instances.
        stored = await trio.to_thread.run_sync(node.store.names)
    return _match_alias(name, placed, {*stored, *(view.spec.model_id for view in absent_replicas(node.state))})


def _is_exact_name(state: State, name: str) -> bool:
    """Return whether a name can only mean the model with this ID. A file with many models then needs no search."""
    return name in state.declarations and bool(state.declarations[name].groups) and [*list_model_ids(name)] == [name]


def _match_alias(name: str, placed_ids: set[str], known_names: set[str]) -> str:
    """Return the model that `name` means. `known_names` are the models on this node and the catalog's short names.

    The first rule that applies wins: an exact known name, an alias of a placed model, an alias of a model on this node,
    an Ollama-style tag of a catalog model. If none applies, return `name`.
    """
    without_revisions = {model.partition("@")[0] for model in known_names}
    if name in known_names or name in without_revisions:
        return name
    # Aliases ignore case. Skip the catalog's names, or its "foo" would hide a model "Foo" that only another node has.
    local_ids = {model for model in known_names if not _is_catalog_name(model)}
    for candidates in (placed_ids, local_ids):
        matches = sorted(candidate for candidate in candidates if is_model_alias(name, candidate))
        if matches:
            _require_unique(name, matches, "model", "exo models")
            return matches[0]
    return resolve_tagged_name(name) or name


def _is_catalog_name(name: str) -> bool:
    return resolve_short_name(name) != name


def _normalize_path(name: str, placed_paths: list[Path]) -> str:
    """Normalize the path `name`. If it is a directory whose only GGUF model is in `placed_paths`, return that file."""
    path = Path(os.path.normpath(name))
    for file in placed_paths:
        if file.parent == path and file == find_sole_gguf(path):
            return str(file)
    return str(path)


async def resolve_model_name(node: ModelHost, name: str) -> str:
    """Replace a model alias or a preset name with the model that it stands for. Other names, such as IDs, are kept.

    A host name is never treated as an alias, but a preset with the same name takes precedence over the host.
    """
    is_host_name = any(member.facts.name == name for member in node.state.nodes.values())
    if not is_host_name:
        name = await expand_alias(node, name)
    preset = await find_preset(node, name)
    return preset.served_model if preset else name


async def resolve_model_source(node: ModelHost, name: str) -> str:
    """Translate what the user typed into a model name, preset name or path that the model store understands.

    The user may also have typed an alias or an instance ID. An instance ID is looked up by way of its *placement*,
    which keeps its ID when the instance is replaced.
    """
    name = await resolve_request_target(node, name)
    is_exact = _is_exact_name(node.state, name)
    instances = list_model_instances(node.state, name) if is_exact else desired_instances(node.state)
    placed = (each for each in instances if serves_model(each, name) and not each.is_adopted)
    instance = next(placed, None) or find_named_replica(node.state, name)
    if instance is None:
        return name
    card = instance.served_card
    if name == instance.placement_id:
        name = card.model_id
    is_repository_or_path = "/" in name  # The store resolves such a name by itself.
    if not card.path or card.origin not in {None, node.node_id} or is_repository_or_path:
        return name
    return name if name in await trio.to_thread.run_sync(node.store.names) else card.path


def find_named_replica(state: State, name: str) -> ReplicaView | None:
    """Return the replica whose options a request for a model's name or path uses."""
    declarations = [state.declarations[name]] if _is_exact_name(state, name) else state.declarations.values()
    views = (ReplicaView(each, *pair) for each in declarations for pair in each.iter_replicas())
    return find_replica_for_request(state, (view for view in views if runs_model(view, name, is_name_of)))


def find_absent_replica(state: State, name: str) -> ReplicaView | None:
    """Return a replica without an instance that a model's name or path, or the ID of its last instance, selects."""
    name = placement_id_of(state, name)
    return next((view for view in absent_replicas(state) if runs_model(view, name, is_name_of)), None)


def select_model_replicas(state: State, name: str, *, skips_adopted: bool) -> list[str]:
    """Return the IDs of all replicas of the model with a name or path, placed ones first.

    Raises UsageError if the name stands for several models, or for an adopted model and another.
    """
    views = [view for view in iter_replicas(state) if name != view.placement_id and runs_model(view, name, is_name_of)]
    if skips_adopted:
        views = [view for view in views if not view.spec.is_adopted] or views
    views.sort(key=lambda view: view.replica.status != "placed")
    if len({view.placement_id if view.spec.is_adopted else view.spec.model_id for view in views}) > 1:
        latest = {view.placement_id: placement_status(state, view.placement_id).latest_instance for view in views}
        _require_unique(
            name, (each.instance_id if each else key for key, each in latest.items()), "instance", "exo runners"
        )
    return [view.placement_id for view in views]


def find_rollouts(state: State, name: str) -> list[Declaration]:
    """Return the declarations that a model's name or path, or a replica's ID, selects, unless they run as declared."""
    absent = (each for each in state.declarations.values() if each.is_rolling or each.error_message or each.is_unloaded)
    return [each for each in absent if name in each.unplaced_ids or names_declaration(name, each)]


def find_declared(state: State, name: str) -> Declaration | None:
    """Return the declaration of a model's name or path, unless the owner has deleted it."""
    declared = (each for each in state.declarations.values() if each.revision.specs)
    return next((each for each in declared if names_declaration(name, each)), None)


def names_declaration(name: str, declaration: Declaration) -> bool:
    """Return whether `name` is the name or path of a model in any of its revisions."""
    paths = {spec.served_card.path for revision in declaration.revisions for spec in revision.specs}
    return name in paths or is_name_of(name, declaration.model_id)


# Instances and runners


def serves_model(instance: Instance, model: str | None, context_tokens: int | None = None) -> bool:
    """Return whether an instance runs `model` with at least `context_tokens` of context.

    `model` is a name, a path, a placement ID or None for any.
    """
    return runs_model(instance, model, is_name_of) and instance.context_tokens >= (context_tokens or 1)


def is_name_of(name: str, model_id: str) -> bool:
    """Return whether `name` is a model's ID, its hub URL or its name in the catalog."""
    return resolve_short_name(model_id) in list_model_ids(name)


async def resolve_request_target(node: ModelHost, name: str) -> str:
    """Return the placement ID for an instance ID, runner ID or ID prefix. Other names go to `expand_alias`."""
    name = re.sub("^(instance|runner)/(?=i-)", "", name)  # as printed by `-o name`
    if name.startswith("i-") and (matches := _match_instance_ids(node.state, name)):
        _require_unique(name, (instance.instance_id for instance in matches), "instance", "exo runners")
        return matches[0].placement_id
    if name in node.state.past_instances:
        raise NotFoundError(f"instance {name} was deleted", "exo runners")
    return await expand_alias(node, name)


def _match_instance_ids(state: State, query: str) -> list[Instance]:
    if latest := placement_status(state, query).latest_instance:
        return [latest]
    return [each for each in desired_instances(state) if query in each.runner_ids or each.instance_id.startswith(query)]


def resolve_instance(query: str, state: State, items: list[rpc.Instance]) -> rpc.Instance:
    """Resolve an instance by ID, model, path or ID prefix. Raises like `resolve_item`.

    The ID of a lost or moved instance selects its replacement.
    """
    latest = placement_status(state, query).latest_instance
    if latest:
        matches = [latest]
    else:
        matches = [instance for instance in desired_instances(state) if serves_model(instance, query)]
    _require_unique(query, (instance.instance_id for instance in matches), "instance", "exo runners")
    id_or_prefix = matches[0].instance_id if matches else query
    return resolve_item(id_or_prefix, items, ("instance_id",), "instance", "exo runners")


def match_runners(
    query: str, state: State, items: list[rpc.Runner], *, identity: Literal["instance_id", "runner_id"] = "instance_id"
) -> list[rpc.Runner]:
    """Return the runners in `items` that `query` selects. The first rule below that matches any runner wins.

    Raises NotFoundError if there are none, and UsageError if they differ in the field `identity`.
    """
    # If `query` is the ID of a lost or moved instance, this finds the instance that replaced it.
    successor = placement_status(state, query).latest_instance
    model_instance_ids = {each.instance_id for each in state.instances.values() if serves_model(each, query)}
    node_ids = {key for key, node in state.nodes.items() if query.lower() in {key, node.facts.name.lower()}}
    may_be_node_id = query.startswith("n-")  # Node IDs have the form n-RANDOM.
    rules: dict[str, Callable[[rpc.Runner], bool]] = {
        "runner or instance ID": lambda item: query in (item["runner_id"], item["instance_id"]),
        "former instance ID": lambda item: successor is not None and item["instance_id"] == successor.instance_id,
        "model": lambda item: item["instance_id"] in model_instance_ids,
        "node ID or name": lambda item: item["node_id"] in node_ids,
        "runner ID prefix": lambda item: query != "" and item["runner_id"].startswith(query),
        "node ID prefix": lambda item: may_be_node_id and (item["node_id"] or "").startswith(query),
    }
    for rule in rules.values():
        if matches := list(filter(rule, items)):
            _require_unique(query, (item[identity] for item in matches), "runner", "exo runners")
            return matches
    raise NotFoundError(f"runner {query!a} not found", "exo runners")


def resolve_instance_or_host(query: str, state: State) -> rpc.Instance:
    """Like `resolve_instance`, but a runner ID or a node with one instance also selects that instance."""
    items = instance_items(state)
    try:
        return resolve_instance(query, state, items)
    except NotFoundError as error:
        instance_not_found = error
    try:
        # This matches runner IDs and nodes. It raises UsageError if the runners belong to several instances.
        runners = match_runners(query, state, runner_items(state))
    except NotFoundError:
        raise instance_not_found from None
    return resolve_instance(runners[0]["instance_id"], state, items)
