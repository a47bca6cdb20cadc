"""Ruling: who is master, where people have a say in it.

Joining: what a node answers about its cluster as a whole, who is let into it, and who has left it for good.

Draining: nodes that are to be left, and how far that is. The master does it; who asks only looks on.

Breaking off ends nothing: the node stays cordoned, and what is there goes on moving.
"""

import os
from typing import TYPE_CHECKING

import trio

from exo_cli.engine.core.errors import ConflictError, InfeasibleError, UnavailableError, WaitTimeoutError
from exo_cli.engine.core.ids import instance_id_in
from exo_cli.engine.core.protocol.commands import CordonNode, PromoteNode, ReportSilence, UncordonNode
from exo_cli.engine.core.protocol.invitation import Handover
from exo_cli.engine.core.protocol.views import Item
from exo_cli.engine.core.scheduler.drainer import Hindrance, hindrances
from exo_cli.engine.net.addresses import join_address, split_address
from exo_cli.engine.net.pairing import Door
from exo_cli.engine.rpc.context import ClusterView, NodeAdmin
from exo_cli.engine.rpc.handlers.instances import Wishes
from exo_cli.engine.rpc.params import chosen, chosen_node, seconds, text
from exo_cli.engine.rpc.server import Method, Params, Tell
from exo_cli.engine.rpc.views import link_item, no_master, node_items

if TYPE_CHECKING:
    from exo_cli.engine.core.protocol.messages import Answer


ENDING_SECONDS = 30.0
"""What was told to end has so long for it."""


class Draining:
    """Methods about cordons."""

    def __init__(self, node: ClusterView, wishes: Wishes) -> None:
        """The wishes go the way of all others."""
        self._node, self._wishes = node, wishes

    def methods(self) -> dict[str, Method]:
        """By the names that clients ask for."""
        return {"drain": self.drain, "uncordon": self.uncordon}

    async def uncordon(self, params: Params, _tell: Tell) -> Item:
        """`node_id` (or a name); the result's item is that node, and `changed` says whether it was cordoned."""
        node_id = self._named(params)
        answer = await self._wishes.submit(UncordonNode(node_id=node_id), params)
        await self._wishes.followed(answer)
        return self._result(node_id, answer)

    async def drain(self, params: Params, tell: Tell) -> Item:
        """`node_id` (or a name), `timeout_seconds`, `force`; tells `cordoned` with the node, then `progress`.

        The result's item is that node once nothing is left there. `force`: what is there after the time ends, whoever
        still looks on. Raises WaitTimeoutError, or InfeasibleError where waiting would not help, with what is left.
        """
        node_id, timeout, force = self._named(params), seconds(params, 600.0), bool(params.get("force"))
        wish = CordonNode(node_id=node_id, ends_after_seconds=timeout if force else None)
        answer = await self._wishes.submit(wish, params)
        await self._wishes.followed(answer)
        await tell({"type": "cordoned", "item": self._result(node_id, answer)["item"]})
        with trio.move_on_after(timeout + ENDING_SECONDS * force):
            await self._emptied(node_id, tell, is_patient=force)
            return self._result(node_id, answer)
        left = hindrances(self._node.state, node_id)
        raise WaitTimeoutError(
            _told(f"after {timeout:g} s node {node_id} is cordoned, and not empty yet", left),
            f"exo node drain {node_id}  # waits on",
            f"exo node drain {node_id} --force --timeout 0  # ends what is left",
            details={"left": list(map(_item, left))},
        )

    async def _emptied(self, node_id: str, tell: Tell, *, is_patient: bool) -> None:
        """Until no runner is left on a node."""
        seen, told = set[str](), list[Item]()
        index = -1
        while True:
            state = self._node.state
            if index != state.index:
                index, left = state.index, hindrances(state, node_id)
                seen |= {each.instance.instance_id for each in left}
                gone = seen - state.instances.keys()
                if not left and not any(instance_id_in(each) in gone for each in state.runners):
                    return
                if left and all(each.lasts for each in left) and not is_patient:
                    raise _stuck(node_id, left)
                if (items := list(map(_item, left))) != told:
                    told = items
                    for item in items:
                        await tell({"type": "progress", "item": item})
            await self._node.wait_changed(1.0)

    def _named(self, params: Params) -> str:
        """The node that is meant; one that is cordoned and away has only its id."""
        items = node_items(self._node)
        away = self._node.state.cordons.keys() - {item["node_id"] for item in items}
        items += [{"node_id": each, "name": each} for each in sorted(away)]
        wanted = text(params, "node_id") or ""
        return str(chosen_node(wanted, items)["node_id"])

    def _result(self, node_id: str, answer: "Answer") -> Item:
        known = next((item for item in node_items(self._node) if item["node_id"] == node_id), {"node_id": node_id})
        return {"revision": self._node.state.index, "item": {**known, "changed": answer.changed}}


def _item(left: Hindrance) -> Item:
    """As `progress` has it."""
    instance = left.instance
    return {
        "instance_id": instance.instance_id,
        "model": instance.model_card.model_id,
        "status": "moving" if not left.lasts else "stays",
        "progress": left.why,
    }


def _stuck(node_id: str, left: list[Hindrance]) -> InfeasibleError:
    return InfeasibleError(
        _told(f"node {node_id} is cordoned, and not everything there can move", left),
        f"exo node drain {node_id} --force --timeout 0  # ends what is left",
        f"exo node uncordon {node_id}",
        details={"left": list(map(_item, left))},
    )


def _told(what: str, left: list[Hindrance]) -> str:
    lines = (f"{each.instance.instance_id} ({each.instance.model_card.model_id}) {each.why}" for each in left)
    return "\n  ".join([what, *lines])


_ADDRESSES = 32
_LOOPBACK = {"127.0.0.1", "::1"}
_BEGIN_SECONDS = 5.0


class Joining:
    """Methods about the cluster and who belongs to it."""

    def __init__(self, node: NodeAdmin, nursery: trio.Nursery, wishes: Wishes) -> None:
        """The door stands in the nursery, from the first invitation on."""
        self._node, self._nursery, self._wishes = node, nursery, wishes
        self._door: Door | None = None

    def methods(self) -> dict[str, Method]:
        """By the names that clients ask for."""
        return {"cluster": self.cluster, "invite": self.invite, "dismiss": self.dismiss, "stop": self.stop}

    async def cluster(self, _params: Params, _tell: Tell) -> Item:
        """Nothing asked for; the result's item is the cluster: its nodes, its secret's fingerprint, who may join."""
        secret, state = self._node.secret, self._node.state
        item: Item = {
            "cluster_id": state.cluster_id or None,
            "fingerprint": secret.fingerprint if secret else None,
            "master": state.master or None,
            **{key: value for key, value in link_item(self._node).items() if key in {"phase", "master_address"}},
            "nodes": node_items(self._node),
            "invitation": self._invitation(),
            "refused": self._door.refused if self._door else 0,
        }
        return {"revision": state.index, "item": item}

    async def invite(self, _params: Params, _tell: Tell) -> Item:
        """Nothing asked for; the result's item has the `code` that lets one machine in, and where it is to knock."""
        if self._node.secret is None:
            raise ConflictError(
                "this node belongs to no cluster that a machine can join with a code",
                "exo node stop && exo cluster init",
            )
        with trio.move_on_after(_BEGIN_SECONDS):
            while not self._node.state.cluster_id:  # it began a moment ago
                await self._node.wait_changed(0.5)
        if fault := no_master(self._node):
            raise fault
        if self._door is None:
            self._door = Door(self._nursery, self._handover, self._node.count_dropped)
        invitation = await self._door.invite(self._bound)
        return {
            "revision": self._node.state.index,
            "item": {"code": invitation.code.said, **(self._invitation() or {})},
        }

    async def dismiss(self, params: Params, _tell: Tell) -> Item:
        """`node_id` of a node that has left for good; its instances end now, and not when its silence is noticed."""
        nodes = node_items(self._node)
        item = chosen(text(params, "node_id") or "", nodes, ("node_id",), "node", "exo node list")
        await self._wishes.submit(ReportSilence(node_id=str(item["node_id"]), reason="left"), params)
        return {"revision": self._node.state.index, "item": item}

    async def stop(self, _params: Params, _tell: Tell) -> Item:
        """Nothing asked for; the node begins to stop, the result has its `pid`."""
        self._node.request_stop()
        return {"pid": os.getpid()}

    @property
    def _host(self) -> str:
        """Where others reach this machine."""
        return split_address(self._node.address)[0]

    @property
    def _bound(self) -> str:
        """Where the door listens: on the interfaces that the node does, which may be all."""
        if self._node.options.listen is not None:
            return split_address(self._node.options.listen)[0]
        return self._host if self._host in _LOOPBACK else "0.0.0.0"

    def _invitation(self) -> Item | None:
        """The one that is open, without its code."""
        if self._door is None or self._door.port is None or (invitation := self._door.invitation) is None:
            return None
        return {
            "address": join_address(self._host, self._door.port),
            "seconds_left": round(invitation.ends_at - trio.current_time()),
            "tries_left": invitation.tries,
        }

    def _handover(self) -> Handover:
        secret, state = self._node.secret, self._node.state
        assert secret is not None, "nobody is invited without one"
        others = (node.facts.addresses[:1] for name, node in state.nodes.items() if name != self._node.node_id)
        return Handover(
            secret=secret.text,
            cluster_id=state.cluster_id,
            port=split_address(self._node.address)[1],
            addresses=tuple(address for each in others for address in each)[:_ADDRESSES],
        )


class Ruling:
    """Methods about the master."""

    def __init__(self, node: ClusterView, wishes: Wishes) -> None:
        """The wishes go the way of all others."""
        self._node, self._wishes = node, wishes

    def methods(self) -> dict[str, Method]:
        """By the names that clients ask for."""
        return {"promote": self.promote}

    async def promote(self, params: Params, tell: Tell) -> Item:
        """`node_id` (or a name), `timeout_seconds`; tells `progress`, results in that node, which is the master now."""
        wanted, timeout = text(params, "node_id") or "", seconds(params, 15.0)
        item = chosen_node(wanted, node_items(self._node))
        node_id, changed = str(item["node_id"]), "unchanged" if item["master"] else "changed"
        await self._wishes.submit(PromoteNode(node_id=node_id), params)
        await tell({"type": "progress", "item": {"model": item["name"], "status": "takes over"}})
        with trio.move_on_after(timeout):
            while self._node.state.master != node_id:
                if node_id not in self._node.state.nodes:
                    raise UnavailableError(f"node {node_id} was lost before it took over", "exo node list")
                await self._node.wait_changed(0.5)
            (item,) = [each for each in node_items(self._node) if each["node_id"] == node_id]
            return {"revision": self._node.state.index, "item": {**item, "changed": changed}}
        master = self._node.state.master
        raise WaitTimeoutError(
            f"after {timeout:g} s node {master} is still the master; {node_id} takes over as soon as it can",
            f"exo cluster promote {master}  # it stays the master",
        )
