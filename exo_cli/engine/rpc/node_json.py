"""JSON views of nodes and cluster health, as seen by the local node. Scripts depend on their keys."""

import os
from collections import Counter
from collections.abc import Iterable, Iterator
from copy import copy
from itertools import product

import trio

from exo_cli import __version__
from exo_cli.engine.core.consensus.terms import format_term
from exo_cli.engine.core.declaration import PendingPlacement
from exo_cli.engine.core.desired_state import desired_instances
from exo_cli.engine.core.diagnostics import NO_MASTER, NODE_LOST, Diagnostic
from exo_cli.engine.core.errors import ExoError, UnavailableError
from exo_cli.engine.core.events import DownloadKind
from exo_cli.engine.core.health import (
    CONDITION_TYPES,
    LINK_KINDS,
    SECRET_KINDS,
    Condition,
    ConditionKind,
    diagnose_condition,
)
from exo_cli.engine.core.hints import split_hint
from exo_cli.engine.core.links import find_blocked_hop
from exo_cli.engine.core.placement.device_budgets import device_items
from exo_cli.engine.core.placement.eligibility import is_rebalancing
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.device_json import device_item
from exo_cli.engine.core.protocol.instance_json import instance_items, needed_downloads
from exo_cli.engine.core.protocol.link_json import link_problem_items
from exo_cli.engine.core.quorum import diagnose_no_quorum
from exo_cli.engine.core.scheduler.condition_remedies import suggest_workaround
from exo_cli.engine.core.scheduler.drainer import instances_on_node
from exo_cli.engine.core.scheduler.failure_remedies import find_failure, list_failure_hints
from exo_cli.engine.core.scheduler.obstacles import diagnose_pending
from exo_cli.engine.core.scheduler.rollout_status import (
    list_unloaded_models,
    misplaced_items,
    overruled_items,
    rollout_faults,
)
from exo_cli.engine.core.state import State
from exo_cli.engine.core.topology import NodeFacts
from exo_cli.engine.log.reader import log_size_bytes
from exo_cli.engine.rpc.context import RpcContext
from exo_cli.engine.system.home.remembered_options import format_options


def hello_item(node: RpcContext) -> rpc.Hello:
    """Build the first message on a control connection."""
    return {
        "product": "exo-cli",
        "version": __version__,
        "control": 1,
        "node_id": node.node_id,
        "name": node.name,
        "pid": os.getpid(),
    }


def master_link_item(node: RpcContext) -> rpc.MasterLink:
    """Describe the node's connection to the master: its phase, the master's address, and failed or untried peers."""
    link = node.replica.follower.link
    is_master = node.replica.is_master
    phase = "master" if is_master else link.phase
    master_address = node.replica.address if is_master else (link.master_address or None)
    tried_addresses = {node.replica.address, *link.contacted, *link.peer_errors}
    return {
        "phase": "leaving" if node.fatal_error else phase,
        "master_address": master_address,
        "peer_errors": dict(link.peer_errors),
        "uncontacted_seeds": [seed for seed in link.seeds if seed not in tried_addresses],
    }


def no_quorum_error(node: RpcContext) -> ExoError | None:
    """Return an error if the cluster is strict and lacks a quorum, else None."""
    missing_voters = node.replica.blocking_voters(trio.current_time()) if node.state.is_strict else None
    if not missing_voters:
        return None
    lost_names = node.discovery.known_peers.missed_names
    names = {voter: lost_names.get(voter) or node.state.name_of(voter) for voter in missing_voters}
    cause, remedy = diagnose_no_quorum(node.state, names)
    return UnavailableError(cause, remedy)


def no_master_error(node: RpcContext) -> ExoError | None:
    """Return an error if the node lacks a quorum or is still looking for a master, else None."""
    if (error := no_quorum_error(node)) is not None:
        return error
    link = node.replica.follower.link
    if node.replica.is_master or link.phase != "seeking":
        return None
    attempts = "".join(f"\n  {address}: {reason}" for address, reason in link.peer_errors.items())
    message = f"this node has not found a master yet{attempts or ': no peer has responded'}"
    return UnavailableError(message, "exo node show", code="no_master", details={"peer_errors": dict(link.peer_errors)})


def node_items(node: RpcContext, state: State | None = None) -> list[rpc.Node]:
    """List the nodes in `state` (default: the current state), or only this node if it has not joined a cluster."""
    state = state or node.state
    now = trio.current_time()
    replica = node.replica
    is_cut_off = not (replica.is_master or replica.follower.hears_master(now)) and replica.follower.link.peer_errors
    items: list[rpc.Node] = []
    for node_id, member in state.nodes.items():
        heartbeat = replica.membership.peers.get(node_id)
        # A follower's failure detector knows only the peers that it has heard since it started.
        is_silent = replica.membership.is_suspect(node_id, now) if heartbeat else is_cut_off
        item = _node_item(state, node_id, member.facts, "suspect" if is_silent and node_id != node.node_id else "alive")
        if heartbeat and heartbeat.memory_available_bytes:
            item["memory_available_bytes"] = heartbeat.memory_available_bytes
        items.append(item)
    return items or [_node_item(state, node.node_id, replica.facts, replica.follower.link.phase)]


def _node_item(state: State, node_id: str, facts: NodeFacts, liveness: str) -> rpc.Node:
    item: rpc.Node = {
        "node_id": node_id,
        "name": facts.name,
        "master": node_id == state.master,
        "voter": node_id in state.voters,
        "state": liveness,
        "cordon": None,
        "addresses": list(facts.addresses),
        "memory_bytes": facts.memory_bytes,
        "memory_available_bytes": facts.memory_available_bytes,
        "backends": list(facts.backends),
        "cores": facts.cores,
        "platform": facts.platform,
        "version": facts.version,
        "build": facts.build,
        "client": facts.is_client,
    }
    if node_id in state.cordons:
        item["cordon"] = "draining" if instances_on_node(state, node_id) else "drained"
    if node_id in state.nodes:
        item["incarnation"] = state.nodes[node_id].incarnation
    if facts.host is not None:
        devices = device_items(state, node_id) if node_id in state.nodes else list(map(device_item, facts.devices))
        item |= {"host_id": facts.host.host_id, "devices": devices}
    if facts.rdma:
        item["rdma_devices"] = [port.device for port in facts.rdma.ports]
    return item


def local_node_item(node: RpcContext) -> rpc.Node:
    """Describe the local node in detail, for `exo node show`."""
    link = master_link_item(node)
    member_item = next((item for item in node_items(node) if item["node_id"] == node.node_id), None)
    item: rpc.Node = {
        **(member_item or _node_item(node.state, node.node_id, node.replica.facts, link["phase"])),
        "listen": node.address,
        "endpoint": f"unix:{node.paths.control_socket}",
        "socket": str(node.paths.control_socket),
        "term": node.state.term,
        "term_label": format_term(node.state.term),
        "index": node.state.index,
        "state_hash": node.state.hash(),
        "log_dir": str(node.log_dir),
        "pid": os.getpid(),
        "read_only": node.log_write_error or None,
        "chaos": node.options.chaos,
        "connected": node.is_connected,
        "options": format_options(node.given_options),
        **link,
        **node.discovery.status_item(),
    }
    return {**item, "server": node.http_server} if node.http_server else item


_ACTIVE_DOWNLOAD_KINDS = {DownloadKind.PENDING, DownloadKind.ONGOING}


def cluster_status_item(node: RpcContext, reloads: Iterable[rpc.Fault] = ()) -> rpc.Status:
    """Summarize the cluster for `exo status`.

    `health` is `failed` if a fault needs intervention, `pending` if all faults may resolve on their own, else `ok`.
    """
    state = node.state
    nodes = node_items(node)
    instances = instance_items(state)
    absent = node.discovery.known_peers.missed_names
    hosts = absent | {entry["node_id"]: entry["name"] for entry in nodes}
    faults = [
        *_node_faults(node, nodes),
        *_instance_faults(node, instances),
        *rollout_faults(state),
        *map(copy, reloads),
        *_server_faults(node),
    ]
    for fault, (node_id, host) in product(faults, hosts.items()):
        if list(hosts.values()).count(host) == 1:
            fault["what"] = fault["what"].replace(f"{node_id} ({host})", host).replace(node_id, host)
    heartbeats = node.replica.membership.peers
    peer_streams = sum(heartbeats[node_id].open_streams for node_id in state.nodes if node_id in heartbeats)
    optional: rpc.LocalStatusFields = {"server": node.http_server} if node.http_server else {}
    if node.temporary:
        optional["temporary"] = node.temporary
    health = "pending" if faults else "ok"
    if any(fault["fatal"] for fault in faults):
        health = "failed"
    scheduled_instances = (item for item in instances if item["nodes"])  # The others await rescheduling.
    return {
        "health": health,
        "faults": faults,
        "broken_links": list(link_problem_items(state)),
        "unloaded": list_unloaded_models(state),
        "misplaced": list(misplaced_items(state)),
        "overruled": list(overruled_items(state)),
        "shortened_contexts": [item for item in scheduled_instances if "shortened_from_tokens" in item],
        "cluster_id": state.cluster_id,
        "master": state.master,
        "term": state.term,
        "term_label": format_term(state.term),
        "index": state.index,
        "log_bytes": log_size_bytes(node.log_dir),
        "voters": list(state.voters),
        "strict": state.is_strict,
        "nodes": len(state.nodes),
        "node_states": dict(Counter(entry["state"] for entry in nodes)),
        "absent_hosts": sorted(absent.values()),
        "cordoned_hosts": [hosts[node_id] for node_id in state.cordons if node_id in hosts],
        "instances": len(instances),
        "instance_states": dict(Counter(entry["status"] for entry in instances)),
        "downloads": _active_download_items(node),
        "chats": node.open_streams + peer_streams,  # The open response streams of the whole cluster.
        "open_streams": node.open_streams,  # The open response streams of this node alone.
        "dropped": dict(node.dropped),
        **master_link_item(node),
        **optional,
    }


def _active_download_items(node: RpcContext) -> list[rpc.Download]:
    return [
        {
            "model": download.model_id,
            "node_id": node_id,
            "downloaded_bytes": download.downloaded_bytes,
            "total_bytes": download.total_bytes,
        }
        for node_id in node.state.downloads
        for download in needed_downloads(node.state, node_id).values()
        if download.kind in _ACTIVE_DOWNLOAD_KINDS
    ]


def _diagnosed_item(kind: str, node_id: str, host: str, diagnostic: Diagnostic) -> rpc.Fault:
    """Build a fault with a remedy and advice. `kind` is the name that `exo replay` gives the same incident."""
    item = _fault_item(node_id, diagnostic.cause)
    return {**item, "kind": kind, "host": host, "remedy": diagnostic.command, "advice": diagnostic.advice}


def _node_faults(node: RpcContext, members: list[rpc.Node]) -> Iterator[rpc.Fault]:
    """Yield the conditions, and then any loss of contact, unless a missing or different secret explains that."""
    conditions = node.list_conditions()
    for condition in conditions:
        is_own_server = condition.kind is ConditionKind.SERVER_DOWN and condition.node_id == node.node_id
        if is_own_server and any(_server_faults(node)):
            continue  # That fault also has the remedy.
        host = condition.host or condition.node_id
        diagnostic = diagnose_condition(condition)
        if workaround := suggest_workaround(node.state, condition):
            diagnostic = diagnostic._replace(remedy=workaround)
        item = _diagnosed_item(condition.kind.value, condition.node_id, host, diagnostic)
        item["fatal"] = CONDITION_TYPES[condition.kind].needs_action
        yield {**item, "peer_id": condition.peer_id} if condition.peer_id else item
    if not any(each.kind in SECRET_KINDS and each.observer_id == node.node_id for each in conditions):
        for fault in _local_faults(node, master_link_item(node)):
            yield {**fault, "host": node.name}
        yield from _lost_member_faults(node, members, conditions)


def _local_faults(node: RpcContext, link: rpc.MasterLink) -> Iterator[rpc.Fault]:
    """Yield the first reason why this node cannot take part in the cluster, then any problem with discovery."""
    if (quorum_error := no_quorum_error(node)) is not None:
        fault = _fault_item(node.node_id, f"cannot commit changes: {quorum_error.message}")
        command, advice = split_hint(quorum_error.hints[0])
        yield {**fault, "remedy": command, "advice": advice}
    elif node.replica.context.is_disabled(node.node_id, trio.current_time()):
        pass  # The health condition that disables this node is already reported as a fault.
    elif not node.state.cluster_id and node.discovery.known_peers.lost_names:
        fault = _fault_item(node.node_id, "waits for a master, because its event log is missing")
        advice = "start the other machines; if they are permanently gone, exo cluster leave"
        yield {**fault, "remedy": "exo doctor network", "advice": advice}
    elif link["phase"] not in {"master", "following"}:
        attempts = "".join(f"; {address}: {reason}" for address, reason in link["peer_errors"].items())
        yield _fault_item(node.node_id, f"has no master ({link['phase']}){attempts}")
    elif not node.replica.is_member:
        yield _fault_item(node.node_id, "is not a member of the cluster (joining)")
    elif not node.replica.is_master and not node.replica.follower.hears_master(trio.current_time()):
        yield _fault_item(node.node_id, "has lost contact with the master")
    if isolation := node.discovery.isolation_problem():
        yield _fault_item(node.node_id, isolation)


def _lost_member_faults(node: RpcContext, members: list[rpc.Node], conditions: list[Condition]) -> Iterator[rpc.Fault]:
    """Yield a fault for each member that does not respond to `node`. Client nodes run no models and are exempt."""
    if no_quorum_error(node):
        return  # That fault names the voters, and has the only advice that works.
    link_conditions = (condition for condition in conditions if condition.kind in LINK_KINDS)
    impaired_links = {(condition.peer_id, condition.node_id) for condition in link_conditions}
    template = NODE_LOST
    if node.replica.facts.is_client and all(member["client"] or member["state"] == "suspect" for member in members):
        template = NODE_LOST._replace(remedy=NO_MASTER.remedy)
    for member in members:
        if member["client"]:
            continue
        member_id = member["node_id"]
        if impaired_links & {(node.node_id, member_id), (member_id, node.node_id)}:
            continue  # The link's fault already explains the missing heartbeats.
        is_alive = member_id == node.node_id or node.replica.membership.is_alive(member_id, trio.current_time())
        # A node that boots alone and becomes master has never heard from its peers, so they are not marked "suspect".
        is_missed_by_master = node.replica.is_master and not is_alive
        if member["state"] == "suspect" or is_missed_by_master:
            yield _diagnosed_item("node_lost", member_id, member["name"], template.fill(host=member["name"]))


def _server_faults(node: RpcContext) -> Iterator[rpc.Fault]:
    """Yield a fault if this node's HTTP server is starting or down."""
    server = node.http_server
    if server is None or server["state"] == "running":
        return
    if "error" not in server:
        yield {**_fault_item(node.node_id, "is starting its HTTP server"), "starting": True}
        return
    remedy = next(iter(server.get("hints", ())), "exo node logs")
    diagnostic = Diagnostic(f"the HTTP server is down: {server['error']}", remedy)
    yield {**_diagnosed_item("server_down", node.node_id, node.name, diagnostic), "fatal": server["state"] == "failed"}


def diagnose_placement(node: RpcContext, pending: PendingPlacement) -> Diagnostic:
    """Return why a placement waits, and a remedy. If a condition keeps one of its nodes away, that has the remedy."""
    diagnostic = diagnose_pending(node.state, pending, node.discovery.known_peers.missed_names)
    away_ids = {*pending.instance.node_ids} - node.state.nodes.keys()
    for condition in node.list_conditions():
        may_be_locked_out = condition.kind is ConditionKind.SECRET_MISMATCH or condition.node_id == node.node_id
        if condition.node_id in away_ids or (condition.kind in SECRET_KINDS and may_be_locked_out):
            return diagnostic._replace(remedy=diagnose_condition(condition).remedy)
    if quorum_error := no_quorum_error(node):  # No other remedy can be committed.
        return diagnostic._replace(remedy=quorum_error.hints[0])
    return diagnostic


def _instance_faults(node: RpcContext, instances: list[rpc.Instance]) -> Iterator[rpc.Fault]:
    """Yield a fault for each instance that is not ready. An instance that only needs time is marked as `starting`."""
    state = node.state
    for item, instance in zip(instances, desired_instances(state), strict=True):
        status = item["status"]
        if status == "ready":
            continue
        progress = item["progress"] or ""
        remedy = ""
        fault = _fault_item(item["instance_id"], "", fatal=status == "failed")
        if pending := state.pending_placements.get(instance.placement_id):
            progress, remedy = diagnose_placement(node, pending)
        elif hints := list_failure_hints(state, instance, is_retried=not fault["fatal"]):
            remedy = hints[0]
            fault["host"] = find_failure(state, instance).host
        if not (pending or fault["fatal"] or item["error"] or find_blocked_hop(state, instance)):
            if is_rebalancing(state, instance):
                continue
            fault["starting"] = True
        summary = progress if progress.startswith(status) else f"{status}: {progress}"
        fault["what"] = f"({item['model']}) {'has' if fault['fatal'] else 'is'} {summary}"
        command, advice = split_hint(remedy)
        if command:
            fault["remedy"] = command
        if advice:
            fault["advice"] = advice
        yield fault


def _fault_item(subject_id: str, message: str, *, fatal: bool = False) -> rpc.Fault:
    return {"id": subject_id, "what": message, "fatal": fatal}
