"""The receiving side of peer-to-peer model transfer.

Files move in chunks over the data sockets and are verified by size and hash. The manifest of a local model must match
the card's digest; that of a hub commit is trusted. `core.protocol.model_sharing` selects the sources.
"""

import errno
import logging
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass

import trio

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.errors import FailedError
from exo_cli.engine.core.models.gguf_header import Header, ShortHeaderError, parse_header
from exo_cli.engine.core.models.weight_files import FileSelection, is_code_file
from exo_cli.engine.core.protocol.messages import FileChunk, GetFileChunk, GetModelInventory, Message, ModelInventory
from exo_cli.engine.core.protocol.model_sharing import DownloadCoordinator, PeerInventory
from exo_cli.engine.store.catalogue import resolve_short_name
from exo_cli.engine.store.gguf_reader import MAX_HEADER_BYTES
from exo_cli.engine.store.manifest import Manifest, parse_manifest, read_manifest
from exo_cli.engine.store.models import ModelStore
from exo_cli.engine.store.peer_transfer import (
    TRANSFER_CHUNK_BYTES,
    TransferSink,
    adopt_checksums,
    resume_offsets,
    usable_peer_bytes,
)
from exo_cli.engine.store.pinned import has_digest
from exo_cli.engine.system.filesystem.files import quote_path

QUERY_TIMEOUT_SECONDS = 5.0
PIECE_TIMEOUT_SECONDS = 15.0
_QUERIES_PER_SECOND = 10
_LOG = logging.getLogger(__name__)

RequestPeer = Callable[[str, Message, float], Awaitable[Message]]


async def query_peers(
    request_peer: RequestPeer, addresses: Mapping[str, str], request: Message, seconds: float = QUERY_TIMEOUT_SECONDS
) -> dict[str, Message]:
    """Send a request to peers concurrently and return the responses of the reachable ones, by node ID."""
    responses = dict[str, Message]()

    async def query(node_id: str, address: str) -> None:
        with suppress(trio.BrokenResourceError, trio.TooSlowError):
            responses[node_id] = await request_peer(address, request, seconds)

    async with trio.open_nursery() as nursery:
        for node_id, address in addresses.items():
            nursery.start_soon(query, node_id, address)
    return dict(sorted(responses.items()))


async def read_peer_headers(request_peer: RequestPeer, address: str, model_id: str, manifest: Manifest) -> list[Header]:
    """Read the headers of a GGUF model's parts from a peer. Raises ValueError or a transport error."""

    async def read_header(file: str) -> Header:
        head = b""
        while len(head) < MAX_HEADER_BYTES:
            request = GetFileChunk(model_id=model_id, commit=manifest.commit, file=file, start=len(head))
            response = await request_peer(address, request, PIECE_TIMEOUT_SECONDS)
            if not isinstance(response, FileChunk) or not response.content:
                break
            head += response.content
            with suppress(ShortHeaderError):
                return await trio.to_thread.run_sync(parse_header, head, manifest.files[file])
        raise ValueError(f"the header of {file} is incomplete")

    return [await read_header(file) for file in manifest.gguf_parts]


@dataclass(slots=True)
class PeerDownloader:
    """Downloads the needed files of a model from peers. `addresses()` maps their node IDs to addresses.

    A manifest lists files with their sizes and checksums. `_full_manifest` covers the whole model. `_needed_manifest`
    covers only the files that `need` selects. Both are None until a manifest is adopted from disk or from a peer.
    """

    store: ModelStore
    card: ModelCard
    need: FileSelection
    coordinator: DownloadCoordinator
    request_peer: RequestPeer
    addresses: Callable[[], Mapping[str, str]]
    on_progress: Callable[[int, int], None]
    on_source: Callable[[str], None] = lambda _node_id: None
    _full_manifest: Manifest | None = None
    _needed_manifest: Manifest | None = None
    _transfer: TransferSink | None = None

    async def run(self) -> None:
        """Query peers and download in rounds, until done or until it is this node's turn to use the hub.

        Failures only cost time: received data is kept, and the hub supplies the rest. The hub cannot supply a local
        model, so a failure to store one raises FailedError.
        """
        try:
            await self._run_rounds()
        except OSError as error:
            if self.card.digest:  # Only a local model has a digest.
                folder = await trio.to_thread.run_sync(self.store.download_folder, self.card)
                is_temporary = isinstance(error, BlockingIOError)
                raise FailedError(
                    f"cannot store {self.card.model_id}: {error.strerror or error}",
                    f"df -h {quote_path(folder.parent)}",
                    code="no_space" if error.errno in {errno.ENOSPC, errno.EDQUOT} else None,
                    details={"permanent": not is_temporary},
                ) from None
            # The hub download will hit the same error and report it properly.
            _LOG.info("stopped downloading %s from peers: %s", self.card.model_id, error)
        finally:
            self._close_transfer()

    def _close_transfer(self) -> None:
        if self._transfer is not None:
            self._transfer.close()
            self._transfer = None

    async def _run_rounds(self) -> None:
        """Poll the peers and download what they have, until the files are complete or the hub must supply the rest."""
        while addresses := self.addresses():
            local_sizes = await trio.to_thread.run_sync(self._load_local_progress)
            if self._is_complete(local_sizes):
                return
            self.coordinator.begin_round()
            responses = await self._query_peers(addresses)
            if not responses:
                return
            now = trio.current_time()
            inventories = {node_id: self._process_inventory(body, local_sizes) for node_id, body in responses.items()}
            self.coordinator.update_inventories(inventories, now)
            peers_have_more_data = bool(self._select_sources(local_sizes))
            if peers_have_more_data:
                local_sizes = await self._download_files(addresses)
            elif self._should_use_hub(local_sizes, now):
                return
            if not self._is_complete(local_sizes):
                await trio.sleep(len(addresses) / _QUERIES_PER_SECOND)  # Each round queries every peer.

    def _should_use_hub(self, local_sizes: Mapping[str, int], now: float) -> bool:
        """Return whether this node should download from the hub, rather than wait for a peer to do so.

        Do not await between polling the peers and this call, or their responses may be out of date.
        """
        if self._needed_manifest is None:  # The missing files are not known yet.
            return self.coordinator.should_fetch_from_hub(now)
        return self.coordinator.should_fetch_from_hub(now, self._missing_files(local_sizes))

    def _is_complete(self, local_sizes: Mapping[str, int]) -> bool:
        return self._needed_manifest is not None and not self._missing_files(local_sizes)

    def _load_local_progress(self) -> Mapping[str, int]:
        """Adopt any manifest left on disk. Return the downloaded bytes of each needed file, or {} with no manifest."""
        if self._transfer is not None:
            return self._transfer.offsets  # A file's write offset equals its downloaded bytes.
        directory = self.store.download_folder(self.card)
        if manifest := read_manifest(directory):
            self._adopt_manifest_if_unset(manifest)
        return resume_offsets(directory, self._needed_manifest) if self._needed_manifest else {}

    def _adopt_manifest_if_unset(self, manifest: Manifest) -> None:
        """Set `_full_manifest` and `_needed_manifest` from `manifest`, unless they are set or it is unsuitable."""
        if self._full_manifest is not None or not self._matches_card(manifest):
            return
        lacks_needed_vision_projector = self.need.projector and not manifest.projector_file
        if not lacks_needed_vision_projector:
            self._needed_manifest = manifest.select(self.need)
            self._full_manifest = manifest

    def _matches_card(self, manifest: Manifest) -> bool:
        repository, _, _ = resolve_short_name(self.card.model_id).partition("@")
        digest = self.card.digest
        is_same_model = has_digest(manifest, digest) if digest else manifest.repository == repository
        return is_same_model and manifest.commit == self.card.revision

    def _missing_files(self, local_sizes: Mapping[str, int]) -> list[str]:
        """Return the incomplete files that peers may supply. Code comes only from the hub."""
        assert self._needed_manifest is not None, "the manifest must be known"
        files = self._needed_manifest.files.items()
        return [file for file, size in files if local_sizes.get(file, 0) < size and not is_code_file(file)]

    async def _query_peers(self, addresses: Mapping[str, str]) -> dict[str, ModelInventory]:
        """Ask the peers which files of the model they have. Return their inventories by node ID."""
        assert self.card.revision is not None, "only models with a commit or digest are shared"
        # Of the nodes that wait for the same files, only one downloads from the hub. Tell the peers if this node waits.
        is_waiting = self.coordinator.status == "waiting"
        request = GetModelInventory(model_id=self.card.model_id, commit=self.card.revision, waits=is_waiting)
        responses = await query_peers(self.request_peer, addresses, request)
        return {node_id: response for node_id, response in responses.items() if isinstance(response, ModelInventory)}

    def _process_inventory(self, response: ModelInventory, local_sizes: Mapping[str, int]) -> PeerInventory:
        """Adopt a peer's manifest or checksums if this node lacks them. Return what the peer offers and needs.

        `progress_bytes` in the result counts what the peer has downloaded or hashed. Its growth rules out a stall.
        """
        download_status = response.doing
        peer_bytes_by_file = response.here
        hashed_bytes = response.hashed_bytes or 0
        peer_manifest = parse_manifest(response.manifest)
        if peer_manifest is not None:
            self._adopt_manifest_if_unset(peer_manifest)
        if self._full_manifest is None or peer_manifest is None or not self._matches_card(peer_manifest):
            return PeerInventory(download_status, available_bytes={}, progress_bytes=hashed_bytes)  # No usable files.
        self._adopt_missing_checksums(peer_manifest, local_sizes)

        needed_files = None  # Only a peer that is downloading the model says which layers it needs.
        if download_status in {"waiting", "fetching"}:
            peer_layers = range(*response.layers) if response.layers else None
            needed_files = frozenset(self._full_manifest.select(FileSelection(peer_layers)).files)
        available_bytes = usable_peer_bytes(self._full_manifest, peer_manifest, peer_bytes_by_file)
        progress_bytes = sum(peer_bytes_by_file.values()) + hashed_bytes
        return PeerInventory(download_status, available_bytes, needed_files, progress_bytes)

    def _adopt_missing_checksums(self, peer_manifest: Manifest, local_sizes: Mapping[str, int]) -> None:
        """Copy from a peer's manifest the checksums that this node lacks for its incomplete files.

        Some mirrors of the hub publish no checksums, but a peer knows the checksum of each file that it has completed.
        """
        assert self._full_manifest is not None, "the manifest must be known"
        merged = adopt_checksums(self._full_manifest, peer_manifest, self._missing_files(local_sizes))
        if merged != self._full_manifest:
            self._needed_manifest = merged.select(self.need)
            self._full_manifest = merged
            self._close_transfer()  # The next download reopens the transfer with the new checksums.

    def _select_sources(self, local_sizes: Mapping[str, int]) -> dict[str, tuple[str, int]]:
        """Map each missing file, smallest first, to a source node ID and the bytes available there."""
        if self._needed_manifest is None:
            return {}
        sizes = self._needed_manifest.files
        smallest_first = sorted(self._missing_files(local_sizes), key=lambda file: sizes[file])
        sources = {}
        for file in smallest_first:
            if source := self.coordinator.select_source(file, local_sizes.get(file, 0)):
                sources[file] = source
        return sources

    async def _download_files(self, addresses: Mapping[str, str]) -> Mapping[str, int]:
        """Download each missing file from its best source, and return the new local size of each file."""
        assert self._needed_manifest is not None, "the manifest must be known"
        if self._transfer is None:
            assert self._full_manifest is not None, "the manifest must be known"
            directory = self.store.download_folder(self.card)
            # A local model (one with a digest) can hard-link the files that it shares with its other versions on disk.
            link_unchanged_files = self.store.pinned.link_unchanged_files if self.card.digest else None
            self._transfer = await trio.to_thread.run_sync(
                TransferSink, directory, self._full_manifest, self.need, link_unchanged_files
            )
            _LOG.info("downloading available files of %s from peers", self.card.model_id)
        for file, (node_id, offered_bytes) in self._select_sources(self._transfer.offsets).items():
            address = addresses[node_id]
            self.on_source(node_id)
            is_valid = await self._download_file(self._transfer, self._needed_manifest, file, address, offered_bytes)
            if not is_valid:
                _LOG.warning("node %s did not supply a valid %s of %s", node_id, file, self.card.model_id)
                self.coordinator.record_failure(node_id, file)
        return self._transfer.offsets

    async def _download_file(
        self, transfer: TransferSink, manifest: Manifest, file: str, address: str, offered_bytes: int
    ) -> bool:
        """Download a file up to `offered_bytes`. Return False if the peer sent no data or bad data."""
        await trio.to_thread.run_sync(transfer.open, file)
        initial_bytes = transfer.offsets[file]
        while transfer.offsets[file] < offered_bytes:
            start = transfer.offsets[file]
            request = GetFileChunk(model_id=self.card.model_id, commit=manifest.commit, file=file, start=start)
            try:
                response = await self.request_peer(address, request, PIECE_TIMEOUT_SECONDS)
            except trio.BrokenResourceError, trio.TooSlowError:
                return start > initial_bytes  # A peer that sent some data before the link failed is not blamed.
            received_at = trio.current_time()
            expected_bytes = min(TRANSFER_CHUNK_BYTES, offered_bytes - start)
            if not isinstance(response, FileChunk) or len(response.content) < expected_bytes:
                return False
            if not await trio.to_thread.run_sync(transfer.append, file, response.content):
                return False
            self.on_progress(sum(transfer.offsets.values()), manifest.total_bytes)
            await trio.sleep_until(received_at + response.wait_seconds)  # The sender sets the pace.
        return True
