"""Rotating: giving the cluster another secret while everything goes on.

In two steps. Each node keeps the new secret beside its own; when all have it, each takes it, and lets nobody in with
the one before. A node that is cut off or killed in between has both: it looks whether a node that it misses lets it in
with the new one. Only who has taken it does that, so then this node takes it, too.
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
OFFER_SECONDS = 30.0  # so long no other node may offer another one
_ANSWERED_SECONDS = 0.1  # an answer has left by then, and its connection may end
_LOG = logging.getLogger(__name__)


class Rotating:
    """Methods about the secret of the cluster."""

    def __init__(self, node: NodeAdmin, nursery: trio.Nursery) -> None:
        """A node with a secret looks from now on, in the nursery, whether the others have taken another one."""
        self._node, self._nursery = node, nursery
        self._offered_by: tuple[str, int | None] = ("", None)
        self._offered_at = float("-inf")
        if node.secret is not None:
            nursery.start_soon(self._look)

    def methods(self) -> dict[str, Method]:
        """By the names that clients and other nodes ask for."""
        if self._node.secret is None:  # others of this machine do not make it one that the network reaches
            return {"rotate": self.rotate}
        return {"rotate": self.rotate, "keep_secret": self.keep, "take_secret": self.take}

    async def rotate(self, params: Params, _tell: Tell) -> Item:
        """`yes`: who is away may be left outside. The result's item names the `nodes` with the new secret, who is
        `late`, and who is `outside`.
        """
        node, secret = self._node, fresh_secret()
        alive, outside = await self._others()
        self._check(alive, [] if params.get("yes") is True else outside)
        await self._offer(alive, secret, _tell)
        wanted: Params = {"fingerprint": secret.fingerprint}
        # This node is not to stay behind for one that is silent, nor because nobody waits for the result any more.
        with trio.move_on_after(TAKE_SECONDS, shield=True):
            await self._faults(alive, "take_secret", wanted)
        self._take(secret)
        node.forget_lost_peers()
        late = await self._late(alive, wanted)
        item = {
            "cluster_id": node.state.cluster_id or None,
            **wanted,
            "nodes": [f"{node.name} ({node.node_id})", *(_named(each) for each in alive if each not in late)],
            "late": [_named(each) for each in late],
            "outside": [_named(each) for each in outside],
        }
        return {"revision": node.state.index, "item": item}

    async def _others(self) -> tuple[list[Item], list[Item]]:
        """Who is alive, and who is away: a node that is only late, or was not heard since this one slept, is not."""
        node, heard, end = self._node, self._node.replica.membership, trio.current_time() + LATE_SECONDS
        while True:
            now, others = trio.current_time(), [each for each in node_items(node) if each["node_id"] != node.node_id]
            alive = [each for each in others if heard.lives(str(each["node_id"]), now)]
            if len(alive) == len(others) or now >= end:
                break
            await trio.sleep(_ANSWERED_SECONDS)
        lost = await node.lost_peers()  # after ten seconds the list of nodes has them no more
        away = [each for each in others if each not in alive]
        return alive, away + [{"node_id": node_id, "name": name} for node_id, name in lost.items()]

    def _check(self, alive: list[Item], away: list[Item]) -> None:
        """Refuse before anything has changed. Raises ConflictError."""
        if self._node.secret is None:
            raise ConflictError("the node of this machine has no secret", "exo node stop && exo cluster init")
        if self._node.node_id not in self._node.state.nodes:
            raise UnavailableError("this node has not joined its cluster yet", "exo node show")
        if others := [each for each in alive if each["version"] != __version__]:
            what = ", ".join(f"{_named(each)} has {each['version']}" for each in others)
            raise ConflictError(
                f"all nodes have to be of one version: this one has {__version__}, {what}", "exo node list"
            )
        if away:
            names = ", ".join(map(_named, away))
            raise ConflictError(
                f"who is away is left outside, and has to leave and join again: {names}",
                "exo cluster rotate --yes",
                code="away",
            )

    async def _offer(self, items: list[Item], secret: Secret, tell: Tell) -> None:
        """Have this node and others keep a secret. Raises UnavailableError: not all did, and none does."""
        by: Params = {"by": self._node.node_id}
        offer = {**by, "secret": secret.text}
        # Who does not answer may have taken what the others still keep, when a rotation was cut short: it stays there.
        if not (faults := await self._faults(items, "node", {})):
            await self.keep(offer, tell)
            is_kept = False
            try:
                faults = await self._faults(items, "keep_secret", offer)
                is_kept = not faults
            finally:
                if not is_kept:  # also when nobody waits for the result any more
                    with trio.move_on_after(TAKE_SECONDS, shield=True):
                        await self.keep(by, tell)
                        await self._faults(items, "keep_secret", by)
        if faults:
            why = "".join(f"\n  {_named(each)}: {faults[key]}" for each in items if (key := each["node_id"]) in faults)
            raise UnavailableError(
                f"the secret is the one before, since not all nodes took another{why}", "exo node list"
            )

    async def _faults(self, items: list[Item], method: str, params: Params) -> dict[object, str]:
        """Ask nodes to do something: what is wrong with those that did not, by their ids."""
        faults = dict[object, str]()

        async def ask(node_id: object, address: str) -> None:
            try:
                await answer_of(self._node, address, method, params)
            except ExoError as error:
                faults[node_id] = error.message

        async with trio.open_nursery() as nursery:
            for each in items:
                nursery.start_soon(ask, each["node_id"], cast("list[str]", each["addresses"])[0])
        return faults

    async def _late(self, items: list[Item], wanted: Params) -> list[Item]:
        """Who of these nodes is not back, with the new secret, in time."""
        with trio.move_on_after(BACK_SECONDS):
            while faults := await self._faults(items, "take_secret", wanted):
                items = [each for each in items if each["node_id"] in faults]
                await trio.sleep(_ANSWERED_SECONDS)
            return []
        return items

    # Each node ---------------------------------------------------------------------------------------------------

    async def keep(self, params: Params, _tell: Tell) -> Item:
        """`secret`: what this node may have to take soon, or none after all; `by`: the node that gives it."""
        by, secret, file = text(params, "by") or "", text(params, "secret"), self._node.paths.next_secret
        if by != self._offered_by[0] and self._is_offered:
            raise ConflictError("another node gives the cluster a new secret just now", "exo cluster show")
        if secret is None:
            file.unlink(missing_ok=True)
            self._offered_at = float("-inf")
        else:
            keep_secret(file, parse_secret(secret))
            self._offered_by, self._offered_at = (by, self._incarnation(by)), trio.current_time()
        return {}

    @property
    def _is_offered(self) -> bool:
        """Whether a node may still have all take what it gave; not one that was lost, or began anew, meanwhile."""
        by, incarnation = self._offered_by
        is_recent = trio.current_time() - self._offered_at < OFFER_SECONDS
        return is_recent and incarnation == self._incarnation(by)

    def _incarnation(self, node_id: str) -> int | None:
        """That of another node that lives."""
        heard = self._node.replica.membership
        return heard.heard[node_id].incarnation if heard.lives(node_id, trio.current_time()) else None

    async def take(self, params: Params, _tell: Tell) -> Item:
        """`fingerprint` of the secret that this node is to have: the one that it keeps, or has already."""
        wanted, node = text(params, "fingerprint"), self._node
        if node.secret is None or node.secret.fingerprint != wanted:
            kept = read_secret(node.paths.next_secret)
            if kept is None or kept.fingerprint != wanted:
                raise ConflictError("this node was not given that secret", "exo cluster leave")
            self._nursery.start_soon(self._take_soon, kept)
        return {}

    async def _take_soon(self, secret: Secret) -> None:
        await trio.sleep(_ANSWERED_SECONDS)
        self._take(secret)
        self._node.forget_lost_peers()

    def _take(self, secret: Secret) -> None:
        """Have the secret that was kept, from now on."""
        node = self._node
        if node.secret == secret:
            return
        try:
            node.paths.next_secret.replace(node.paths.secret)
        except OSError as error:
            _LOG.error("the new secret of the cluster cannot be written: %s", error)
            return
        self._offered_at = float("-inf")
        node.rekey(secret)
        _LOG.info("the cluster has a new secret, with the fingerprint %s", secret.fingerprint)

    async def _look(self) -> None:
        """Find out whether the others took what this node only keeps."""
        while True:
            await trio.sleep(LOOK_SECONDS)
            with suppress(ExoError):
                kept = read_secret(self._node.paths.next_secret)
                if kept is not None and await self._is_taken(kept):
                    self._take(kept)

    async def _is_taken(self, secret: Secret) -> bool:
        """Whether a node that this one misses lets it in with a secret."""
        node, now, found = self._node, trio.current_time(), list[str]()
        heard = node.replica.membership
        known = read_peers(peers_file(node.paths)).addresses | heard.addresses(node.state, node.node_id)

        async def ask(address: str) -> None:
            with suppress(ValueError):
                parts = await trio.to_thread.run_sync(reached, address, secret, abandon_on_cancel=True)
                if parts[0]["state"] == WELL:
                    found.append(address)

        async with trio.open_nursery() as nursery:
            for name, address in known.items():
                if not heard.lives(name, now):
                    nursery.start_soon(ask, address)
        return bool(found)


def _named(item: Item) -> str:
    return f"{item['name']} ({item['node_id']})"
