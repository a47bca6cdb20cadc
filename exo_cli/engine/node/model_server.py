"""The serving side of peer-to-peer model transfer: cards, inventories, checksums and file chunks.

Peers name a model and a revision, never a path. Only stored models and placed local models are served. The revision
of a local model is the digest of its files, which *pinning* computes.
"""

import logging
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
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
from exo_cli.engine.store.peer_transfer import (
    ExternalSource,
    TransferSource,
)

MAX_LINK_FRACTION = 0.75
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
        self._offered = dict[str, ModelCard]()
        self._sources = dict[ModelKey, TransferSource]()
        self._next_upload_at = 0.0

    def offer(self, card: ModelCard) -> None:
        """Serve a model that this node has pinned. A peer may learn of its placement before this node does."""
        self._offered[card.model_id] = card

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
        try:
            card = await trio.to_thread.run_sync(self._store.stored_card, name)
            if card and not card.commit:
                card = await self._store.pin(card.model_copy(update={"origin": self._node_id}))
        except (ExoError, OSError) as error:
            if isinstance(error, ExoError) and error.code == "hashing":  # `pin` raises this while it is still hashing.
                return ModelCardResponse(hashing=error.message)
            _LOG.warning("cannot share %s: %s", name, error)
            return ModelCardResponse()
        return ModelCardResponse(card=card)

    async def _get_inventory(self, source: str, request: GetModelInventory) -> ModelInventory:
        """Tell the peer `source` how much of a model this node has, and whether this node is downloading the model.

        In the response, `here` has the available bytes of each file, and `doing` is the download status. Unhashed files
        are hashed first. If that takes a while, the response gives only the hashing progress.

        If both nodes are waiting to download the model, the peer is noted, so that only one of them uses the hub.
        """
        key = (request.model_id, request.commit)
        coordinator = self._coordinators.get(key)  # None unless this node is downloading the model.
        download_status = coordinator.status if coordinator else "nothing"
        layers = coordinator.layers if coordinator else None
        layer_range = (layers.start, layers.stop) if layers else None
        if coordinator and request.waits:
            coordinator.record_request(source)

        hashed_bytes = 0

        def on_progress(read_bytes: int, _total_bytes: int) -> None:
            nonlocal hashed_bytes
            hashed_bytes = read_bytes

        reader, files_to_hash = await self._open(key)
        if files_to_hash:
            with suppress(OSError), trio.move_on_after(_INVENTORY_WAIT_SECONDS) as scope:
                await integrity.hash_files(self._store.checksums, files_to_hash, on_progress)
            if scope.cancelled_caught:  # Report "fetching", so that the peer waits for the files and asks again.
                return ModelInventory(doing="fetching", hashed_bytes=hashed_bytes)
            reader, _ = await self._open(key)  # Reopen the copy, so that its manifest has the new checksums.
        if reader is None:
            return ModelInventory(doing=download_status, layers=layer_range)
        sizes = await trio.to_thread.run_sync(reader.available_bytes)
        return ModelInventory(doing=download_status, layers=layer_range, manifest=reader.manifest_json, here=sizes)

    async def _get_chunk(self, source: str, request: GetFileChunk) -> FileChunk:
        """Read a chunk of a model file for a peer, and tell the peer how long to wait before its next request."""
        received_at = trio.current_time()
        key = (request.model_id, request.commit)
        reader = self._sources.get(key)
        if reader is None:
            reader, _ = await self._open(key)
        if reader is None:
            return FileChunk()
        content = await trio.to_thread.run_sync(reader.read, request.file, request.start)

        local_node = self._state().nodes.get(self._node_id)
        edge = best_link(self._state(), source, self._node_id)
        if local_node:
            uses_side_link = edge and not edge.is_broken and edge.address not in local_node.facts.addresses
            if uses_side_link:  # Only the advertised link must leave room for heartbeats.
                return FileChunk(content=content)
            if megabits := local_node.facts.link_megabits:
                # Queue this chunk behind all other uploads, which together may use only part of the link.
                bytes_per_second = megabits * 1e6 / 8 * MAX_LINK_FRACTION
                self._next_upload_at = max(received_at, self._next_upload_at) + len(content) / bytes_per_second
        delay_seconds = max(0.0, self._next_upload_at - trio.current_time())
        return FileChunk(content=content, wait_seconds=min(MAX_THROTTLE_SECONDS, delay_seconds))

    async def _open(self, key: ModelKey) -> tuple[TransferSource | None, list[Path]]:
        """Open and cache a reader for this node's copy of a model.

        Return the reader, or None if no copy can be served, and the files that must be hashed before they are offered.
        """
        placed = (part.model_card for instance in desired_instances(self._state()) for part in instance.components)
        cards = [*self._offered.values(), *placed]
        pinned_card = next((card for card in cards if (card.model_id, card.digest) == key), None)
        self._sources.pop(key, None)
        open_copy = partial(self._open_pinned, pinned_card) if pinned_card else partial(self._open_commit, *key)
        try:
            reader, unhashed = await trio.to_thread.run_sync(open_copy)
        except (OSError, ValueError) as error:
            _LOG.warning("cannot share %s: %s", key[0], error)
            return None, []
        if reader is not None:
            self._sources[key] = reader
        return reader, unhashed

    def _open_pinned(self, card: ModelCard) -> tuple[TransferSource | None, list[Path]]:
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
        """Return all files of the copies that may be a local model's original, or [] if all are already hashed.

        A copy can be recognized as the original only after its files are hashed.
        """
        files = list[Path]()
        for paths_by_name in self._store.pinned.candidates(card).values():
            files += paths_by_name.values()
        are_all_hashed = all(map(self._store.checksums.get, files))
        return [] if are_all_hashed else files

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
        """Return a reader for another program's copy and its unhashed files, or None if its metadata was edited."""
        checksums = self._store.checksums
        repository, _, _ = resolve_short_name(name).partition("@")
        manifest = integrity.describe_folder(folder, repository, commit, code=True)
        files = {file: folder / file for file in manifest.files}
        metadata = [path for file, path in files.items() if not is_weight_file(file)]
        if integrity.find_damaged(checksums, folder, manifest, metadata):
            return None  # An edited file would put a size in the manifest that the hub's file does not have.
        manifest = integrity.fill_checksums(checksums, folder, manifest, save=False)
        return ExternalSource(folder, manifest, files), integrity.unhashed_files(folder, manifest)
