"""Which nodes llama.cpp can split a model over: those with one build whose RPC server may be used."""

from collections import defaultdict
from collections.abc import Sequence

from exo_cli.engine.core.diagnostics import RESTART_HOST
from exo_cli.engine.core.errors import Rejection
from exo_cli.engine.core.hints import Hint, fill_hint
from exo_cli.engine.core.placement.connectivity import NodeSet
from exo_cli.engine.core.placement.engines import llamacpp_install_hint
from exo_cli.engine.core.placement.node_filter import reject_infeasible
from exo_cli.engine.core.state import State
from exo_cli.engine.core.topology import UNKNOWN_BUILD, shorten_node_name


def group_by_build(state: State, node_ids: NodeSet) -> list[NodeSet]:
    """Group the nodes by their llama.cpp build, leaving out those whose RPC server cannot be used."""
    by_build = defaultdict[str, list[str]](list)
    for node_id in node_ids:
        rpc = state.nodes[node_id].facts.llama_rpc
        if rpc is not None and reject_rpc_nodes(state, [node_id]) is None:
            by_build[_resolve_build(state, rpc.build)].append(node_id)
    return [tuple(members) for members in by_build.values()]


def reject_rpc_nodes(state: State, node_ids: Sequence[str]) -> Rejection | None:
    """Return why llama.cpp cannot split a model over all of these nodes, or None if it can."""
    node_by_build = dict[str, str]()  # The name of the first node that has each build.
    for node_id in node_ids:
        facts = state.nodes[node_id].facts
        name = shorten_node_name(facts.name)
        rpc = facts.llama_rpc
        if rpc is None:
            return _reject_split(f"the llama.cpp of {name} has no RPC server", llamacpp_install_hint(name))
        if rpc.is_exposed:
            command = fill_hint(f"{RESTART_HOST} --trust-local-users", host=name)
            hint = Hint(command, f"on {name}, if you trust them all")
            return _reject_split(f"every user of {name} could reach its RPC port and run code as you", hint)
        if rpc.build == UNKNOWN_BUILD:
            reason = f"the llama.cpp of {name} does not report its build, so it may not match the others"
            return _reject_split(reason, llamacpp_install_hint(name))
        node_by_build.setdefault(_resolve_build(state, rpc.build), name)
    return _reject_mixed_builds(node_by_build) if len(node_by_build) > 1 else None


def _reject_mixed_builds(node_by_build: dict[str, str]) -> Rejection:
    """Explain that the nodes have different builds, and say which to upgrade."""
    oldest, *_, newest = sorted(node_by_build, key=_build_number)
    oldest_node = node_by_build[oldest]
    newest_node = node_by_build[newest]
    if _build_number(oldest):
        reason = f"upgrade it on {oldest_node}, which has build {oldest}, while {newest_node} has {newest}"
        hint = llamacpp_install_hint(oldest_node, f"--release {newest}")
    else:  # It is a commit hash, which does not tell which build is older.
        reason = f"the builds must match, but {oldest_node} has {oldest} and {newest_node} has {newest}"
        hint = llamacpp_install_hint(f"{oldest_node} and {newest_node}")
    return _reject_split(reason, hint)


def _reject_split(reason: str, hint: str) -> Rejection:
    return reject_infeasible(f"llama.cpp cannot split the model: {reason}", hint)


def _resolve_build(state: State, build: str) -> str:
    """Give a build that reports only its commit the number that another node reports for that commit."""
    reports = (node.facts.llama_rpc for node in state.nodes.values())
    return next((rpc.build for rpc in reports if rpc is not None and rpc.commit == build), build)


def _build_number(build: str) -> int:
    """Return the number of a build such as `b6500`, or 0 for a commit hash."""
    return int(build[1:]) if build[0] == "b" and build[1:].isdecimal() and len(build) < 7 else 0
