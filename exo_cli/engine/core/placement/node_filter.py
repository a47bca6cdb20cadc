"""The first step of placement: which nodes may run a command, whatever their memory."""

from collections.abc import Collection, Sequence

from exo_cli.engine.core.diagnostics import RESTART_HOST
from exo_cli.engine.core.engines import ENGINES, engine_name, engine_profile, find_server
from exo_cli.engine.core.errors import ExitCode, Rejection
from exo_cli.engine.core.hints import Hint, fill_hint, quote
from exo_cli.engine.core.models.weight_files import TRUST_REMOTE_CODE_FLAG, format_remote_code_error
from exo_cli.engine.core.placement.connectivity import NodeSet, format_broken_link_suffix
from exo_cli.engine.core.placement.eligibility import cordoned_nodes, format_cordoned
from exo_cli.engine.core.placement.engines import install_hint, llamacpp_install_hint, runs_on
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.state import State


def filter_nodes(state: State, command: PlaceInstance) -> NodeSet | Rejection:
    """Return the requested nodes (default: all) that can run the model, or why none can."""
    if unknown := [name for name in command.nodes if name not in state.nodes]:
        return Rejection("not_found", f"node {unknown[0]!a} not found", "exo node list", ExitCode.NOT_FOUND)
    node_ids = tuple(dict.fromkeys(command.nodes)) or tuple(state.nodes)
    for find_unsuitable in (
        _find_clients,
        _find_cordoned,
        _find_untrusting,
        _find_without_engine,
        _find_without_budget,
        _find_without_server,
    ):
        found = find_unsuitable(state, command, node_ids)
        if found is None:
            continue
        unsuitable_ids, rejection = found
        node_ids = tuple(node_id for node_id in node_ids if node_id not in unsuitable_ids)
        if command.layers or not node_ids:  # `--layers` needs every named node, so it cannot do without one.
            return rejection
    return node_ids or reject_infeasible("the cluster has no nodes", "exo node list")


_Unsuitable = tuple[Sequence[str], Rejection] | None
"""The nodes that fail a check, and the rejection to give if they are needed. None if all nodes pass."""


def _find_clients(state: State, _command: PlaceInstance, node_ids: NodeSet) -> _Unsuitable:
    if not (clients := [node_id for node_id in node_ids if state.nodes[node_id].facts.is_client]):
        return None
    hint = fill_hint(Hint(f"{RESTART_HOST} --no-client", "on {host}"), host=state.name_of(clients[0]))
    return clients, reject_infeasible(f"node {clients[0]} is a client, which holds no models", hint)


def _find_cordoned(state: State, _command: PlaceInstance, node_ids: NodeSet) -> _Unsuitable:
    if not (cordoned := cordoned_nodes(state, node_ids)):
        return None
    hint = f"exo node uncordon {cordoned[0]}"
    return cordoned, Rejection("cordoned", format_cordoned(cordoned), hint, ExitCode.INFEASIBLE)


def _find_untrusting(state: State, command: PlaceInstance, node_ids: NodeSet) -> _Unsuitable:
    """Find the nodes that would refuse the model's remote code. Each node also enforces that itself."""
    untrusting = [node_id for node_id in node_ids if not state.nodes[node_id].facts.trusts_code]
    if not (untrusting and command.model_card.own_code):
        return None
    reason = format_remote_code_error(command.model_card.model_id)
    hint = fill_hint(Hint(f"{RESTART_HOST} {TRUST_REMOTE_CODE_FLAG}", "on {host}"), host=state.name_of(untrusting[0]))
    return untrusting, reject_infeasible(reason, hint)


def _find_without_engine(state: State, command: PlaceInstance, node_ids: NodeSet) -> _Unsuitable:
    """Return the nodes that cannot run the command's engine and a rejection that says why, or None if all can."""
    lacking = [node_id for node_id in node_ids if not runs_on(command.engine, state.nodes[node_id].facts)]
    if not lacking:
        return None
    who_lacks = "no node has" if len(lacking) == len(node_ids) else f"node {lacking[0]} does not have"
    name = engine_name(command.engine)  # `command.engine` has the form "name" or "name:argument".
    if name not in ENGINES:
        if with_plugin := [state.nodes[each].facts for each in lacking if name in state.nodes[each].facts.engines]:
            kinds = " or ".join(engine_profile(name, with_plugin).devices)
            return lacking, reject_infeasible(f"{who_lacks} the {name} engine and a {kinds} GPU", "exo node list")
        return lacking, reject_infeasible(f"unknown engine {name!a}: {who_lacks} it", "exo place --help")
    if engine_profile(name).needs_download:
        return lacking, reject_infeasible(f"{who_lacks} the {name} engine", llamacpp_install_hint())
    if pip_extra := engine_profile(name).extra:
        return lacking, reject_infeasible(f"{who_lacks} the {name} engine", install_hint(pip_extra))
    # Any other engine is always installed, so the nodes lack an MLX backend. The "cpu" extra provides one.
    return lacking, reject_infeasible(f"{who_lacks} a backend for the {command.engine} engine", install_hint("cpu"))


def _find_without_budget(state: State, command: PlaceInstance, node_ids: NodeSet) -> _Unsuitable:
    if engine_profile(command.engine).memory != "budget":
        return None
    model_id = command.model_card.model_id
    others = [each for each in node_ids if not find_server(command.engine, model_id, state.nodes[each].facts)]
    if not others:
        return None
    reason = f"servers.toml on {state.name_of(others[0])} does not declare {command.engine} as {model_id}"
    return others, reject_infeasible(reason, f"exo place {quote(model_id)} --engine auto")


def _find_without_server(_state: State, command: PlaceInstance, node_ids: NodeSet) -> _Unsuitable:
    server = command.model_card.server
    if server is None or server.node_id is None:
        return None
    if not (others := [node_id for node_id in node_ids if node_id != server.node_id]):
        return None
    reason = f"only node {server.node_id} has adopted {command.model_card.model_id}"
    return others, reject_infeasible(reason, Hint("exo adopt URL", "on another machine"))


def reject_too_few_nodes(state: State, command: PlaceInstance, n_requested: int, n_suitable: int) -> Rejection:
    """Build the rejection of a command that asks for more nodes than can run it."""
    reason = f"{n_requested} nodes requested, but {n_suitable} can run {command.model_card.model_id}"
    reason += format_cordon_suffix(state, command)
    for node_id in command.nodes or state.nodes:
        if state.nodes[node_id].facts.is_client:
            reason += f"; node {node_id} is a client"
    return reject_infeasible(reason, "exo node list")


def format_cordon_suffix(state: State, command: PlaceInstance) -> str:
    """Return a suffix for a rejection that names the cordoned candidates; empty if there are none."""
    cordoned_ids = cordoned_nodes(state, command.nodes)
    return f"; {format_cordoned(cordoned_ids)}" if cordoned_ids else ""


def reject_unreachable(state: State, node_ids: Collection[str], reason: str) -> Rejection:
    """Build a rejection for nodes that are not connected."""
    suffix = format_broken_link_suffix(state, node_ids)
    return reject_infeasible(reason + suffix, "exo cluster topology --measure" if suffix else "exo node list")


def reject_infeasible(reason: str, hint: str) -> Rejection:
    """Build a rejection for a placement that more memory would not make feasible."""
    return Rejection("infeasible", reason, hint, ExitCode.INFEASIBLE)
