"""RPC handlers for draining, cluster membership and leadership transfer."""

import os
from typing import TYPE_CHECKING, cast

import trio

from exo_cli.engine.core.desired_state import placement_status
from exo_cli.engine.core.errors import ConflictError, InfeasibleError, UnavailableError, WaitTimeoutError
from exo_cli.engine.core.events import DeleteReason
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.commands import CordonNode, PromoteNode, ReportNodeLost, UncordonNode
from exo_cli.engine.core.protocol.invitation import ClusterCredentials
from exo_cli.engine.core.scheduler.drainer import DrainBlocker, find_drain_blockers, instances_on_node
from exo_cli.engine.core.scheduler.obstacles import suggest_drain_remedy
from exo_cli.engine.core.state import State
from exo_cli.engine.net.addresses import join_address, split_address
from exo_cli.engine.net.interfaces import list_usable_hosts
from exo_cli.engine.net.pairing import PairingServer
from exo_cli.engine.rpc.context import RpcContext
from exo_cli.engine.rpc.handlers.instances import InstanceHandlers
from exo_cli.engine.rpc.handlers.placement_resolver import plan_in_thread
from exo_cli.engine.rpc.names import resolve_item, resolve_node
from exo_cli.engine.rpc.node_json import master_link_item, no_master_error, node_items

if TYPE_CHECKING:
    from exo_cli.engine.core.protocol.messages import CommandResult


FORCE_GRACE_SECONDS = 30.0
"""Extra time for runners to exit after a forced drain times out."""


class DrainHandlers:
    """Handlers that drain and uncordon nodes.

    The master performs the drain and the handler only observes it, so cancelling the call does not stop the drain.
    """

    def __init__(self, node: RpcContext, commands: InstanceHandlers) -> None:
        self._node = node
        self._commands = commands

    async def uncordon(self, params: rpc.NodeParams, _emit: object) -> rpc.ItemResult[rpc.Node]:
        """Uncordon `node_id` (ID or name) and return the node; `changed` reports whether it had any effect."""
        node_id = self._resolve_node_id(params)
        command = UncordonNode(node_id=node_id, resets_limits=bool(params.get("reset_limits")))
        result = await self._commands.submit(command, params)
        await self._commands.wait_applied(result)
        return self._node_response(node_id, result)

    async def drain(self, params: rpc.NodeParams, emit: rpc.Emit[rpc.ProgressEvent]) -> rpc.ItemResult[rpc.Node]:
        """Cordon `node_id` (ID or name), wait until it has no runners, and return the node.

        Emits `cordoned`, then `progress`. With `force`, instances that remain after `timeout_seconds` are deleted, even
        if the client has disconnected.

        Raises:
            WaitTimeoutError: instances remain after the timeout.
            InfeasibleError: no remaining instance can migrate.
        """
        node_id = self._resolve_node_id(params)
        timeout = params.get("timeout_seconds", 600.0)
        force = bool(params.get("force"))
        hosted = instances_on_node(self._node.state, node_id)
        command = CordonNode(node_id=node_id, ends_after_seconds=timeout if force else None)
        result = await self._commands.submit(command, params)
        await self._commands.wait_applied(result)
        cordoned_item = self._node_response(node_id, result)["item"]
        await emit({"type": "cordoned", "item": cast("rpc.ProgressItem", cordoned_item)})
        grace_seconds = FORCE_GRACE_SECONDS if force else 0.0
        with trio.move_on_after(timeout + grace_seconds):
            await self._wait_drained(node_id, emit, force=force)
            for instance in hosted:
                if placement_status(self._node.state, instance.instance_id).ended is DeleteReason.EVICTED:
                    name = f"{instance.served_card.model_id} ({instance.instance_id})"
                    await emit({"type": "warning", "text": f"the drain deleted {name}, which could not move"})
            return self._node_response(node_id, result)
        blockers = find_drain_blockers(self._node.state, node_id)
        raise WaitTimeoutError(
            _format_blockers(f"node {node_id} is cordoned but not drained after {timeout:g} s", blockers),
            Hint(f"exo node drain {node_id}", "keep waiting"),
            Hint(f"exo node drain {node_id} --force --timeout 0", "delete the remaining instances"),
            details={"left": list(map(_blocker_item, blockers))},
        )

    async def _wait_drained(self, node_id: str, emit: rpc.Emit[rpc.ProgressEvent], *, force: bool) -> None:
        """Emit progress until the node has no runners. Without `force`, fail if no remaining instance can migrate."""
        checked_index = -1
        last_progress = list[rpc.ProgressItem]()
        while True:
            state = self._node.state
            if state.index == checked_index:  # No event has been applied since the last check.
                await self._node.wait_changed(1.0)
                continue
            checked_index = state.index
            blockers = find_drain_blockers(state, node_id)  # The instances that remain on the node.
            has_runners = any(state.node_of_runner(runner_id) == node_id for runner_id in state.runners)
            if not blockers and not has_runners:
                return
            is_stuck = bool(blockers) and all(blocker.is_permanent for blocker in blockers)
            if is_stuck and not force:
                raise await plan_in_thread(self._node, _drain_blocked_error, node_id, blockers)
            progress = [_blocker_item(blocker, force=force) for blocker in blockers]
            if progress != last_progress:
                last_progress = progress
                for item in progress:
                    await emit({"type": "progress", "item": item})
            await self._node.wait_changed(1.0)

    def _resolve_node_id(self, params: rpc.NodeParams) -> str:
        """Resolve the `node_id` parameter among the members and the cordoned nodes that are offline."""
        items = node_items(self._node)
        offline_ids = self._node.state.cordons.keys() - {item["node_id"] for item in items}
        items += map(self._offline_item, sorted(offline_ids))
        query = params.get("node_id") or ""
        return resolve_node(query, items)["node_id"]

    def _offline_item(self, node_id: str) -> rpc.Node:
        return {"node_id": node_id, "name": self._node.discovery.known_peers.lost_names.get(node_id, node_id)}

    def _node_response(self, node_id: str, result: CommandResult) -> rpc.ItemResult[rpc.Node]:
        members = {item["node_id"]: item for item in node_items(self._node)}
        node_item = members.get(node_id) or self._offline_item(node_id)
        return {"revision": self._node.state.index, "item": {**node_item, "changed": result.changed}}


def _blocker_item(blocker: DrainBlocker, *, force: bool = False) -> rpc.ProgressItem:
    """Describe an instance that blocks the drain, for a `progress` event."""
    instance = blocker.instance
    status = "migrating"
    if blocker.is_permanent:
        status = "to be deleted" if force else "cannot migrate"
    return {
        "instance_id": instance.instance_id,
        "model": instance.served_card.model_id,
        "status": status,
        "progress": blocker.reason,
    }


def _drain_blocked_error(state: State, node_id: str, blockers: list[DrainBlocker]) -> InfeasibleError:
    remedies = dict.fromkeys(suggest_drain_remedy(state, blocker.instance) for blocker in blockers)
    return InfeasibleError(
        _format_blockers(f"node {node_id} is cordoned, but some of its instances cannot migrate", blockers),
        *filter(None, remedies),
        Hint(f"exo node uncordon {node_id}", "cancel the drain"),
        Hint(f"exo node drain {node_id} --force --timeout 0", "delete the remaining instances"),
        details={"left": list(map(_blocker_item, blockers))},
    )


def _format_blockers(summary: str, blockers: list[DrainBlocker]) -> str:
    lines = (
        f"{blocker.instance.instance_id} ({blocker.instance.served_card.model_id}) {blocker.reason}"
        for blocker in blockers
    )
    return "\n  ".join([summary, *lines])


_MAX_PEER_ADDRESSES = 32
_LOOPBACK = {"127.0.0.1", "::1"}
_CLUSTER_INIT_SECONDS = 5.0


class MembershipHandlers:
    """Handlers that show the cluster and invite, remove or stop its nodes."""

    def __init__(self, node: RpcContext, nursery: trio.Nursery, commands: InstanceHandlers) -> None:
        """The pairing listener starts in `nursery` with the first invitation."""
        self._node = node
        self._nursery = nursery
        self._commands = commands
        self._pairing_listener: PairingServer | None = None

    async def cluster(self, _params: rpc.Empty, _emit: object) -> rpc.ItemResult[rpc.Cluster]:
        """Return the cluster's nodes, secret fingerprint and open invitation."""
        state = self._node.state
        link = master_link_item(self._node)
        item: rpc.Cluster = {
            "cluster_id": state.cluster_id or None,
            "fingerprint": self._node.secret.fingerprint if self._node.has_cluster_secret else None,
            "master": state.master or None,
            "phase": link["phase"],
            "master_address": link["master_address"],
            "nodes": node_items(self._node),
            "invitation": self._invitation_item(),
            "refused": self._pairing_listener.rejection_count if self._pairing_listener else 0,
        }
        return {"revision": state.index, "item": item}

    async def invite(self, _params: rpc.Empty, _emit: object) -> rpc.ItemResult[rpc.Invitation]:
        """Create a single-use join `code` and return it with the pairing address."""
        if not self._node.has_cluster_secret:
            raise ConflictError(
                "cannot create a join code: this node has no cluster secret",
                "exo node stop && exo cluster init",
            )
        with trio.move_on_after(_CLUSTER_INIT_SECONDS):
            while not self._node.state.cluster_id:  # the node has only just started
                await self._node.wait_changed(0.5)
        if error := no_master_error(self._node):
            raise error
        if self._pairing_listener is None:
            self._pairing_listener = PairingServer(self._nursery, self._build_credentials, self._node.count_dropped)
        invitation = await self._pairing_listener.invite(self._bind_host)
        item = self._invitation_item()
        assert item is not None, "the invitation was just opened"
        return {"revision": self._node.state.index, "item": {"code": invitation.code.display_text, **item}}

    async def dismiss(self, params: rpc.NodeParams, _emit: object) -> rpc.ItemResult[rpc.Node]:
        """Tell the cluster that the node `node_id` is permanently gone.

        A current member is logged as "left", and is removed with its instances before its heartbeat times out.
        A lost node (one that has already timed out) is logged as "retired", so that nobody expects it to rejoin.
        """
        lost_names = await self._node.discovery.known_peers.lost_peers()
        lost_nodes = [rpc.Node(node_id=node_id, name=name) for node_id, name in lost_names.items()]
        candidates = node_items(self._node) + lost_nodes
        item = resolve_item(params.get("node_id") or "", candidates, ("node_id",), "node", "exo node list")
        reason = "retired" if item["node_id"] in lost_names else "left"
        await self._commands.submit(ReportNodeLost(node_id=item["node_id"], reason=reason), params)
        return {"revision": self._node.state.index, "item": item}

    async def stop_voting(self, _params: rpc.Empty, _emit: object) -> rpc.Empty:
        """Give up this node's vote until it restarts, so that it can leave without costing the others their quorum."""
        await self._node.stop_voting()
        return {}

    async def stop(self, _params: rpc.Empty, _emit: object) -> rpc.Stopping:
        """Start a graceful shutdown of this node and return its `pid`."""
        self._node.request_stop()
        return {"pid": os.getpid()}

    @property
    def _advertised_host(self) -> str:
        return split_address(self._node.address)[0]

    @property
    def _bind_host(self) -> str:
        """The host that the pairing listener binds to: the same interfaces as the node."""
        if self._node.options.listen is not None:
            return split_address(self._node.options.listen)[0]
        return self._advertised_host if self._advertised_host in _LOOPBACK else "0.0.0.0"

    def _invitation_item(self) -> rpc.Invitation | None:
        """Describe the open invitation, if any, without its code."""
        listener = self._pairing_listener
        if listener is None or listener.port is None:
            return None
        invitation = listener.invitation
        if invitation is None:
            return None
        listening_hosts = {endpoint.host for endpoint in self._node.replica.facts.endpoints}
        hosts = [self._advertised_host]
        hosts += [host for host in list_usable_hosts() if host in listening_hosts]
        addresses = [join_address(host, listener.port) for host in dict.fromkeys(hosts)]
        return {
            "address": addresses[0],
            "addresses": addresses,
            "seconds_left": round(invitation.expires_at - trio.current_time()),
            "tries_left": invitation.attempts_left,
        }

    def _build_credentials(self) -> ClusterCredentials:
        """Return what a joining node receives after pairing: the secret, the cluster ID and where to reach members."""
        state = self._node.state
        assert self._node.has_cluster_secret, "the user's key must not leave the machine"
        peers = [node for node_id, node in state.nodes.items() if node_id != self._node.node_id]
        peer_addresses = [peer.facts.addresses[0] for peer in peers if peer.facts.addresses]
        return ClusterCredentials(
            secret=self._node.secret.text,
            cluster_id=state.cluster_id,
            port=split_address(self._node.address)[1],
            addresses=tuple(peer_addresses[:_MAX_PEER_ADDRESSES]),
        )


class LeadershipHandlers:
    """The handler for leadership transfer."""

    def __init__(self, node: RpcContext, commands: InstanceHandlers) -> None:
        self._node = node
        self._commands = commands

    async def promote(self, params: rpc.NodeParams, emit: rpc.Emit[rpc.ProgressEvent]) -> rpc.ItemResult[rpc.Node]:
        """Make `node_id` (ID or name) the master within `timeout_seconds` and return it. Emits `progress`.

        With `force`, this node instead takes over a strict cluster that has lost its majority.
        """
        if params.get("force"):
            await self._commands.submit(PromoteNode(node_id=self._node.node_id, force=True), params)
            item = resolve_node(self._node.node_id, node_items(self._node))
            return {"revision": self._node.state.index, "item": {**item, "changed": "changed"}}
        query = params.get("node_id") or ""
        timeout = params.get("timeout_seconds", 15.0)
        target = resolve_node(query, node_items(self._node))
        node_id = target["node_id"]
        was_already_master = target["master"]
        result = await self._commands.submit(PromoteNode(node_id=node_id), params)
        # Progress items are mostly about models, so the key for their subject is "model", even for a node.
        await emit({"type": "progress", "item": {"model": target["name"], "status": "becoming master"}})
        with trio.move_on_after(timeout):
            while self._node.state.master != node_id:
                if node_id not in self._node.state.nodes:
                    raise UnavailableError(f"node {node_id} was lost before it became the master", "exo node list")
                await self._node.wait_changed(0.5)
            [new_master] = [member for member in node_items(self._node) if member["node_id"] == node_id]
            outcome = "unchanged" if was_already_master else "changed"
            return {"revision": self._node.state.index, "item": {**new_master, "changed": outcome}}
        raise self._make_timeout_error(node_id, result.index, timeout)

    def _make_timeout_error(self, node_id: str, command_index: int | None, timeout: float) -> WaitTimeoutError:
        """Build the error for a promotion that timed out. `command_index` is the command's log index, if known."""
        state = self._node.state
        master = state.master
        is_command_applied = state.index >= (command_index or 0)
        # Applying the command sets `state.successor` to the node. If that has changed since, the transfer was dropped.
        was_transfer_dropped = is_command_applied and state.successor != node_id
        if was_transfer_dropped:
            message = f"node {node_id} did not take over within {timeout:g} s; the master is {master}"
            return WaitTimeoutError(message, Hint(f"exo cluster promote {node_id}", "try again"))
        return WaitTimeoutError(
            f"node {master} is still the master after {timeout:g} s; the transfer to {node_id} remains pending",
            Hint(f"exo cluster promote {master}", "cancel the transfer"),
        )
