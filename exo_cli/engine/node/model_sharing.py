"""Sharing model files between nodes: who lacks some asks the cluster first, and the hub for what nobody has.

The bytes go through the data sockets, a piece at a time, and no faster than a node can give beside its work. They are
proved by size and hash as those of the hub are; which files a commit has is believed of any node of the cluster.
`core/sharing.py` says whom to ask, and whose turn it is to ask the hub.

Taking a model from other nodes: ask all what they have, take what is more than is here, and ask again.

It ends when all is here that can be taken, or when it is this node's turn to ask the hub. Whatever goes wrong on the
way only costs time: what has come stays, and the hub is asked for the rest.
"""

import logging
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import trio

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.models.weight_files import Need
from exo_cli.engine.core.protocol.messages import WAIT_SECONDS, GetModel, GetPiece, Message, ModelParts, Piece
from exo_cli.engine.core.protocol.model_sharing import Offer, Others
from exo_cli.engine.core.state import State
from exo_cli.engine.store.catalogue import repository_of
from exo_cli.engine.store.hub.client import rising
from exo_cli.engine.store.manifest import Manifest, manifest_in, read_manifest
from exo_cli.engine.store.models import ModelStore, need_of
from exo_cli.engine.store.peer_transfer import PIECE_BYTES, Taking, comparable, here_of

ASK_SECONDS = 5.0
PIECE_SECONDS = 15.0
# How many nodes are asked in a second what they have.
_ASKED_PER_SECOND = 10
_LOG = logging.getLogger(__name__)

AskNode = Callable[[str, Message, float], Awaitable[Message]]


@dataclass(slots=True)
class Taker:
    """What is needed of a model, on its way from other nodes. `addresses()` says where they are, by id."""

    store: ModelStore
    card: ModelCard
    need: Need
    others: Others
    ask: AskNode
    addresses: Callable[[], Mapping[str, str]]
    on_progress: Callable[[int, int], None]
    _listed: Manifest | None = None
    _wanted: Manifest | None = None
    _taking: Taking | None = None

    async def run(self) -> None:
        """See the module."""
        try:
            await self._run()
        except OSError as error:
            # Who fetches from the hub meets the same, and knows how to say it.
            _LOG.info("nothing more of %s is taken from other nodes: %s", self.card.model_id, error)
        finally:
            if self._taking is not None:
                self._taking.close()

    async def _run(self) -> None:
        while addresses := self.addresses():
            here = await trio.to_thread.run_sync(self._here)
            if self._wanted is not None and not self._lacking(here):
                return
            self.others.begin_round()
            told = await self._ask_all(addresses)
            if not told:
                return
            # From here to the decision nothing is waited for: it is right for what was just told.
            now = trio.current_time()
            self.others.hear({node_id: self._offer(said) for node_id, said in told.items()}, now)
            if self._sources(here):
                here = await self._take_all(addresses)
            elif self.others.is_our_turn(now, self._lacking(here) if self._wanted else ()):
                return
            if self._wanted is None or self._lacking(here):
                await trio.sleep(len(addresses) / _ASKED_PER_SECOND)

    def _here(self) -> Mapping[str, int]:
        """What has come of each file, as far as it is known which there are."""
        if self._taking is not None:
            return self._taking.here
        folder = self.store.folder_for(self.card)
        if begun := read_manifest(folder):
            self._learn(begun)
        return here_of(folder, self._wanted) if self._wanted else {}

    def _learn(self, manifest: Manifest) -> bool:
        """Whether a manifest is of the commit that is meant. The first that is says which files there are."""
        repository = repository_of(self.card.model_id).partition("@")[0]
        if (manifest.repository, manifest.commit) != (repository, self.card.commit):
            return False
        if self._listed is None:
            self._listed, self._wanted = manifest, manifest.part(self.need)
        return True

    def _lacking(self, here: Mapping[str, int]) -> list[str]:
        """The files that others could give: without a hash nothing proves them, and only the hub is asked."""
        assert self._wanted is not None, "asked only once it is known"
        files = self._wanted.files.items()
        return [file for file, size in files if here.get(file, 0) < size and self._wanted.proves(file)]

    # Asking ----------------------------------------------------------------------------------------------------------

    async def _ask_all(self, addresses: Mapping[str, str]) -> dict[str, ModelParts]:
        """What those say who can be reached and share."""
        assert self.card.commit is not None, "no other card is shared"
        question = GetModel(model_id=self.card.model_id, commit=self.card.commit, waits=self.others.doing == "waiting")
        told = dict[str, ModelParts]()

        async def ask(node_id: str, address: str) -> None:
            with suppress(trio.BrokenResourceError, trio.TooSlowError):
                if isinstance(said := await self.ask(address, question, ASK_SECONDS), ModelParts):
                    told[node_id] = said

        async with trio.open_nursery() as nursery:
            for node_id, address in addresses.items():
                nursery.start_soon(ask, node_id, address)
        return told

    def _offer(self, said: ModelParts) -> Offer:
        """What another node has. Also of files that are not wanted here: that they grow shows that it gets on."""
        theirs = manifest_in(said.manifest)
        if theirs is None or not self._learn(theirs):
            return Offer(said.doing, {})
        assert self._listed is not None, "it learnt of one"
        wants = None
        if said.doing != "nothing":  # of who has not begun yet nobody knows what it will want
            wants = frozenset(self._listed.part(Need(range(*said.layers) if said.layers else None)).files)
        return Offer(said.doing, comparable(self._listed, theirs, said.here), wants)

    # Taking ----------------------------------------------------------------------------------------------------------

    def _sources(self, here: Mapping[str, int]) -> dict[str, tuple[str, int]]:
        """From whom to take which files, small ones first, and how much that node has."""
        if self._wanted is None:
            return {}
        files = sorted(self._lacking(here), key=self._wanted.files.__getitem__)
        return {file: source for file in files if (source := self.others.source(file, here.get(file, 0)))}

    async def _take_all(self, addresses: Mapping[str, str]) -> Mapping[str, int]:
        """Take what was offered; what is here then."""
        assert self._listed is not None, "there are sources"
        assert self._wanted is not None, "there are sources"
        if self._taking is None:
            folder = self.store.folder_for(self.card)
            self._taking = await trio.to_thread.run_sync(Taking, folder, self._listed, self.need)
            _LOG.info("%s comes from other nodes, as far as they have it", self.card.model_id)
        for file, (node_id, offered) in self._sources(self._taking.here).items():
            if not await self._take(self._taking, self._wanted, file, addresses[node_id], offered):
                self.others.failed(node_id, file)
        return self._taking.here

    async def _take(self, taking: Taking, wanted: Manifest, file: str, address: str, offered: int) -> bool:
        """Take what was offered of a file. False when the node is to blame that it did not come, or is wrong."""
        await trio.to_thread.run_sync(taking.open, file)
        began = taking.here[file]
        while (start := taking.here[file]) < offered:
            question = GetPiece(model_id=self.card.model_id, commit=wanted.commit, file=file, start=start)
            try:
                said = await self.ask(address, question, PIECE_SECONDS)
            except (trio.BrokenResourceError, trio.TooSlowError):
                return start > began
            heard_at = trio.current_time()
            if not isinstance(said, Piece) or len(said.content) < min(PIECE_BYTES, offered - start):
                return False
            if not await trio.to_thread.run_sync(taking.add, file, said.content):
                return False
            self.on_progress(sum(taking.here.values()), wanted.total_bytes)
            await trio.sleep_until(heard_at + said.wait_seconds)
        return True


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
