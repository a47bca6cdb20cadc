"""Model downloads on this node, with rate-limited progress reports. An error fails the download, never the node."""

import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import trio

from exo_cli.engine.core.consensus.effects import DownloadChanged, Input
from exo_cli.engine.core.desired_state import desired_instances
from exo_cli.engine.core.errors import ExoError
from exo_cli.engine.core.events import DownloadKind, DownloadProgress
from exo_cli.engine.core.hints import format_hint_inline
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.placement.engines import reads_model_files
from exo_cli.engine.core.state import State
from exo_cli.engine.node.contracts import Store
from exo_cli.engine.system.concurrency import run_with_background

if TYPE_CHECKING:
    from exo_cli.engine.core.cards import ModelCard
    from exo_cli.engine.core.models.weight_files import LayerRanges

PROGRESS_SECONDS = 1.0
SPARE_SCAN_SECONDS = 5.0
MAX_DAMAGED_FILES = 4
_LOG = logging.getLogger(__name__)


@dataclass(slots=True, eq=False)
class _ActiveDownload:
    """A running download, shared by all instances that need the model. `path` is set if it succeeds."""

    path: Path | None = None
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    finished: trio.Event = field(default_factory=trio.Event)


class DownloadManager:
    """Locates model files and runs at most one download per model."""

    def __init__(self, store: Store, node_id: str, enqueue: Callable[[Input], Awaitable[None]]) -> None:
        """Progress and outcomes reach the replica through `enqueue`."""
        self._store = store
        self._node_id = node_id
        self._enqueue = enqueue
        self._active: dict[str, _ActiveDownload] = {}
        # The last shard of each model that was complete. A file that it lacks later was deleted or truncated.
        self._completed: dict[str, tuple[ModelCard, range | None]] = {}

    async def find(self, instance: Instance) -> Path | None:
        """Return the path of the local shard's files (the script, for a scripted engine), or None if missing."""
        if not reads_model_files(instance.engine):
            return Path(instance.engine.partition(":")[2])
        card = instance.model_card
        # A local model is pinned to a digest so that all ranks load the same files. If it runs only on the node
        # that supplied it, ignore the digest, so that a restart picks up the user's edits.
        runs_only_on_origin = card.digest and instance.node_ids == (card.origin,)
        if runs_only_on_origin:
            original_path = await trio.to_thread.run_sync(self._store.find, card.unpinned())
            if original_path:
                return original_path
        return await trio.to_thread.run_sync(self._store.find, card, self._shard_layers(instance))

    async def ensure_downloaded(self, instance: Instance, nursery: trio.Nursery) -> Path | None:
        """Return the path to load, checking the files and fetching any that changed or vanished; None on failure."""
        try:
            if not self._is_split(instance):  # The ranks of a split model must first compare their files.
                path = await self.find(instance)
                if path:
                    return path
        except Exception:
            _LOG.exception("cannot locate the files of %a", instance.model_card.model_id)
            return None
        # A running download may be for other layers or another revision, so let it finish and then start our own.
        while running := self._active.get(instance.model_card.model_id):
            await running.finished.wait()
            if running.scope.cancelled_caught:
                return None
        self.start(instance, nursery)
        download = self._active[instance.model_card.model_id]
        await download.finished.wait()
        return download.path

    def start(self, instance: Instance, nursery: trio.Nursery) -> None:
        """Start the model's download unless one is running.

        The download can be cancelled before its task runs. A cancelled download keeps its data and becomes pending.
        """
        model_id = instance.model_card.model_id
        if model_id not in self._active:
            download = self._active[model_id] = _ActiveDownload()
            nursery.start_soon(self._run, instance, download)

    async def report_spare_copies(self, get_state: Callable[[], State], nursery: trio.Nursery) -> None:
        """Periodically report which of the cluster's placed models this node has on disk but does not run.

        The master's rescheduler prefers nodes that have such a *spare* copy.
        """
        while True:
            await trio.sleep(SPARE_SCAN_SECONDS)
            with_files = (each for each in desired_instances(get_state()) if reads_model_files(each.engine))
            placed = {each.model_card.model_id: each.weights_instance for each in with_files}
            for instance in placed.values():
                if self._is_unused_here(get_state(), instance):
                    try:
                        await self._report_spare_copy(get_state, instance, nursery)
                    except Exception as error:
                        _LOG.debug("cannot locate the files of %a: %s", instance.model_card.model_id, error)

    def _is_unused_here(self, state: State, instance: Instance) -> bool:
        """Return whether this node is a member that does not run an instance's model."""
        used_ids = (card.model_id for other in state.instances.values() for card in other.cards_on_node(self._node_id))
        return self._node_id in state.nodes and instance.model_card.model_id not in used_ids

    async def _report_spare_copy(
        self, get_state: Callable[[], State], instance: Instance, nursery: trio.Nursery
    ) -> None:
        """Correct the event log if it is wrong about whether this node has a spare copy of an instance's model.

        A spare copy is a complete copy of a model that this node does not run. The caller passes only such models.
        """
        card = instance.model_card
        all_layers = None  # As a layer range, None selects the whole model.
        path = await trio.to_thread.run_sync(self._store.find, card, all_layers)
        is_present = path is not None
        logged = get_state().downloads.get(self._node_id, {}).get(card.model_id)
        is_logged_as_present = logged is not None and logged.has_layers(all_layers)
        if is_present == is_logged_as_present:
            return
        if not self._is_unused_here(get_state(), instance):
            return  # The model was placed on this node during the search for its files.
        if is_present:
            # The log learns of a copy from a completed download. This download finds the files and fetches nothing.
            self.start(instance, nursery)
        else:
            await self.report_pending(card.model_id)

    async def report_pending(self, model_id: str) -> None:
        """Report that the model is neither present nor downloading."""
        await self._enqueue(DownloadChanged(DownloadTracker(self._node_id, model_id).pending_progress()))

    def cancel(self, model_id: str) -> None:
        if model_id in self._active:
            self._active[model_id].scope.cancel()

    async def _run(self, instance: Instance, download: _ActiveDownload) -> None:
        """Run a download in its cancel scope, and wake its waiters. Report a cancelled download as pending."""
        model_id = instance.model_card.model_id
        tracker = DownloadTracker(self._node_id, model_id)
        try:
            with download.scope:
                download.path = await self._download(instance, tracker)
        finally:
            del self._active[model_id]
            download.finished.set()
        if download.scope.cancelled_caught:
            await self._enqueue(DownloadChanged(tracker.pending_progress()))

    async def _download(self, instance: Instance, tracker: DownloadTracker) -> Path | None:
        """Verify and fetch a shard's files, and report the outcome. Return their path, or None if unavailable."""
        try:
            tracker.damaged_files = await self._detect_and_discard_damage(instance)
            await self._load_existing_progress(instance, tracker)
            if not await self._has_all_files(instance):
                await self._fetch(instance, tracker)
                tracker.layers = await trio.to_thread.run_sync(self._store.local_layers, instance.model_card)
            if self._is_split(instance):
                await self._verify_ranks_have_same_files(instance, tracker)
            path = await self.find(instance)
            self._completed[instance.model_card.model_id] = instance.model_card, self._shard_layers(instance)
            await self._enqueue(DownloadChanged(tracker.complete()))
            return path
        except ExoError as error:
            failure = _describe_failure(error, tracker)
        except OSError as error:
            failure = tracker.failed_progress(str(error), permanent=False)
        except Exception as error:
            _LOG.exception("the download of %a failed unexpectedly", instance.model_card.model_id)
            failure = tracker.failed_progress(f"{type(error).__name__}: {error}", permanent=False)
        await self._enqueue(DownloadChanged(failure))
        return None

    async def _verify_ranks_have_same_files(self, instance: Instance, tracker: DownloadTracker) -> None:
        """Raise ExoError if the other ranks have different files. On any error, `tracker` lists no usable layers."""
        usable_layers = tracker.layers
        tracker.layers = None
        await self._store.compare_ranks(instance)
        tracker.layers = usable_layers

    async def _detect_and_discard_damage(self, instance: Instance) -> tuple[str, ...]:
        """Delete a shard's corrupt downloads, and return the names of up to `MAX_DAMAGED_FILES` damaged files.

        A *damaged* file was once complete, but is now missing or corrupt. A model that is split across nodes is always
        hashed. An unsplit model is hashed only if it is a local (non-hub) model whose files are not all found.
        """
        card = instance.model_card
        layers = self._shard_layers(instance)
        is_split = self._is_split(instance)
        if await self._has_all_files(instance) and not is_split:
            return ()
        list_incomplete = partial(trio.to_thread.run_sync, self._store.list_incomplete_files, card, layers)

        # Files that an unfinished download has yet to fetch are not damaged. Note them before anything is deleted.
        has_download_finished = self._completed.get(card.model_id) == (card, layers)
        never_fetched = [] if has_download_finished else await list_incomplete()

        is_local_model = bool(card.digest)
        if is_split or is_local_model:
            await self._hash_and_delete_corrupt_files(instance)
        if await self._has_all_files(instance):  # Check again, because hashing may have deleted files.
            return ()
        damaged = [name for name in await list_incomplete() if name not in never_fetched]
        return tuple(damaged[:MAX_DAMAGED_FILES])

    async def _has_all_files(self, instance: Instance) -> bool:
        """Return whether all the files that this node's shard needs are on disk."""
        return await self.find(instance) is not None

    async def _load_existing_progress(self, instance: Instance, tracker: DownloadTracker) -> None:
        """Initialize the tracker with the bytes and layers already on disk."""
        if reads_model_files(instance.engine):
            card = instance.model_card
            layers = self._shard_layers(instance)
            downloaded_bytes, total_bytes = await trio.to_thread.run_sync(self._store.download_progress, card, layers)
            tracker.update(downloaded_bytes, total_bytes)
            tracker.layers = await trio.to_thread.run_sync(self._store.local_layers, card)

    def _shard_layers(self, instance: Instance) -> range | None:
        shard = instance.shard_on_node(self._node_id)
        return shard.partial_layers if shard else None

    async def _hash_and_delete_corrupt_files(self, instance: Instance) -> None:
        """Verify the shard's files on disk, reporting progress only if hashing takes a while."""
        tracker = DownloadTracker(self._node_id, instance.model_card.model_id)
        tracker.poll()  # Discard the initial, empty progress.
        await run_with_background(
            partial(self._store.check_files, instance.model_card, tracker.update, self._shard_layers(instance)),
            partial(self._report_progress, tracker),
        )

    async def _fetch(self, instance: Instance, tracker: DownloadTracker) -> None:
        await run_with_background(
            partial(self._store.fetch, instance.model_card, tracker.update, self._shard_layers(instance)),
            partial(self._report_progress, tracker),
        )

    async def _report_progress(self, tracker: DownloadTracker) -> None:
        while True:
            if (progress := tracker.poll()) is not None:
                await self._enqueue(DownloadChanged(progress))
            await trio.sleep(PROGRESS_SECONDS)

    def _is_split(self, instance: Instance) -> bool:
        """Return whether this node runs one of several ranks that load model files."""
        has_files = reads_model_files(instance.engine)
        return has_files and len(instance.shards) > 1 and self._node_id in instance.node_ids


class DownloadTracker:
    """Builds the progress reports of one download. `layers` holds the local layer ranges of a partial model."""

    def __init__(self, node_id: str, model_id: str) -> None:
        self._node_id = node_id
        self._model_id = model_id
        self._downloaded = 0
        self._total = 0
        self._last_reported: tuple[int, int] | None = None  # The downloaded and total bytes at the last report.
        self.layers: LayerRanges | None = None
        self.damaged_files: tuple[str, ...] = ()

    def update(self, downloaded_bytes: int, total_bytes: int) -> None:
        """Record the store's byte counts. Safe to call from a worker thread."""
        self._downloaded = max(self._downloaded, downloaded_bytes)
        self._total = total_bytes

    @property
    def remaining_bytes(self) -> int:
        return self._total - self._downloaded

    def poll(self) -> DownloadProgress | None:
        """Return the progress if it changed since the last poll, else None."""
        current = (self._downloaded, self._total)
        if current == self._last_reported:
            return None
        self._last_reported = current
        return self._snapshot(DownloadKind.ONGOING)

    def complete(self) -> DownloadProgress:
        self._downloaded = self._total
        return self._snapshot(DownloadKind.COMPLETED)

    def pending_progress(self) -> DownloadProgress:
        return self._snapshot(DownloadKind.PENDING)

    def failed_progress(self, error: str, *, permanent: bool) -> DownloadProgress:
        return self._snapshot(DownloadKind.FAILED).model_copy(
            update={"error_message": error[:500], "permanent": permanent}
        )

    def _snapshot(self, kind: DownloadKind) -> DownloadProgress:
        return DownloadProgress(
            node_id=self._node_id,
            model_id=self._model_id,
            kind=kind,
            downloaded_bytes=self._downloaded,
            total_bytes=self._total,
            layers=self.layers or None,
            damaged_files=self.damaged_files,
        )


def _describe_failure(error: ExoError, tracker: DownloadTracker) -> DownloadProgress:
    """Build the report of a failed download, with the error's cause and any shortfall of disk space."""
    permanent = error.details.get("permanent") is True
    cause_fields: dict[str, object] = {key: error.details[key] for key in ("cause", "path") if key in error.details}
    message = error.message
    # A permanent error needs the user to act. A known cause implies its remedy; otherwise add the hint.
    if permanent and error.hints and not cause_fields:
        message += f" ({format_hint_inline(error.hints[0])})"
    if error.code == "no_space":
        shortfall = error.details.get("missing_bytes")
        if not isinstance(shortfall, int):
            shortfall = max(1, tracker.remaining_bytes)
        cause_fields["missing_disk_bytes"] = shortfall
    return tracker.failed_progress(message, permanent=permanent).model_copy(update=cause_fields)
