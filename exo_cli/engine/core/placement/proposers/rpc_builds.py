"""Which nodes llama.cpp can split a model over: those with one build whose RPC server may be used."""

from collections import defaultdict
from collections.abc import Iterator, Sequence

from exo_cli.engine.core.diagnostics import RESTART_HOST
from exo_cli.engine.core.errors import Rejection
from exo_cli.engine.core.hints import Hint, fill_hint
from exo_cli.engine.core.placement.connectivity import NodeSet
from exo_cli.engine.core.placement.engines import llamacpp_install_hint
from exo_cli.engine.core.placement.node_filter import reject_infeasible
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.state import State
from exo_cli.engine.core.topology import UNKNOWN_BUILD, shorten_node_name


def group_by_build(state: State, node_ids: NodeSet, command: PlaceInstance) -> Iterator[NodeSet]:
    """Group the nodes by their llama.cpp build, leaving out those whose RPC server cannot be used.

    A group has at most one node that must be rank 0.
    """
    by_build = defaultdict[str, list[str]](list)
    for node_id in node_ids:
        rpc = state.nodes[node_id].facts.llama_rpc
        if rpc is not None and reject_rpc_nodes(state, [node_id]) is None:
            by_build[_resolve_build(state, rpc.build)].append(node_id)
    for members in by_build.values():
        first_only = list_first_only(state, members, command)
        if not first_only:
            yield tuple(members)
        for first in first_only:
            yield tuple(node_id for node_id in members if node_id == first or node_id not in first_only)


def has_growing_scratch(llamacpp_name: str, kv_bits: int | None) -> bool:
    """Return whether the scratch memory of a GPU's attention grows with the context.

    Vulkan takes none from the graph. CUDA and ROCm take it only to convert a quantized cache.
    """
    if llamacpp_name.startswith("Vulkan"):
        return False
    if llamacpp_name.startswith(("CUDA", "ROCm")):
        return kv_bits is not None
    return True


def list_first_only(state: State, node_ids: Sequence[str], command: PlaceInstance | None) -> list[str]:
    """Return the nodes that can only be rank 0, because their build could overrun a GPU that it serves over RPC.

    Without a `command`, assume the default options.
    """
    if command and command.processor == "cpu":
        return []
    kv_bits = command.kv_bits if command else None
    first_only = list[str]()
    for node_id in node_ids:
        facts = state.nodes[node_id].facts
        if facts.llama_rpc is None or not facts.llama_rpc.may_overrun_scratch:
            continue
        gpu_names = (gpu.llamacpp_name for gpu in facts.devices if gpu.llamacpp_name)
        if any(has_growing_scratch(name, kv_bits) for name in gpu_names):
            first_only.append(node_id)
    return first_only


def reject_remote_ranks(state: State, node_ids: Sequence[str], command: PlaceInstance | None) -> Rejection | None:
    """Return why these nodes cannot be the ranks after the first, or None if they can."""
    first_only = list_first_only(state, node_ids, command)
    if not first_only:
        return None
    name = shorten_node_name(state.nodes[first_only[0]].facts.name)
    reason = f"the build on {name} is too old to serve its GPU to another node, and could give wrong text"
    return _reject_split(reason, llamacpp_install_hint("each node of the split"))


def reject_rpc_nodes(state: State, node_ids: Sequence[str], command: PlaceInstance | None = None) -> Rejection | None:
    """Return why llama.cpp cannot split a model over all of these nodes in any order, or None if it can."""
    node_by_build = dict[str, str]()  # The name of the first node that has each build.
    for node_id in node_ids:
        facts = state.nodes[node_id].facts
        name = shorten_node_name(facts.name)
        rpc = facts.llama_rpc
        if rpc is None:
            return _reject_split(f"the llama.cpp of {name} has no RPC server", llamacpp_install_hint(name))
        if rpc.is_exposed:
            restart = fill_hint(f"{RESTART_HOST} --trust-local-users", host=name)
            hint = Hint(restart, f"on {name}, if you trust them all")
            return _reject_split(f"every user of {name} could reach its RPC port and run code as you", hint)
        if rpc.build == UNKNOWN_BUILD:
            reason = f"the llama.cpp of {name} does not report its build, so it may not match the others"
            return _reject_split(reason, llamacpp_install_hint(name))
        node_by_build.setdefault(_resolve_build(state, rpc.build), name)
    # One of these may be rank 0. Matching an old build would not help the others, so this check comes first.
    if rejection := reject_remote_ranks(state, list_first_only(state, node_ids, command)[1:], command):
        return rejection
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
    """Return the number of a build such as `b13520`, or 0 for a commit hash."""
    return int(build[1:]) if build[0] == "b" and build[1:].isdecimal() and len(build) < 7 else 0
