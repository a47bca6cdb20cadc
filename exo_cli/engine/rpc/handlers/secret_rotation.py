"""Online rotation of the cluster secret by two-phase commit.

Prepare (`keep_secret`): every node stages the new secret beside its current one. Commit (`take_secret`): every node
activates it and rejects the old one. A node that misses the commit probes unreachable peers with the staged secret.
Only a committed peer accepts it, so acceptance tells the node to commit too.
"""

import logging
from contextlib import suppress
from typing import cast

import trio

from exo_cli import __version__
from exo_cli.engine.client.remote import WELL, reached
from exo_cli.engine.core.errors import ConflictError, ExoError, UnavailableError
from exo_cli.engine.core.protocol.secret import Secret, parse_secret
from exo_cli.engine.core.protocol.views import Item
from exo_cli.engine.rpc.context import NodeAdmin
from exo_cli.engine.rpc.params import text
from exo_cli.engine.rpc.peers import answer_of
from exo_cli.engine.rpc.server import Method, Params, Tell
from exo_cli.engine.rpc.views import node_items
from exo_cli.engine.system.cluster_files import fresh_secret, keep_secret, read_secret
from exo_cli.engine.system.known_peers import peers_file, read_peers

TAKE_SECONDS, BACK_SECONDS = 1.0, 10.0
LOOK_SECONDS, LATE_SECONDS = 3.0, 3.0
OFFER_SECONDS = 30.0  # blocks rotations by other coordinators
_ANSWERED_SECONDS = 0.1  # time for a response to be sent before its connection is closed
_LOG = logging.getLogger(__name__)


class Rotating:
    """Coordinator and participant handlers for secret rotation."""

    def __init__(self, node: NodeAdmin, nursery: trio.Nursery) -> None:
        """Start the recovery task in `nursery` if the node has a secret."""
        self._node, self._nursery = node, nursery
        self._offered_by: tuple[str, int | None] = ("", None)
        self._offered_at = float("-inf")
        if node.secret is not None:
            nursery.start_soon(self._look)

    def methods(self) -> dict[str, Method]:
        if self._node.secret is None:  # other local users must not be able to expose it to the network
            return {"rotate": self.rotate}
        return {"rotate": self.rotate, "keep_secret": self.keep, "take_secret": self.take}

    async def rotate(self, params: Params, _tell: Tell) -> Item:
        """Rotate the cluster secret. `yes` allows locking out unreachable nodes.

        Returns the `nodes` that confirmed, those that did not confirm in time (`late`) and those locked out
        (`outside`).
        """
        node, secret = self._node, fresh_secret()
        alive, excluded = await self._others()
        self._check(alive, [] if params.get("yes") is True else excluded)
        await self._offer(alive, secret, _tell)
        commit_params: Params = {"fingerprint": secret.fingerprint}
        # The local commit must proceed even if a peer hangs or the client disconnects.
        with trio.move_on_after(TAKE_SECONDS, shield=True):
            await self._faults(alive, "take_secret", commit_params)
        self._take(secret)
        node.forget_lost_peers()
        unconfirmed = await self._late(alive, commit_params)
        item = {
            "cluster_id": node.state.cluster_id or None,
            **commit_params,
            "nodes": [f"{node.name} ({node.node_id})", *(_named(peer) for peer in alive if peer not in unconfirmed)],
            "late": [_named(peer) for peer in unconfirmed],
            "outside": [_named(peer) for peer in excluded],
        }
        return {"revision": node.state.index, "item": item}

    async def _others(self) -> tuple[list[Item], list[Item]]:
        """Split the peers into alive and unreachable, with a grace period for late heartbeats, e.g. after sleep."""
        node, membership, deadline = self._node, self._node.replica.membership, trio.current_time() + LATE_SECONDS
        while True:
            now, peers = trio.current_time(), [peer for peer in node_items(node) if peer["node_id"] != node.node_id]
            alive = [peer for peer in peers if membership.lives(str(peer["node_id"]), now)]
            if len(alive) == len(peers) or now >= deadline:
                break
            await trio.sleep(_ANSWERED_SECONDS)
        lost = await node.lost_peers()  # lost nodes drop out of the node list after ten seconds
        unreachable = [peer for peer in peers if peer not in alive]
        return alive, unreachable + [{"node_id": node_id, "name": name} for node_id, name in lost.items()]

    def _check(self, alive: list[Item], away: list[Item]) -> None:
        """Raise ConflictError or UnavailableError if a rotation cannot start safely."""
        if self._node.secret is None:
            raise ConflictError("this node has no cluster secret", "exo node stop && exo cluster init")
        if self._node.node_id not in self._node.state.nodes:
            raise UnavailableError("this node has not joined its cluster yet", "exo node show")
        if mismatched := [peer for peer in alive if peer["version"] != __version__]:
            versions = ", ".join(f"{_named(peer)} runs {peer['version']}" for peer in mismatched)
            raise ConflictError(
                f"all nodes must run the same version: this node runs {__version__}, {versions}", "exo node list"
            )
        if away:
            names = ", ".join(map(_named, away))
            raise ConflictError(
                f"unreachable nodes would be locked out and must leave and rejoin: {names}",
                "exo cluster rotate --yes",
                code="away",
            )

    async def _offer(self, items: list[Item], secret: Secret, tell: Tell) -> None:
        """Stage the secret on this node and all peers. If any fails, roll back and raise UnavailableError."""
        abort_params: Params = {"by": self._node.node_id}
        prepare_params = {**abort_params, "secret": secret.text}
        # Probe first: an unreachable peer may have committed an interrupted rotation, whose staged secret must not be
        # overwritten.
        if not (errors := await self._faults(items, "node", {})):
            await self.keep(prepare_params, tell)
            is_prepared = False
            try:
                errors = await self._faults(items, "keep_secret", prepare_params)
                is_prepared = not errors
            finally:
                if not is_prepared:  # also roll back on cancellation
                    with trio.move_on_after(TAKE_SECONDS, shield=True):
                        await self.keep(abort_params, tell)
                        await self._faults(items, "keep_secret", abort_params)
        if errors:
            reason = "".join(
                f"\n  {_named(peer)}: {errors[key]}" for peer in items if (key := peer["node_id"]) in errors
            )
            raise UnavailableError(
                f"the secret was not rotated because some nodes did not accept the new one{reason}", "exo node list"
            )

    async def _faults(self, items: list[Item], method: str, params: Params) -> dict[object, str]:
        """Call a method on the peers concurrently and return the error messages by node ID."""
        errors = dict[object, str]()

        async def ask(node_id: object, address: str) -> None:
            try:
                await answer_of(self._node, address, method, params)
            except ExoError as error:
                errors[node_id] = error.message

        async with trio.open_nursery() as nursery:
            for peer in items:
                nursery.start_soon(ask, peer["node_id"], cast("list[str]", peer["addresses"])[0])
        return errors

    async def _late(self, items: list[Item], wanted: Params) -> list[Item]:
        """Retry the commit under the new secret and return the peers that do not confirm in time."""
        with trio.move_on_after(BACK_SECONDS):
            while errors := await self._faults(items, "take_secret", wanted):
                items = [peer for peer in items if peer["node_id"] in errors]
                await trio.sleep(_ANSWERED_SECONDS)
            return []
        return items

    # Participant

    async def keep(self, params: Params, _tell: Tell) -> Item:
        """Stage `secret` for the coordinator node `by`, or discard the staged secret if none is given."""
        coordinator, secret, file = text(params, "by") or "", text(params, "secret"), self._node.paths.next_secret
        if coordinator != self._offered_by[0] and self._is_offered:
            raise ConflictError("another node is already rotating the cluster secret", "exo cluster show")
        if secret is None:
            file.unlink(missing_ok=True)
            self._offered_at = float("-inf")
        else:
            keep_secret(file, parse_secret(secret))
            self._offered_by, self._offered_at = (coordinator, self._incarnation(coordinator)), trio.current_time()
        return {}

    @property
    def _is_offered(self) -> bool:
        """Whether the last coordinator may still commit: it prepared recently and was not lost or restarted since."""
        coordinator, incarnation = self._offered_by
        is_recent = trio.current_time() - self._offered_at < OFFER_SECONDS
        return is_recent and incarnation == self._incarnation(coordinator)

    def _incarnation(self, node_id: str) -> int | None:
        """Return a peer's incarnation, or None if it is not alive."""
        membership = self._node.replica.membership
        return membership.heard[node_id].incarnation if membership.lives(node_id, trio.current_time()) else None

    async def take(self, params: Params, _tell: Tell) -> Item:
        """Activate the staged secret that matches `fingerprint`, unless it is already active."""
        fingerprint, node = text(params, "fingerprint"), self._node
        if node.secret is None or node.secret.fingerprint != fingerprint:
            staged = read_secret(node.paths.next_secret)
            if staged is None or staged.fingerprint != fingerprint:
                raise ConflictError("this node did not receive the new secret", "exo cluster leave")
            self._nursery.start_soon(self._take_soon, staged)
        return {}

    async def _take_soon(self, secret: Secret) -> None:
        await trio.sleep(_ANSWERED_SECONDS)
        self._take(secret)
        self._node.forget_lost_peers()

    def _take(self, secret: Secret) -> None:
        """Replace the secret file with the staged one and rekey the node."""
        node = self._node
        if node.secret == secret:
            return
        try:
            node.paths.next_secret.replace(node.paths.secret)
        except OSError as error:
            _LOG.error("cannot write the new cluster secret: %s", error)
            return
        self._offered_at = float("-inf")
        node.rekey(secret)
        _LOG.info("rotated the cluster secret (fingerprint %s)", secret.fingerprint)

    async def _look(self) -> None:
        """Periodically check whether a peer committed the staged secret, and activate it if so."""
        while True:
            await trio.sleep(LOOK_SECONDS)
            with suppress(ExoError):
                staged = read_secret(self._node.paths.next_secret)
                if staged is not None and await self._is_taken(staged):
                    self._take(staged)

    async def _is_taken(self, secret: Secret) -> bool:
        """Return whether any unreachable peer accepts a connection with `secret`."""
        node, now, accepting = self._node, trio.current_time(), list[str]()
        membership = node.replica.membership
        addresses = read_peers(peers_file(node.paths)).addresses | membership.addresses(node.state, node.node_id)

        async def ask(address: str) -> None:
            with suppress(ValueError):
                probes = await trio.to_thread.run_sync(reached, address, secret, abandon_on_cancel=True)
                if probes[0]["state"] == WELL:
                    accepting.append(address)

        async with trio.open_nursery() as nursery:
            for node_id, address in addresses.items():
                if not membership.lives(node_id, now):
                    nursery.start_soon(ask, address)
        return bool(accepting)


def _named(item: Item) -> str:
    return f"{item['name']} ({item['node_id']})"
