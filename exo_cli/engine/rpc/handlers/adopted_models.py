"""Compare the adopted models of a placement file with those of the cluster."""

from collections.abc import Mapping, Sequence

from exo_cli.engine.core.desired_state import desired_instances
from exo_cli.engine.core.engines import ADOPTED
from exo_cli.engine.core.errors import BadDataError, InfeasibleError
from exo_cli.engine.core.hints import Hint, quote
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.scheduler.change_preview import build_change
from exo_cli.engine.core.scheduler.cluster_file import name_server_node
from exo_cli.engine.core.scheduler.spec_differences import format_differences
from exo_cli.engine.core.state import State
from exo_cli.engine.rpc.names import is_name_of
from exo_cli.engine.store.catalogue import resolve_short_name


def compare_adopted(
    state: State, node_id: str, entries: Sequence[rpc.AdoptedModel], model_ids_by_name: Mapping[str, str]
) -> tuple[list[rpc.Change], tuple[str, ...]]:
    """Return the change that each entry needs, and the placements that the entries describe.

    Raises:
        BadDataError: a node would adopt one of a server's models twice.
        InfeasibleError: an entry needs a change that only another node can make.
    """
    changes, placement_ids = list[rpc.Change](), list[str]()
    own_names = {node_id, state.name_of(node_id)}
    adopted = set[tuple[str, str, str]]()
    for entry in entries:
        instance = _find_instance(state, node_id, entry)
        host = name_server_node(state, instance) if instance else entry["node"] or node_id
        is_local = node_id in instance.node_ids if instance else host in own_names
        subject = entry["url"], entry["model"], node_id if is_local else host
        if subject in adopted:
            raise BadDataError(f"--file: {entry['model']!a} of {entry['url']} is listed twice", "exo apply --help")
        adopted.add(subject)
        change = _compare(entry, instance, _resolve_name(state, entry["name"], model_ids_by_name))
        if change["action"] != "unchanged" and not is_local:
            command = " ".join(map(quote, ("exo", "adopt", entry["url"], entry["model"], "--as", entry["name"])))
            raise InfeasibleError(
                f"cannot apply the file: only {host!a} can adopt {entry['name']} ({change['why']})",
                Hint(command, "on that machine, or apply the file there"),
            )
        changes.append(change)
        placement_ids += [instance.placement_id] if instance else []
    return changes, tuple(placement_ids)


def _find_instance(state: State, node_id: str, entry: rpc.AdoptedModel) -> Instance | None:
    """Return the instance of an entry's server and model, preferably this node's. `exo adopt` may shorten both."""
    urls = {entry["url"], entry["url"].removesuffix("/api")}
    engines = {f"{ADOPTED}:{url}#{model}" for url in urls for model in (entry["model"], f"{entry['model']}:latest")}
    matches = [
        instance
        for instance in desired_instances(state)
        if instance.engine in engines
        and not instance.is_terminating
        and entry["node"] in {None, *instance.node_ids, name_server_node(state, instance)}
    ]
    return max(matches, key=lambda instance: node_id in instance.node_ids, default=None)


def _resolve_name(state: State, name: str, model_ids_by_name: Mapping[str, str]) -> str:
    """Return the ID under which to serve a model. A catalog name stands for the format of its other replicas."""
    placed_ids = [instance.served_card.model_id for instance in desired_instances(state)]
    candidates = [each for each in (*model_ids_by_name.values(), *placed_ids) if is_name_of(name, each)]
    if name in model_ids_by_name or name in candidates:
        return model_ids_by_name.get(name, name)
    return next(iter(candidates), resolve_short_name(name))


def _compare(entry: rpc.AdoptedModel, instance: Instance | None, model_id: str) -> rpc.Change:
    if instance is None or instance.model_card.server is None:
        return build_change("created", None, model_id, f"adopted from {entry['url']}")
    values: dict[str, tuple[str | int, str | int | None]] = {
        "as": (instance.model_card.model_id, model_id),
        "context": (instance.context_tokens, entry["context_tokens"]),
        "parallel": (instance.model_card.server.n_slots, entry["n_slots"]),
    }
    differences: list[rpc.Difference] = [
        {"key": key, "old": old, "new": new} for key, (old, new) in values.items() if new not in {None, old}
    ]
    action = "changed" if differences else "unchanged"
    return build_change(action, instance.instance_id, model_id, format_differences(differences) or None, differences)
