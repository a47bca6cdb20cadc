"""The cluster at a glance, as one node sees it: how many of what, what moves, and what is not as it should be.

Items of nodes: who is in the cluster and how this node stands, in the shapes that scripts rely on.
"""

import os
from collections import Counter
from collections.abc import Iterator

import trio

from exo_cli.engine.core.errors import ExoError, UnavailableError, error_for
from exo_cli.engine.core.events import DownloadKind
from exo_cli.engine.core.protocol.views import Item, instance_items
from exo_cli.engine.core.scheduler.decider import waiting
from exo_cli.engine.core.scheduler.drainer import on_node
from exo_cli.engine.core.state import State
from exo_cli.engine.core.topology import NodeFacts
from exo_cli.engine.log.reader import size_bytes
from exo_cli.engine.rpc.context import ClusterView, NodeInfo


def link_item(node: ClusterView) -> Item:
    """Where a node stands towards the master."""
    link = node.replica.follower.link
    is_master = node.replica.is_master
    return {
        "phase": "leaving" if node.fatal_error else "master" if is_master else link.phase,
        "master_address": node.replica.address if is_master else link.master_address or None,
        "tried": dict(link.tried),
        "unmet": [each for each in link.seeds if each not in {node.replica.address, *link.met, *link.tried}],
    }


def no_majority(node: ClusterView) -> ExoError | None:
    """What to say while a strict cluster waits for its voters; None when it does not."""
    silent = node.replica.waits_for(trio.current_time()) if node.state.is_strict else None
    return error_for(waiting(silent)) if silent else None


def no_master(node: ClusterView) -> ExoError | None:
    """What to say when something needs a master and this node has not found one; None when it has."""
    if (fault := no_majority(node)) is not None:
        return fault
    link = node.replica.follower.link
    if node.replica.is_master or link.phase != "seeking":
        return None
    tried = "".join(f"\n  {address}: {why}" for address, why in link.tried.items())
    what = f"this node has found no master yet{tried or ': its peers have not answered'}"
    return UnavailableError(what, "exo node show", code="no_master", details={"tried": dict(link.tried)})


def node_items(node: ClusterView, state: State | None = None) -> list[Item]:
    """`exo node list`: the nodes of the cluster, or this one alone while it belongs to none; as they are, or as a state
    has them.
    """
    state = state or node.state
    now, heard = trio.current_time(), node.replica.membership
    items: list[Item] = []
    for node_id, known in state.nodes.items():
        sign = heard.heard.get(node_id)
        suspect = node_id != node.node_id and heard.is_suspect(node_id, now)
        item = _item(state, node_id, known.facts, "suspect" if suspect else "alive")
        items.append(
            item
            | ({"memory_available_bytes": sign.memory_available_bytes} if sign and sign.memory_available_bytes else {})
        )
    return items or [_item(state, node.node_id, node.replica.facts, node.replica.follower.link.phase)]


def _item(state: State, node_id: str, facts: NodeFacts, standing: str) -> Item:
    return {
        "node_id": node_id,
        "name": facts.name,
        "master": node_id == state.master,
        "voter": node_id in state.voters,
        "state": standing,
        "cordon": _cordon(state, node_id),
        "addresses": list(facts.addresses),
        "memory_bytes": facts.memory_bytes,
        "memory_available_bytes": facts.memory_available_bytes,
        "backends": list(facts.backends),
        "cores": facts.cores,
        "platform": facts.platform,
        "version": facts.version,
    }


def _cordon(state: State, node_id: str) -> str | None:
    """Whether a cordoned node still has something to do."""
    if node_id not in state.cordons:
        return None
    return "draining" if on_node(state, node_id) else "drained"


def own_item(node: NodeInfo) -> Item:
    """`exo node show` of the node that is asked."""
    link = link_item(node)
    mine = next((item for item in node_items(node) if item["node_id"] == node.node_id), None)
    return {
        **(mine or _item(node.state, node.node_id, node.replica.facts, str(link["phase"]))),
        "listen": None if node.options.solo else node.address,
        "endpoint": f"unix:{node.paths.control_socket}",
        "socket": str(node.paths.control_socket),
        "term": node.state.term,
        "index": node.state.index,
        "state_hash": node.state.hash(),
        "log_dir": None if node.options.solo else str(node.paths.log),
        "pid": os.getpid(),
        "read_only": node.log_write_error or None,
        "chaos": node.options.chaos,
        **link,
        **node.discovery_status(),
    }


_UNDER_WAY = {DownloadKind.PENDING, DownloadKind.ONGOING}


def cluster_item(node: NodeInfo) -> Item:
    """`exo status`. `health` is that of the worst fault: `failed` mends itself no more, `pending` may; else `ok`."""
    state, link = node.state, link_item(node)
    nodes, instances = node_items(node), instance_items(state)
    faults = [*_node_faults(node, link, nodes), *_instance_faults(instances)]
    heard = node.replica.membership.heard
    return {
        "health": "failed" if any(each["fatal"] for each in faults) else "pending" if faults else "ok",
        "faults": faults,
        "cluster_id": state.cluster_id,
        "master": state.master,
        "term": state.term,
        "index": state.index,
        "log_bytes": 0 if node.options.solo else size_bytes(node.paths.log),
        "voters": list(state.voters),
        "strict": state.is_strict,
        "nodes": len(state.nodes),
        "node_states": dict(Counter(str(each["state"]) for each in nodes)),
        "instances": len(state.instances),
        "instance_states": dict(Counter(str(each["status"]) for each in instances)),
        "downloads": _downloads(node),
        "chats": node.open_streams + sum(heard[each].open_streams for each in state.nodes if each in heard),
        "open_streams": node.open_streams,
        "dropped": dict(node.dropped),
        **link,
    }


def _downloads(node: ClusterView) -> list[Item]:
    return [
        {
            "model": each.model_id,
            "node_id": node_id,
            "downloaded_bytes": each.downloaded_bytes,
            "total_bytes": each.total_bytes,
        }
        for node_id, models in node.state.downloads.items()
        for each in models.values()
        if each.kind in _UNDER_WAY
    ]


def _node_faults(node: ClusterView, link: Item, nodes: list[Item]) -> Iterator[Item]:
    if node.log_write_error:
        yield _fault(node.node_id, f"cannot write its log: {node.log_write_error}", fatal=True)
    if (waits := no_majority(node)) is not None:
        yield _fault(node.node_id, f"can change nothing: {waits.message}")
    elif link["phase"] not in {"master", "following"}:
        yield _fault(node.node_id, f"has no master: it is {link['phase']}")
    for each in nodes:
        if each["state"] == "suspect":
            yield _fault(str(each["node_id"]), f"({each['name']}) is silent")


def _instance_faults(instances: list[Item]) -> Iterator[Item]:
    for each in instances:
        if each["status"] != "ready":
            what = f"({each['model']}) is {each['status']}: {each['progress']}"
            yield _fault(str(each["instance_id"]), what, fatal=each["status"] == "failed")


def _fault(name: str, what: str, *, fatal: bool = False) -> Item:
    return {"id": name, "what": what, "fatal": fatal}
