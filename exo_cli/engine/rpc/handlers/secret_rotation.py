"""Online rotation of the cluster secret by two-phase commit.

Prepare (`keep_secret`): every node stages the new secret beside its current one. Commit (`take_secret`): every node
activates it and rejects the old one. A node that misses the commit probes unreachable peers with the staged secret.
Only a committed peer accepts it, so acceptance tells the node to commit too.
"""

import logging
from contextlib import suppress
from typing import Any, NamedTuple

import trio

from exo_cli import __version__
from exo_cli.engine.client.port_probe import PORT_HEALTHY, probe_node_ports
from exo_cli.engine.core.diagnostics import NO_MASTER
from exo_cli.engine.core.errors import ConflictError, ExoError, UnavailableError
from exo_cli.engine.core.events import By
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.beacon import derive_beacon_key
from exo_cli.engine.core.protocol.commands import ReportNodeLost, Submission
from exo_cli.engine.core.protocol.secret import Secret, parse_secret
from exo_cli.engine.rpc.context import RpcContext
from exo_cli.engine.rpc.node_json import no_quorum_error, node_items
from exo_cli.engine.rpc.peers import call_peer
from exo_cli.engine.system.home.cluster_files import generate_secret, read_secret, write_secret
from exo_cli.engine.system.home.known_peers import read_peers
from exo_cli.engine.system.random_ids import random_id

COMMIT_TIMEOUT_SECONDS, RECONNECT_TIMEOUT_SECONDS = 1.0, 10.0
RECOVERY_POLL_SECONDS, HEARTBEAT_GRACE_SECONDS = 3.0, 3.0
PREPARE_LEASE_SECONDS = 30.0  # blocks rotations by other coordinators
RETIREMENT_WAIT_SECONDS, RETIREMENT_TIMEOUT_SECONDS = 3.0, 120.0
_RESPONSE_FLUSH_SECONDS = 0.1  # time for a response to be sent before its connection is closed
_LIVENESS_POLL_SECONDS = 0.1
_LOG = logging.getLogger(__name__)


class _LeaseHolder(NamedTuple):
    """The node that is coordinating a rotation. Its `incarnation` changes if it restarts."""

    node_id: str
    incarnation: int | None


class SecretRotationHandlers:
    """Coordinator and participant handlers for secret rotation.

    From prepare until commit or abort, the coordinator holds a *lease* on each node, which blocks other rotations.
    """

    def __init__(self, node: RpcContext, nursery: trio.Nursery) -> None:
        """Start the recovery task in `nursery` if the node has a cluster secret."""
        self._node = node
        self._nursery = nursery
        self._lease_holder = _LeaseHolder(node_id="", incarnation=None)
        self._lease_started_at = float("-inf")
        if node.has_cluster_secret:
            nursery.start_soon(self._recover_missed_commit)

    async def rotate(self, params: rpc.RotateParams, _emit: object) -> rpc.ItemResult[rpc.Rotation]:
        """Replace the cluster secret on all reachable nodes by two-phase commit, and report which nodes have it.

        Unreachable nodes stop the rotation, unless `yes` is set: then they are locked out and retired.
        """
        node = self._node
        secret = generate_secret()
        alive, unreachable = await self._split_peers_by_liveness()
        self._check_preconditions(alive, unreachable, may_exclude=bool(params.get("yes")))
        await self._prepare_all(alive, secret)

        commit = rpc.commit_secret(fingerprint=secret.fingerprint)
        # The local commit must proceed even if a peer hangs or the client disconnects.
        with trio.move_on_after(COMMIT_TIMEOUT_SECONDS, shield=True):
            await self._broadcast(alive, commit)
        self._activate(secret)
        node.discovery.known_peers.forget_lost()  # They cannot rejoin without the new secret.
        unconfirmed = await self._await_confirmations(alive, commit)
        if unreachable:  # Retire them in the background and wait only briefly, because it may take an election.
            retirement_logged = trio.Event()
            self._nursery.start_soon(self._retire, [peer["node_id"] for peer in unreachable], retirement_logged)
            with trio.move_on_after(RETIREMENT_WAIT_SECONDS):
                await retirement_logged.wait()

        confirmed = [peer for peer in alive if peer not in unconfirmed]
        item: rpc.Rotation = {
            "cluster_id": node.state.cluster_id or None,
            "fingerprint": secret.fingerprint,
            "nodes": [f"{node.name} ({node.node_id})", *map(_format_node, confirmed)],
            "unconfirmed": [_format_node(peer) for peer in unconfirmed],
            "excluded": [_format_node(peer) for peer in unreachable],
        }
        return {"revision": node.state.index, "item": item}

    async def _retire(self, node_ids: list[str], is_logged: trio.Event) -> None:
        """Record in the event log that nodes which missed the new secret will not return, and then set `is_logged`.

        Retry while there is no master. After a timeout, only print a warning and leave `is_logged` unset.
        """
        with trio.move_on_after(RETIREMENT_TIMEOUT_SECONDS):
            for node_id in node_ids:
                report = ReportNodeLost(node_id=node_id, reason="retired")
                command_id = random_id(prefix="x")  # Command IDs have the form x-RANDOM.
                submission = Submission(command_id=command_id, by=By(node=self._node.node_id), command=report)
                while not await self._is_accepted(submission):  # noqa: ASYNC110 - a retry
                    await trio.sleep(RECOVERY_POLL_SECONDS)
            is_logged.set()
        if not is_logged.is_set():
            _LOG.warning("no master logged the retirement of %s", ", ".join(node_ids))

    async def _is_accepted(self, submission: Submission) -> bool:
        try:
            return (await self._node.submit(submission)).status not in {"refused", "unknown"}
        except ExoError:
            return False

    async def _split_peers_by_liveness(self) -> tuple[list[rpc.Node], list[rpc.Node]]:
        """Split the peers into alive and unreachable, with a grace period for late heartbeats, e.g. after sleep."""
        node = self._node
        membership = self._node.replica.membership
        deadline = trio.current_time() + HEARTBEAT_GRACE_SECONDS
        while True:
            now = trio.current_time()
            peers = [peer for peer in node_items(node) if peer["node_id"] != node.node_id]
            alive = [peer for peer in peers if membership.is_alive(peer["node_id"], now)]
            if len(alive) == len(peers) or now >= deadline:
                break
            await trio.sleep(_LIVENESS_POLL_SECONDS)
        lost = await node.discovery.known_peers.lost_peers()  # lost nodes drop out of the node list after ten seconds
        unreachable = [peer for peer in peers if peer not in alive]
        unreachable += [{"node_id": node_id, "name": name} for node_id, name in lost.items()]
        return alive, unreachable

    def _check_preconditions(self, alive: list[rpc.Node], unreachable: list[rpc.Node], *, may_exclude: bool) -> None:
        """Raise ConflictError or UnavailableError if a rotation cannot start safely."""
        if not self._node.has_cluster_secret:
            raise ConflictError("this node has no cluster secret", "exo node stop && exo cluster init")
        if self._node.node_id not in self._node.state.nodes:
            raise UnavailableError("this node has not joined its cluster yet", "exo node show")
        if error := no_quorum_error(self._node):
            raise error  # A rotation would lock out the voters that the cluster is waiting for.
        if unreachable and self._node.replica.facts.is_client and all(peer["client"] for peer in alive):
            remedy = NO_MASTER.fill(host=", ".join(peer["name"] for peer in unreachable)).remedy
            raise UnavailableError("the secret was not rotated, because only --client nodes would remain", remedy)
        if mismatched := [peer for peer in alive if peer["version"] != __version__]:
            versions = ", ".join(f"{_format_node(peer)} runs {peer['version']}" for peer in mismatched)
            raise ConflictError(
                f"all nodes must run the same version: this node runs {__version__}, {versions}", "exo node list"
            )
        if unreachable and not may_exclude:
            names = ", ".join(map(_format_node, unreachable))
            raise ConflictError(
                f"unreachable nodes would be locked out and must leave and rejoin: {names}",
                "exo cluster rotate --yes",
                code="away",
            )

    async def _prepare_all(self, peers: list[rpc.Node], secret: Secret) -> None:
        """Stage the secret on this node and all peers. If any fails, roll back and raise UnavailableError."""
        # Staging overwrites any secret that an interrupted rotation has left. A peer that already uses that secret
        # looks unreachable, and would be locked out. So first check that every peer answers.
        if ping_errors := await self._broadcast(peers, rpc.node()):
            raise _not_rotated_error(peers, ping_errors)
        params: rpc.SecretParams = {"by": self._node.node_id, "secret": secret.text}
        await self.prepare(params, _emit=None)
        try:
            if prepare_errors := await self._broadcast(peers, rpc.prepare_secret(**params)):
                raise _not_rotated_error(peers, prepare_errors)
        except BaseException:  # Roll back on cancellation too.
            await self._abort_all(peers)
            raise

    async def _abort_all(self, peers: list[rpc.Node]) -> None:
        """Discard the staged secret on this node and all peers, by sending a prepare request that has no secret."""
        params: rpc.SecretParams = {"by": self._node.node_id}
        with trio.move_on_after(COMMIT_TIMEOUT_SECONDS, shield=True):
            await self.prepare(params, _emit=None)
            await self._broadcast(peers, rpc.prepare_secret(**params))

    async def _broadcast(self, peers: list[rpc.Node], request: rpc.Request[Any, Any]) -> dict[str, str]:
        """Call a method on the peers concurrently and return the error messages by node ID."""
        errors = dict[str, str]()

        async def contact_peer(node_id: str, address: str) -> None:
            try:
                await call_peer(self._node, address, request)
            except ExoError as error:
                errors[node_id] = error.message

        async with trio.open_nursery() as nursery:
            for peer in peers:
                nursery.start_soon(contact_peer, peer["node_id"], peer["addresses"][0])
        return errors

    async def _await_confirmations(self, peers: list[rpc.Node], commit: rpc.Request[Any, Any]) -> list[rpc.Node]:
        """Retry the commit under the new secret and return the peers that do not confirm in time."""
        unconfirmed = peers
        with trio.move_on_after(RECONNECT_TIMEOUT_SECONDS):
            while errors := await self._broadcast(unconfirmed, commit):
                unconfirmed = [peer for peer in unconfirmed if peer["node_id"] in errors]
                await trio.sleep(_RESPONSE_FLUSH_SECONDS)
            return []
        return unconfirmed  # The timeout has expired.

    # Participant

    async def prepare(self, params: rpc.SecretParams, _emit: object) -> rpc.Empty:
        """Stage `secret` for the coordinator node `by`, or discard the staged secret if none is given.

        Staging gives the coordinator a short lease. Raises ConflictError while another coordinator holds the lease.
        """
        coordinator = params.get("by") or ""
        secret = params.get("secret")
        file = self._node.paths.next_secret
        if coordinator != self._lease_holder.node_id and self._is_lease_held:
            raise ConflictError("another node is already rotating the cluster secret", "exo cluster show")
        if secret is None:
            file.unlink(missing_ok=True)
            self._lease_started_at = float("-inf")  # This makes the lease expire.
        else:
            write_secret(file, parse_secret(secret))
            self._lease_holder = _LeaseHolder(coordinator, self._live_incarnation(coordinator))
            self._lease_started_at = trio.current_time()
        return {}

    @property
    def _is_lease_held(self) -> bool:
        """Whether the last coordinator may still commit: it prepared recently and was not lost or restarted since."""
        coordinator, incarnation = self._lease_holder
        is_recent = trio.current_time() - self._lease_started_at < PREPARE_LEASE_SECONDS
        return is_recent and incarnation == self._live_incarnation(coordinator)

    def _live_incarnation(self, node_id: str) -> int | None:
        """Return a peer's incarnation, or None if it is not alive."""
        membership = self._node.replica.membership
        return membership.peers[node_id].incarnation if membership.is_alive(node_id, trio.current_time()) else None

    async def commit(self, params: rpc.SecretParams, _emit: object) -> rpc.Empty:
        """Activate the staged secret that matches `fingerprint`, unless it is already active."""
        fingerprint = params.get("fingerprint")
        node = self._node
        if node.secret.fingerprint != fingerprint:
            staged = read_secret(node.paths.next_secret)
            if staged is None or staged.fingerprint != fingerprint:
                raise ConflictError("this node did not receive the new secret", "exo cluster leave")
            self._nursery.start_soon(self._activate_after_response, staged)
        return {}

    async def _activate_after_response(self, secret: Secret) -> None:
        await trio.sleep(_RESPONSE_FLUSH_SECONDS)
        self._activate(secret)
        self._node.discovery.known_peers.forget_lost()

    def _activate(self, secret: Secret) -> None:
        """Replace the secret file with the staged one and rekey the node. If that write fails, only log an error."""
        node = self._node
        if node.secret == secret:
            return
        try:
            node.paths.next_secret.replace(node.paths.secret)
        except OSError as error:
            _LOG.error("cannot write the new cluster secret: %s", error)
            return
        with suppress(ExoError):  # Without it, a later mismatch is reported without saying which side is outdated.
            write_secret(node.paths.previous_beacon_key, Secret(derive_beacon_key(node.secret)))
        self._lease_started_at = float("-inf")  # This makes the coordinator's lease expire.
        node.rekey(secret)
        _LOG.info("rotated the cluster secret (fingerprint %s)", secret.fingerprint)

    async def _recover_missed_commit(self) -> None:
        """Periodically check whether a peer committed the staged secret, and activate it if so."""
        while True:
            await trio.sleep(RECOVERY_POLL_SECONDS)
            with suppress(ExoError):
                staged = read_secret(self._node.paths.next_secret)
                if staged is not None and await self._is_active_on_peer(staged):
                    self._activate(staged)

    async def _is_active_on_peer(self, secret: Secret) -> bool:
        """Return whether some peer accepts the staged `secret`, which proves that the peer committed the rotation.

        Such a peer rejects this node's old secret and therefore seems dead, so only peers that seem dead are probed.
        """
        node = self._node
        now = trio.current_time()
        accepting = list[str]()
        membership = node.replica.membership
        addresses = read_peers(node.paths.peers).addresses | membership.peer_addresses(node.state, node.node_id)

        async def contact_peer(address: str) -> None:
            with suppress(ValueError):  # Skip a malformed address.
                probes = await trio.to_thread.run_sync(probe_node_ports, address, secret, abandon_on_cancel=True)
                control_port = probes[0]  # The order is control, events, data.
                if control_port["status"] == PORT_HEALTHY:
                    accepting.append(address)

        async with trio.open_nursery() as nursery:
            for node_id, address in addresses.items():
                if not membership.is_alive(node_id, now):
                    nursery.start_soon(contact_peer, address)
        return bool(accepting)


def _not_rotated_error(peers: list[rpc.Node], errors: dict[str, str]) -> UnavailableError:
    failed = [peer for peer in peers if peer["node_id"] in errors]
    reason = "".join(f"\n  {_format_node(peer)}: {errors[peer['node_id']]}" for peer in failed)
    message = f"the secret was not rotated because some nodes did not accept the new one{reason}"
    return UnavailableError(message, "exo node list")


def _format_node(item: rpc.Node) -> str:
    return f"{item['name']} ({item['node_id']})"
