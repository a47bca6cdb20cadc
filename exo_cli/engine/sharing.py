"""Sharing model files between nodes: who lacks some asks the cluster first, and the hub for what nobody has.

The bytes go through the data sockets, a piece at a time, and no faster than a node can give beside its work. They are
proved by size and hash as those of the hub are; which files a commit has is believed of any node of the cluster.
`core/sharing.py` says whom to ask, and whose turn it is to ask the hub.
"""

from collections.abc import Callable, Mapping
from pathlib import Path

import trio

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.sharing import Others
from exo_cli.engine.core.state import State
from exo_cli.engine.core.wire import WAIT_SECONDS, GetModel, GetPiece, Message, ModelParts, Piece
from exo_cli.engine.store.hub_client import rising
from exo_cli.engine.store.models import ModelStore, need_of
from exo_cli.engine.taking import AskNode, Taker

GIVEN_BYTES_PER_SECOND = 200e6
LINK_PART = 0.75
_LOOK_SECONDS = 0.25


class SharingStore(ModelStore):
    """A store that asks other nodes before it asks the hub, and answers those that do."""

    def __init__(
        self,
        models: Path,
        node_id: str,
        ask: AskNode,
        state: Callable[[], State],
        environment: Mapping[str, str] | None = None,
        *,
        trusts_code: bool = False,
        conversions: Path | None = None,
    ) -> None:
        """`ask(address, message, timeout)` reaches another node's data socket; the rest as for any store."""
        super().__init__(models, environment, trusts_code=trusts_code, conversions=conversions)
        self._node_id, self._ask, self._state = node_id, ask, state
        self._wanted = dict[tuple[str, str], Others]()
        self._free_at = 0.0

    # Giving ----------------------------------------------------------------------------------------------------------

    async def answer(self, source: str, body: GetModel | GetPiece) -> Message:
        """What another node asks."""
        asked_at, others = trio.current_time(), self._wanted.get((body.model_id, body.commit))
        doing, layers = (others.doing, others.layers) if others else ("nothing", None)
        part = (layers.start, layers.stop) if layers else None
        if others and isinstance(body, GetModel) and body.waits:
            others.wanted_by(source)
        parts = await trio.to_thread.run_sync(self.parts, body.model_id, body.commit)
        if parts is None:
            return ModelParts(doing=doing, layers=part) if isinstance(body, GetModel) else Piece()
        if isinstance(body, GetModel):
            here = await trio.to_thread.run_sync(parts.here)
            return ModelParts(doing=doing, layers=part, manifest=parts.told, here=here)
        content = await trio.to_thread.run_sync(parts.read, body.file, body.start)
        self._free_at = max(asked_at, self._free_at) + len(content) / self._bytes_per_second()
        rest_seconds = self._free_at - trio.current_time()
        return Piece(content=content, wait_seconds=min(WAIT_SECONDS, max(0.0, rest_seconds)))

    def _bytes_per_second(self) -> float:
        """How much this node gives to all others together: the rest of its network and of a core is for answers."""
        own = self._state().nodes.get(self._node_id)
        megabits = own.facts.link_megabits if own else None
        return min(GIVEN_BYTES_PER_SECOND, (megabits or float("inf")) * 1e6 / 8 * LINK_PART)

    # Taking ----------------------------------------------------------------------------------------------------------

    async def fetch(
        self, card: ModelCard, on_progress: Callable[[int, int], None], layers: range | None = None
    ) -> Path:
        """Bring the files that are needed: from other nodes what they have, from the hub the rest."""
        if card.source != "hub" or card.commit is None or (card.own_code and not self._trusts_code):
            return await super().fetch(card, on_progress, layers)
        key, on_progress = (card.model_id, card.commit), rising(on_progress)
        while key in self._wanted:  # somebody else on this node brings it
            on_progress(*await trio.to_thread.run_sync(self.here, card, layers))
            await trio.sleep(_LOOK_SECONDS)
        begun_at, is_offline = trio.current_time(), self.is_offline
        others = self._wanted[key] = Others(self._node_id, begun_at, is_offline=is_offline, layers=layers)
        try:
            if await trio.to_thread.run_sync(self.find, card, layers) is None:
                need = need_of(card, layers)
                await Taker(self, card, need, others, self._ask, self._addresses, on_progress).run()
                others.doing = "fetching"
            return await super().fetch(card, on_progress, layers)
        finally:
            del self._wanted[key]

    def _addresses(self) -> dict[str, str]:
        return {
            node_id: node.facts.addresses[0]
            for node_id, node in self._state().nodes.items()
            if node.facts.addresses and node_id != self._node_id
        }
