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
from exo_cli.engine.core.models.weight_files import FileSelection
from exo_cli.engine.core.protocol.messages import (
    MAX_THROTTLE_SECONDS,
    FileChunk,
    GetFileChunk,
    GetModelInventory,
    Message,
    ModelInventory,
)
from exo_cli.engine.core.protocol.model_sharing import DownloadCoordinator, PeerInventory
from exo_cli.engine.core.state import State
from exo_cli.engine.store.catalogue import resolve_short_name
from exo_cli.engine.store.hub.client import monotonic_progress
from exo_cli.engine.store.manifest import Manifest, parse_manifest, read_manifest
from exo_cli.engine.store.models import ModelStore, file_selection
from exo_cli.engine.store.peer_transfer import TRANSFER_CHUNK_BYTES, TransferSink, resume_offsets, usable_peer_bytes

QUERY_TIMEOUT_SECONDS = 5.0
PIECE_TIMEOUT_SECONDS = 15.0
_QUERIES_PER_SECOND = 10
_LOG = logging.getLogger(__name__)

RequestPeer = Callable[[str, Message, float], Awaitable[Message]]


@dataclass(slots=True)
class PeerDownloader:
    """Downloads the needed files of a model from peers. `addresses()` maps their node IDs to addresses."""

    store: ModelStore
    card: ModelCard
    need: FileSelection
    coordinator: DownloadCoordinator
    request_peer: RequestPeer
    addresses: Callable[[], Mapping[str, str]]
    on_progress: Callable[[int, int], None]
    _full_manifest: Manifest | None = None
    _needed_manifest: Manifest | None = None
    _transfer: TransferSink | None = None

    async def run(self) -> None:
        """Query peers and download in rounds, until done or until it is this node's turn to use the hub.

        Failures only cost time: received data is kept, and the hub supplies the rest.
        """
        try:
            await self._run_rounds()
        except OSError as error:
            # The hub download will hit the same error and report it properly.
            _LOG.info("stopped downloading %s from peers: %s", self.card.model_id, error)
        finally:
            if self._transfer is not None:
                self._transfer.close()

    async def _run_rounds(self) -> None:
        while addresses := self.addresses():
            local_sizes = await trio.to_thread.run_sync(self._local_sizes)
            if self._needed_manifest is not None and not self._missing_files(local_sizes):
                return
            self.coordinator.begin_round()
            responses = await self._query_peers(addresses)
            if not responses:
                return
            # No await between here and the decision, so that it reflects these responses.
            now = trio.current_time()
            self.coordinator.update_inventories(
                {node_id: self._parse_offer(response) for node_id, response in responses.items()}, now
            )
            if self._select_sources(local_sizes):
                local_sizes = await self._download_files(addresses)
            elif self.coordinator.should_fetch_from_hub(
                now, self._missing_files(local_sizes) if self._needed_manifest else ()
            ):
                return
            if self._needed_manifest is None or self._missing_files(local_sizes):
                await trio.sleep(len(addresses) / _QUERIES_PER_SECOND)

    def _local_sizes(self) -> Mapping[str, int]:
        """Return the downloaded bytes per file; empty until the manifest is known."""
        if self._transfer is not None:
            return self._transfer.offsets
        directory = self.store.download_folder(self.card)
        if manifest := read_manifest(directory):
            self._accept_manifest(manifest)
        return resume_offsets(directory, self._needed_manifest) if self._needed_manifest else {}

    def _accept_manifest(self, manifest: Manifest) -> bool:
        """Return whether a manifest matches the card's commit, adopting the first one that does."""
        repository = resolve_short_name(self.card.model_id).partition("@")[0]
        if (manifest.repository, manifest.commit) != (repository, self.card.commit):
            return False
        if self._full_manifest is None:
            self._full_manifest, self._needed_manifest = manifest, manifest.select(self.need)
        return True

    def _missing_files(self, local_sizes: Mapping[str, int]) -> list[str]:
        """Return the incomplete files that peers may supply. Files without a checksum come only from the hub."""
        assert self._needed_manifest is not None, "the manifest must be known"
        files = self._needed_manifest.files.items()
        return [
            file
            for file, size in files
            if local_sizes.get(file, 0) < size and self._needed_manifest.is_peer_verifiable(file)
        ]

    # Peer queries

    async def _query_peers(self, addresses: Mapping[str, str]) -> dict[str, ModelInventory]:
        """Return the inventory of each reachable peer that shares models, by node ID."""
        assert self.card.commit is not None, "only models pinned to a commit are shared"
        request = GetModelInventory(
            model_id=self.card.model_id, commit=self.card.commit, waits=self.coordinator.status == "waiting"
        )
        responses = dict[str, ModelInventory]()

        async def request_peer(node_id: str, address: str) -> None:
            with suppress(trio.BrokenResourceError, trio.TooSlowError):
                if isinstance(
                    response := await self.request_peer(address, request, QUERY_TIMEOUT_SECONDS), ModelInventory
                ):
                    responses[node_id] = response

        async with trio.open_nursery() as nursery:
            for node_id, address in addresses.items():
                nursery.start_soon(request_peer, node_id, address)
        return responses

    def _parse_offer(self, response: ModelInventory) -> PeerInventory:
        """Convert a peer's inventory to an offer. Unneeded files are included, as their growth shows progress."""
        peer_manifest = parse_manifest(response.manifest)
        if peer_manifest is None or not self._accept_manifest(peer_manifest):
            return PeerInventory(response.doing, {})
        assert self._full_manifest is not None, "a manifest was accepted"
        needed_files = None
        if response.doing != "nothing":  # a peer's needs are unknown until it starts
            needed_files = frozenset(
                self._full_manifest.select(FileSelection(range(*response.layers) if response.layers else None)).files
            )
        return PeerInventory(
            response.doing, usable_peer_bytes(self._full_manifest, peer_manifest, response.here), needed_files
        )

    # Transfer

    def _select_sources(self, local_sizes: Mapping[str, int]) -> dict[str, tuple[str, int]]:
        """Map each missing file, smallest first, to a source node ID and the bytes available there."""
        if self._needed_manifest is None:
            return {}
        files = sorted(self._missing_files(local_sizes), key=self._needed_manifest.files.__getitem__)
        return {
            file: source for file in files if (source := self.coordinator.select_source(file, local_sizes.get(file, 0)))
        }

    async def _download_files(self, addresses: Mapping[str, str]) -> Mapping[str, int]:
        """Download the offered files and return the new local sizes."""
        assert self._full_manifest is not None, "sources imply a manifest"
        assert self._needed_manifest is not None, "sources imply a manifest"
        if self._transfer is None:
            directory = self.store.download_folder(self.card)
            self._transfer = await trio.to_thread.run_sync(TransferSink, directory, self._full_manifest, self.need)
            _LOG.info("downloading available files of %s from peers", self.card.model_id)
        for file, (node_id, offered_bytes) in self._select_sources(self._transfer.offsets).items():
            if not await self._download_file(
                self._transfer, self._needed_manifest, file, addresses[node_id], offered_bytes
            ):
                self.coordinator.record_failure(node_id, file)
        return self._transfer.offsets

    async def _download_file(
        self, transfer: TransferSink, manifest: Manifest, file: str, address: str, offered_bytes: int
    ) -> bool:
        """Download a file up to `offered_bytes`. Return False if the peer sent no data or bad data."""
        await trio.to_thread.run_sync(transfer.open, file)
        initial_bytes = transfer.offsets[file]
        while (start := transfer.offsets[file]) < offered_bytes:
            request = GetFileChunk(model_id=self.card.model_id, commit=manifest.commit, file=file, start=start)
            try:
                response = await self.request_peer(address, request, PIECE_TIMEOUT_SECONDS)
            except (trio.BrokenResourceError, trio.TooSlowError):
                return start > initial_bytes
            received_at = trio.current_time()
            if not isinstance(response, FileChunk) or len(response.content) < min(
                TRANSFER_CHUNK_BYTES, offered_bytes - start
            ):
                return False
            if not await trio.to_thread.run_sync(transfer.append, file, response.content):
                return False
            self.on_progress(sum(transfer.offsets.values()), manifest.total_bytes)
            await trio.sleep_until(received_at + response.wait_seconds)
        return True


MAX_UPLOAD_BYTES_PER_SECOND = 200e6
MAX_LINK_FRACTION = 0.75
_POLL_SECONDS = 0.25


class SharingStore(ModelStore):
    """A model store that serves its files to peers and prefers peers to the hub."""

    def __init__(
        self,
        models: Path,
        node_id: str,
        request_peer: RequestPeer,
        state: Callable[[], State],
        environment: Mapping[str, str] | None = None,
        *,
        trusts_code: bool = False,
        conversions: Path | None = None,
    ) -> None:
        """`request_peer(address, message, timeout)` sends a request to a peer's data socket."""
        super().__init__(models, environment, trusts_code=trusts_code, conversions=conversions)
        self._node_id, self._request_peer, self._state = node_id, request_peer, state
        self._coordinators = dict[tuple[str, str], DownloadCoordinator]()
        self._next_upload_at = 0.0

    # Upload

    async def handle_request(self, source: str, body: GetModelInventory | GetFileChunk) -> Message:
        """Serve a peer's request for a model inventory or a file piece. Pieces carry a rate-limiting delay."""
        received_at, coordinator = trio.current_time(), self._coordinators.get((body.model_id, body.commit))
        activity, layers = (coordinator.status, coordinator.layers) if coordinator else ("nothing", None)
        layer_range = (layers.start, layers.stop) if layers else None
        if coordinator and isinstance(body, GetModelInventory) and body.waits:
            coordinator.record_request(source)
        parts = await trio.to_thread.run_sync(self.transfer_source, body.model_id, body.commit)
        if parts is None:
            return (
                ModelInventory(doing=activity, layers=layer_range)
                if isinstance(body, GetModelInventory)
                else FileChunk()
            )
        if isinstance(body, GetModelInventory):
            local_sizes = await trio.to_thread.run_sync(parts.available_bytes)
            return ModelInventory(doing=activity, layers=layer_range, manifest=parts.manifest_json, here=local_sizes)
        content = await trio.to_thread.run_sync(parts.read, body.file, body.start)
        self._next_upload_at = max(received_at, self._next_upload_at) + len(content) / self._upload_bytes_per_second()
        delay_seconds = self._next_upload_at - trio.current_time()
        return FileChunk(content=content, wait_seconds=min(MAX_THROTTLE_SECONDS, max(0.0, delay_seconds)))

    def _upload_bytes_per_second(self) -> float:
        """Return the total upload rate limit, which leaves bandwidth and CPU for inference."""
        local_node = self._state().nodes.get(self._node_id)
        megabits = local_node.facts.link_megabits if local_node else None
        return min(MAX_UPLOAD_BYTES_PER_SECOND, (megabits or float("inf")) * 1e6 / 8 * MAX_LINK_FRACTION)

    # Download

    async def fetch(
        self, card: ModelCard, on_progress: Callable[[int, int], None], layers: range | None = None
    ) -> Path:
        """Download the needed files from peers where available, and the rest from the hub."""
        if card.source != "hub" or card.commit is None or (card.own_code and not self._trusts_code):
            return await super().fetch(card, on_progress, layers)
        key, on_progress = (card.model_id, card.commit), monotonic_progress(on_progress)
        while key in self._coordinators:  # another local task is downloading this model
            on_progress(*await trio.to_thread.run_sync(self.download_progress, card, layers))
            await trio.sleep(_POLL_SECONDS)
        started_at, is_offline = trio.current_time(), self.is_offline
        coordinator = self._coordinators[key] = DownloadCoordinator(
            self._node_id, started_at, is_offline=is_offline, layers=layers
        )
        try:
            if await trio.to_thread.run_sync(self.find, card, layers) is None:
                need = file_selection(card, layers)
                await PeerDownloader(
                    self, card, need, coordinator, self._request_peer, self._peer_addresses, on_progress
                ).run()
                coordinator.status = "fetching"
            return await super().fetch(card, on_progress, layers)
        finally:
            del self._coordinators[key]

    def _peer_addresses(self) -> dict[str, str]:
        return {
            node_id: node.facts.addresses[0]
            for node_id, node in self._state().nodes.items()
            if node.facts.addresses and node_id != self._node_id
        }
