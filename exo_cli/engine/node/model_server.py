"""The serving side of peer-to-peer model transfer: cards, inventories, checksums and file chunks.

Peers name a model and a revision, never a path. Only stored models and placed local models are served. The revision
of a local model is the digest of its files, which *pinning* computes. Requests carry any revision in `commit`.
"""

import logging
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

import trio

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.desired_state import desired_instances
from exo_cli.engine.core.errors import ExoError
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.links import best_link
from exo_cli.engine.core.protocol.messages import (
    MAX_THROTTLE_SECONDS,
    Checksums,
    FileChunk,
    GetChecksums,
    GetFileChunk,
    GetModelCard,
    GetModelInventory,
    Message,
    ModelCardResponse,
    ModelInventory,
    ModelRequest,
)
from exo_cli.engine.core.protocol.model_sharing import DownloadCoordinator
from exo_cli.engine.core.state import State
from exo_cli.engine.store import integrity
from exo_cli.engine.store.catalogue import resolve_short_name
from exo_cli.engine.store.files import CONFIG, is_weight_file
from exo_cli.engine.store.manifest import is_checksum, read_manifest
from exo_cli.engine.store.models import ModelStore
from exo_cli.engine.store.peer_transfer import ExternalSource, TransferSource
from exo_cli.engine.store.progress import listen_to_progress
from exo_cli.engine.store.stamps import stamp_card

MAX_LINK_FRACTION = 0.75
CARD_WAIT_SECONDS = 10.0
"""How long a request for a card waits for hashing, before the peer must ask again."""
_INVENTORY_WAIT_SECONDS = 1.0
_LOG = logging.getLogger(__name__)

ModelKey = tuple[str, str]
"""A model ID and a commit or digest."""


class ModelServer:
    """Answers peers' requests for model files. `coordinators` holds this node's running downloads."""

    def __init__(
        self,
        store: ModelStore,
        node_id: str,
        state: Callable[[], State],
        coordinators: Mapping[ModelKey, DownloadCoordinator],
    ) -> None:
        self._store = store
        self._node_id = node_id
        self._state = state
        self._coordinators = coordinators
        self._pinned_cards = dict[str, ModelCard]()
        self._readers = dict[ModelKey, TransferSource]()
        self._next_upload_at = 0.0

    def offer(self, card: ModelCard) -> None:
        """Serve a model that this node has pinned. A peer may learn of its placement before this node does."""
        self._pinned_cards[card.model_id] = card

    async def handle_request(self, source: str, body: ModelRequest) -> Message:
        """Answer a request from the node `source`."""
        match body:
            case GetModelCard():
                return await self._get_card(body.model_id)
            case GetChecksums():
                instance = self._state().instances.get(body.instance_id)
                if instance is None:
                    return Checksums(files={})
                return Checksums(files=await trio.to_thread.run_sync(self.rank_checksums, instance))
            case GetModelInventory():
                return await self._get_inventory(source, body)
            case GetFileChunk():
                return await self._get_chunk(source, body)

    def rank_checksums(self, instance: Instance) -> dict[str, str]:
        """Return the SHA-256 of the config and of each weight file, by name, for comparison with other ranks.

        A weight file's checksum comes from the manifest if possible, which covers files that this rank lacks. The
        others come from hashing local files. The result is empty if this node has no shard or no copy.
        """
        shard = instance.shard_on_node(self._node_id)
        checksums = dict[str, str]()
        if shard is None:
            return checksums
        with suppress(OSError, ValueError):
            copy = self._store.describe_copy(instance.model_card, shard.partial_layers)
            if not copy:
                return checksums
            folder, manifest = copy
            for name in (CONFIG, *filter(is_weight_file, manifest.files)):
                expected = manifest.hashes.get(name, "")
                is_sha256 = is_checksum(expected) and len(expected) == 64  # A git blob ID has 40 digits.
                if name != CONFIG and is_sha256:  # The config is always hashed as it is on disk.
                    checksums[name] = expected
                elif actual := self._store.checksums.get(folder / name):
                    checksums[name] = actual
        return checksums

    async def _get_card(self, name: str) -> ModelCardResponse:
        """Return a stored model's card, or an empty response if the model is absent or cannot be shared.

        A local model has no hub commit, so it is first pinned: its files are hashed into a digest, and this node is
        recorded as its origin. If the hashing takes long, the response has only the hashing progress.
        """
        progress = f"hashing {name}"

        async def record_progress(text: str) -> None:
            nonlocal progress
            progress = text

        try:
            card = await trio.to_thread.run_sync(self._store.stored_card, name)
            if card and not card.commit:
                card = await trio.to_thread.run_sync(stamp_card, self._store.locations, card, self._node_id)
                with listen_to_progress(record_progress), trio.move_on_after(CARD_WAIT_SECONDS) as scope:
                    card = await self._store.add_digest(card)
                if scope.cancelled_caught:
                    return ModelCardResponse(hashing=progress)
        except (ExoError, OSError) as error:
            _LOG.warning("cannot share %s: %s", name, error)
            return ModelCardResponse()
        return ModelCardResponse(card=card)

    async def _get_inventory(self, peer_id: str, request: GetModelInventory) -> ModelInventory:
        """Tell a peer this node's download status for a model (`doing`), and its bytes of each file (`here`)."""
        coordinator = self._coordinators.get((request.model_id, request.commit))  # None unless a download is running.
        status = coordinator.status if coordinator else "nothing"
        layers = coordinator.layers if coordinator else None
        layer_range = (layers.start, layers.stop) if layers else None
        if coordinator and request.waits:  # The peer wants the model too, and only one node should ask the hub for it.
            coordinator.record_request(peer_id)

        reader, files_to_hash = await self._open_reader(request.model_id, revision=request.commit)
        if files_to_hash:
            is_still_hashing, hashed_bytes = await self._wait_briefly_for_hashing(files_to_hash)
            if is_still_hashing:  # Hashing has no status of its own. "fetching" makes the peer wait and ask again.
                return ModelInventory(doing="fetching", hashed_bytes=hashed_bytes)
            reader, _ = await self._open_reader(request.model_id, revision=request.commit)  # Load the new checksums.
        if reader is None:
            return ModelInventory(doing=status, layers=layer_range)
        bytes_by_file = await trio.to_thread.run_sync(reader.available_bytes)
        return ModelInventory(doing=status, layers=layer_range, manifest=reader.manifest_json, here=bytes_by_file)

    async def _wait_briefly_for_hashing(self, files: list[Path]) -> tuple[bool, int]:
        """Hash files in the background. Return whether that outlasted a short wait, and the bytes hashed so far."""
        hashed_bytes = 0

        def on_progress(read_bytes: int, _total_bytes: int) -> None:
            nonlocal hashed_bytes
            hashed_bytes = read_bytes

        with suppress(OSError), trio.move_on_after(_INVENTORY_WAIT_SECONDS) as scope:  # Skip unreadable files.
            await integrity.hash_files(self._store.checksums, files, on_progress)
        return scope.cancelled_caught, hashed_bytes

    async def _get_chunk(self, peer_id: str, request: GetFileChunk) -> FileChunk:
        """Read a chunk of a model file for a peer, and tell the peer how long to wait before its next request."""
        requested_at = trio.current_time()
        reader = self._readers.get((request.model_id, request.commit))
        if reader is None:
            reader, _ = await self._open_reader(request.model_id, revision=request.commit)
        if reader is None:
            return FileChunk()  # An empty chunk tells the peer that this node cannot serve the file.
        content = await trio.to_thread.run_sync(reader.read, request.file, request.start)
        return FileChunk(content=content, wait_seconds=self._throttle_upload(peer_id, len(content), requested_at))

    def _throttle_upload(self, peer_id: str, n_bytes: int, requested_at: float) -> float:
        """Count an upload against the rate limit that all uploads share. Return the seconds that the peer must wait.

        The limit leaves room for heartbeats on the link of this node's advertised address. Other links have no limit.
        """
        node = self._state().nodes.get(self._node_id)  # None while this node is not a member of the cluster.
        link = best_link(self._state(), peer_id, self._node_id)
        if node and link and not link.is_broken and link.address not in node.facts.addresses:
            return 0.0  # The peer uses one of the other links.
        if node and node.facts.link_megabits:  # The link's speed is known.
            bytes_per_second = node.facts.link_megabits * 1e6 / 8 * MAX_LINK_FRACTION
            self._next_upload_at = max(requested_at, self._next_upload_at) + n_bytes / bytes_per_second
        return min(MAX_THROTTLE_SECONDS, max(0.0, self._next_upload_at - trio.current_time()))

    async def _open_reader(self, model_id: str, revision: str) -> tuple[TransferSource | None, list[Path]]:
        """Open and cache a reader for this node's copy of a model.

        Return the reader, or None if no copy can be served. Also return the files that still need hashing.
        """
        local_model_card = self._find_local_model_card(model_id, digest=revision)
        self._readers.pop((model_id, revision), None)  # The copy may have changed since the last reader was opened.
        try:
            if local_model_card:
                reader, files_to_hash = await trio.to_thread.run_sync(self._open_local_model, local_model_card)
            else:
                reader, files_to_hash = await trio.to_thread.run_sync(self._open_commit, model_id, revision)
        except (OSError, ValueError) as error:
            _LOG.warning("cannot share %s: %s", model_id, error)
            return None, []
        if reader is not None:
            self._readers[model_id, revision] = reader
        return reader, files_to_hash

    def _find_local_model_card(self, model_id: str, digest: str) -> ModelCard | None:
        """Return the card with this ID and digest, if this node has pinned the model or the cluster has placed it."""
        cards = list(self._pinned_cards.values())
        for instance in desired_instances(self._state()):
            cards += [part.model_card for part in instance.components]  # The weights, and any draft model or adapter.
        return next((card for card in cards if card.model_id == model_id and card.digest == digest), None)

    def _open_local_model(self, card: ModelCard) -> tuple[TransferSource | None, list[Path]]:
        """Open a local model: the user's original files if they match the digest, or else the replica from a peer.

        Return a reader, or None if there is neither, and the files that the caller should hash before opening again.
        """
        pinned = self._store.pinned
        if original := pinned.find_original(card):
            return ExternalSource(*original), []
        replica_folder, manifest = pinned.replica(card)
        files_to_hash = self._list_files_to_hash(card)
        reader = TransferSource(replica_folder, manifest) if manifest else None
        return reader, files_to_hash

    def _list_files_to_hash(self, card: ModelCard) -> list[Path]:
        """Return the files to hash in order to learn whether any copy of a local model matches the card's digest.

        Return [] if every file is hashed. Otherwise include the hashed files, so that they still count as progress.
        """
        files_by_copy = self._store.pinned.candidates(card)
        files = [path for paths_by_name in files_by_copy.values() for path in paths_by_name.values()]
        return [] if all(map(self._store.checksums.get, files)) else files

    def _open_commit(self, name: str, commit: str) -> tuple[TransferSource | None, list[Path]]:
        """Open a hub commit: a complete, undamaged copy outside exo's folders, or else exo's own download.

        Return a reader and the files that still need hashing, or `(None, [])` if this node has no copy of the commit.
        """
        own_folders = self._store.own_folders(name)
        folder = self._store.complete_folder(name, commit)
        if folder and folder not in own_folders and (opened := self._open_external(folder, name, commit)):
            return opened
        for folder in own_folders:
            manifest = read_manifest(folder)
            if manifest and manifest.commit == commit:
                # This hashes nothing. It copies already cached checksums into the manifest, and saves the manifest.
                manifest = integrity.fill_checksums(self._store.checksums, folder, manifest, save=True)
                return TransferSource(folder, manifest), integrity.unhashed_files(folder, manifest)
        return None, []

    def _open_external(self, folder: Path, name: str, commit: str) -> tuple[TransferSource, list[Path]] | None:
        """Open a copy that another program downloaded. Return a reader, and a list of the files that need hashing.

        Return None if a metadata file was edited, because peers would then be told a wrong size for that file.
        """
        checksums = self._store.checksums
        repository, _, _ = resolve_short_name(name).partition("@")
        manifest = integrity.describe_folder(folder, repository, commit, code=True)  # List Python files too.
        files = {file: folder / file for file in manifest.files}
        metadata = [path for file, path in files.items() if not is_weight_file(file)]
        if integrity.find_damaged(checksums, folder, manifest, metadata):
            return None
        manifest = integrity.fill_checksums(checksums, folder, manifest, save=False)  # Adds only cached checksums.
        return ExternalSource(folder, manifest, files), integrity.unhashed_files(folder, manifest)
