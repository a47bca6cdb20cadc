"""Peer-to-peer model transfer: download from the cluster first, and from the hub only what no peer has.

Files move in rate-limited pieces over the data sockets and are verified by size and hash. A manifest from any cluster
member is trusted. `core.protocol.model_sharing` selects the sources and the node that downloads from the hub.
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
_ASKED_PER_SECOND = 10
_LOG = logging.getLogger(__name__)

AskNode = Callable[[str, Message, float], Awaitable[Message]]


@dataclass(slots=True)
class Taker:
    """Downloads the needed files of a model from peers. `addresses()` maps their node IDs to addresses."""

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
        """Query peers and download in rounds, until done or until it is this node's turn to use the hub.

        Failures only cost time: received data is kept, and the hub supplies the rest.
        """
        try:
            await self._run()
        except OSError as error:
            # The hub download will hit the same error and report it properly.
            _LOG.info("stopped downloading %s from peers: %s", self.card.model_id, error)
        finally:
            if self._taking is not None:
                self._taking.close()

    async def _run(self) -> None:
        while addresses := self.addresses():
            local_sizes = await trio.to_thread.run_sync(self._here)
            if self._wanted is not None and not self._lacking(local_sizes):
                return
            self.others.begin_round()
            responses = await self._ask_all(addresses)
            if not responses:
                return
            # No await between here and the decision, so that it reflects these responses.
            now = trio.current_time()
            self.others.hear({node_id: self._offer(response) for node_id, response in responses.items()}, now)
            if self._sources(local_sizes):
                local_sizes = await self._take_all(addresses)
            elif self.others.is_our_turn(now, self._lacking(local_sizes) if self._wanted else ()):
                return
            if self._wanted is None or self._lacking(local_sizes):
                await trio.sleep(len(addresses) / _ASKED_PER_SECOND)

    def _here(self) -> Mapping[str, int]:
        """Return the downloaded bytes per file; empty until the manifest is known."""
        if self._taking is not None:
            return self._taking.here
        directory = self.store.folder_for(self.card)
        if manifest := read_manifest(directory):
            self._learn(manifest)
        return here_of(directory, self._wanted) if self._wanted else {}

    def _learn(self, manifest: Manifest) -> bool:
        """Return whether a manifest matches the card's commit, adopting the first one that does."""
        repository = repository_of(self.card.model_id).partition("@")[0]
        if (manifest.repository, manifest.commit) != (repository, self.card.commit):
            return False
        if self._listed is None:
            self._listed, self._wanted = manifest, manifest.part(self.need)
        return True

    def _lacking(self, here: Mapping[str, int]) -> list[str]:
        """Return the incomplete files that peers may supply. Files without a checksum come only from the hub."""
        assert self._wanted is not None, "the manifest must be known"
        files = self._wanted.files.items()
        return [file for file, size in files if here.get(file, 0) < size and self._wanted.proves(file)]

    # Peer queries

    async def _ask_all(self, addresses: Mapping[str, str]) -> dict[str, ModelParts]:
        """Return the inventory of each reachable peer that shares models, by node ID."""
        assert self.card.commit is not None, "only models pinned to a commit are shared"
        request = GetModel(model_id=self.card.model_id, commit=self.card.commit, waits=self.others.doing == "waiting")
        responses = dict[str, ModelParts]()

        async def ask(node_id: str, address: str) -> None:
            with suppress(trio.BrokenResourceError, trio.TooSlowError):
                if isinstance(response := await self.ask(address, request, ASK_SECONDS), ModelParts):
                    responses[node_id] = response

        async with trio.open_nursery() as nursery:
            for node_id, address in addresses.items():
                nursery.start_soon(ask, node_id, address)
        return responses

    def _offer(self, said: ModelParts) -> Offer:
        """Convert a peer's inventory to an offer. Unneeded files are included, as their growth shows progress."""
        peer_manifest = manifest_in(said.manifest)
        if peer_manifest is None or not self._learn(peer_manifest):
            return Offer(said.doing, {})
        assert self._listed is not None, "a manifest was accepted"
        needed_files = None
        if said.doing != "nothing":  # a peer's needs are unknown until it starts
            needed_files = frozenset(self._listed.part(Need(range(*said.layers) if said.layers else None)).files)
        return Offer(said.doing, comparable(self._listed, peer_manifest, said.here), needed_files)

    # Transfer

    def _sources(self, here: Mapping[str, int]) -> dict[str, tuple[str, int]]:
        """Map each missing file, smallest first, to a source node ID and the bytes available there."""
        if self._wanted is None:
            return {}
        files = sorted(self._lacking(here), key=self._wanted.files.__getitem__)
        return {file: source for file in files if (source := self.others.source(file, here.get(file, 0)))}

    async def _take_all(self, addresses: Mapping[str, str]) -> Mapping[str, int]:
        """Download the offered files and return the new local sizes."""
        assert self._listed is not None, "sources imply a manifest"
        assert self._wanted is not None, "sources imply a manifest"
        if self._taking is None:
            directory = self.store.folder_for(self.card)
            self._taking = await trio.to_thread.run_sync(Taking, directory, self._listed, self.need)
            _LOG.info("downloading available files of %s from peers", self.card.model_id)
        for file, (node_id, offered_bytes) in self._sources(self._taking.here).items():
            if not await self._take(self._taking, self._wanted, file, addresses[node_id], offered_bytes):
                self.others.failed(node_id, file)
        return self._taking.here

    async def _take(self, taking: Taking, wanted: Manifest, file: str, address: str, offered: int) -> bool:
        """Download a file up to `offered_bytes`. Return False if the peer sent no data or bad data."""
        await trio.to_thread.run_sync(taking.open, file)
        initial_bytes = taking.here[file]
        while (start := taking.here[file]) < offered:
            request = GetPiece(model_id=self.card.model_id, commit=wanted.commit, file=file, start=start)
            try:
                response = await self.ask(address, request, PIECE_SECONDS)
            except (trio.BrokenResourceError, trio.TooSlowError):
                return start > initial_bytes
            received_at = trio.current_time()
            if not isinstance(response, Piece) or len(response.content) < min(PIECE_BYTES, offered - start):
                return False
            if not await trio.to_thread.run_sync(taking.add, file, response.content):
                return False
            self.on_progress(sum(taking.here.values()), wanted.total_bytes)
            await trio.sleep_until(received_at + response.wait_seconds)
        return True


GIVEN_BYTES_PER_SECOND = 200e6
LINK_PART = 0.75
_LOOK_SECONDS = 0.25


class SharingStore(ModelStore):
    """A model store that serves its files to peers and prefers peers to the hub."""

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
        """`request_peer(address, message, timeout)` sends a request to a peer's data socket."""
        super().__init__(models, environment, trusts_code=trusts_code, conversions=conversions)
        self._node_id, self._ask, self._state = node_id, ask, state
        self._wanted = dict[tuple[str, str], Others]()
        self._free_at = 0.0

    # Upload

    async def answer(self, source: str, body: GetModel | GetPiece) -> Message:
        """Serve a peer's request for a model inventory or a file piece. Pieces carry a rate-limiting delay."""
        received_at, coordinator = trio.current_time(), self._wanted.get((body.model_id, body.commit))
        activity, layers = (coordinator.doing, coordinator.layers) if coordinator else ("nothing", None)
        layer_range = (layers.start, layers.stop) if layers else None
        if coordinator and isinstance(body, GetModel) and body.waits:
            coordinator.wanted_by(source)
        parts = await trio.to_thread.run_sync(self.parts, body.model_id, body.commit)
        if parts is None:
            return ModelParts(doing=activity, layers=layer_range) if isinstance(body, GetModel) else Piece()
        if isinstance(body, GetModel):
            local_sizes = await trio.to_thread.run_sync(parts.here)
            return ModelParts(doing=activity, layers=layer_range, manifest=parts.told, here=local_sizes)
        content = await trio.to_thread.run_sync(parts.read, body.file, body.start)
        self._free_at = max(received_at, self._free_at) + len(content) / self._bytes_per_second()
        delay_seconds = self._free_at - trio.current_time()
        return Piece(content=content, wait_seconds=min(WAIT_SECONDS, max(0.0, delay_seconds)))

    def _bytes_per_second(self) -> float:
        """Return the total upload rate limit, which leaves bandwidth and CPU for inference."""
        local_node = self._state().nodes.get(self._node_id)
        megabits = local_node.facts.link_megabits if local_node else None
        return min(GIVEN_BYTES_PER_SECOND, (megabits or float("inf")) * 1e6 / 8 * LINK_PART)

    # Download

    async def fetch(
        self, card: ModelCard, on_progress: Callable[[int, int], None], layers: range | None = None
    ) -> Path:
        """Download the needed files from peers where available, and the rest from the hub."""
        if card.source != "hub" or card.commit is None or (card.own_code and not self._trusts_code):
            return await super().fetch(card, on_progress, layers)
        key, on_progress = (card.model_id, card.commit), rising(on_progress)
        while key in self._wanted:  # another local task is downloading this model
            on_progress(*await trio.to_thread.run_sync(self.here, card, layers))
            await trio.sleep(_LOOK_SECONDS)
        started_at, is_offline = trio.current_time(), self.is_offline
        coordinator = self._wanted[key] = Others(self._node_id, started_at, is_offline=is_offline, layers=layers)
        try:
            if await trio.to_thread.run_sync(self.find, card, layers) is None:
                need = need_of(card, layers)
                await Taker(self, card, need, coordinator, self._ask, self._addresses, on_progress).run()
                coordinator.doing = "fetching"
            return await super().fetch(card, on_progress, layers)
        finally:
            del self._wanted[key]

    def _addresses(self) -> dict[str, str]:
        return {
            node_id: node.facts.addresses[0]
            for node_id, node in self._state().nodes.items()
            if node.facts.addresses and node_id != self._node_id
        }
