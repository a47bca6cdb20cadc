"""Model downloads on this node, with rate-limited progress reports. An error fails the download, never the node."""

import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import trio

from exo_cli.engine.core.consensus.effects import DownloadChanged, Input
from exo_cli.engine.core.errors import ExoError
from exo_cli.engine.core.events import DownloadKind, DownloadProgress
from exo_cli.engine.core.shards import Instance
from exo_cli.engine.ports import Store
from exo_cli.engine.system.concurrency import beside

if TYPE_CHECKING:
    from exo_cli.engine.core.models.weight_files import Runs

PROGRESS_SECONDS = 1.0
_LOG = logging.getLogger(__name__)


@dataclass(slots=True, eq=False)
class _Running:
    """A running download, shared by all instances that need the model."""

    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    ended: trio.Event = field(default_factory=trio.Event)


class Downloads:
    """Locates model files and runs at most one download per model."""

    def __init__(self, store: Store, node_id: str, feed: Callable[[Input], Awaitable[None]]) -> None:
        """Progress and outcomes reach the replica through `enqueue`."""
        self._store, self._node_id, self._feed = store, node_id, feed
        self._running: dict[str, _Running] = {}

    async def find(self, instance: Instance) -> Path | None:
        """Return the path of the local shard's files (the script, for a scripted engine), or None if missing."""
        if instance.engine.startswith("scripted:"):
            return Path(instance.engine.removeprefix("scripted:"))
        return await trio.to_thread.run_sync(self._store.find, instance.model_card, self._part(instance))

    async def brought(self, instance: Instance, nursery: trio.Nursery) -> Path | None:
        """Return the model's path, downloading again if its files were deleted. Return None on failure."""
        try:
            if (path := await self.find(instance)) is None:
                await self.begin(instance, nursery).wait()
                path = await self.find(instance)
        except Exception:
            _LOG.exception("cannot locate the files of %a", instance.model_card.model_id)
            return None
        return path

    def begin(self, instance: Instance, nursery: trio.Nursery) -> trio.Event:
        """Start or join the model's download and return an event that is set when it ends.

        It can be cancelled even before its task first runs. A cancelled download keeps its data and becomes pending.
        """
        model_id = instance.model_card.model_id
        if (download := self._running.get(model_id)) is None:
            download = self._running[model_id] = _Running()
            nursery.start_soon(self._run, instance, download)
        return download.ended

    def cancel(self, model_id: str) -> None:
        """Cancel the model's download if it is running."""
        if model_id in self._running:
            self._running[model_id].scope.cancel()

    async def _run(self, instance: Instance, running: _Running) -> None:
        model_id = instance.model_card.model_id
        tracker = Teller(self._node_id, model_id)
        try:
            with running.scope:
                await self._bring(instance, tracker)
        finally:
            del self._running[model_id]
            running.ended.set()
        if running.scope.cancelled_caught:
            await self._feed(DownloadChanged(tracker.waiting()))

    async def _bring(self, instance: Instance, told: "Teller") -> None:
        try:
            await self._look(instance, told)
            if await self.find(instance) is None:
                await self._fetch(instance, told)
                told.layers = await trio.to_thread.run_sync(self._store.layers, instance.model_card)
            await self._feed(DownloadChanged(told.completed()))
        except ExoError as error:
            permanent = error.details.get("permanent") is True
            # A permanent failure needs user action, and users see only this message, so append the hint.
            remedy = f" ({error.hints[0]})" if permanent and error.hints else ""
            await self._feed(DownloadChanged(told.failed(error.message + remedy, permanent=permanent)))
        except OSError as error:
            await self._feed(DownloadChanged(told.failed(str(error), permanent=False)))
        except Exception as error:
            _LOG.exception("the download of %a failed unexpectedly", instance.model_card.model_id)
            message = f"{type(error).__name__}: {error}"
            await self._feed(DownloadChanged(told.failed(message, permanent=False)))

    async def _look(self, instance: Instance, told: "Teller") -> None:
        """Initialize the tracker with the bytes and layers already on disk."""
        if not instance.engine.startswith("scripted:"):
            told.moved(*await trio.to_thread.run_sync(self._store.here, instance.model_card, self._part(instance)))
            told.layers = await trio.to_thread.run_sync(self._store.layers, instance.model_card)

    def _part(self, instance: Instance) -> range | None:
        shard = instance.shard_on(self._node_id)
        return shard.part if shard else None

    async def _fetch(self, instance: Instance, told: "Teller") -> None:
        """Fetch the files, reporting progress at most once per second."""

        async def tell() -> None:
            while True:
                if (progress := told.news()) is not None:
                    await self._feed(DownloadChanged(progress))
                await trio.sleep(PROGRESS_SECONDS)

        await beside(partial(self._store.fetch, instance.model_card, told.moved, self._part(instance)), tell)


class Teller:
    """Builds the progress reports of one download. `layers` holds the local layer ranges of a partial model."""

    def __init__(self, node_id: str, model_id: str) -> None:
        self._node_id, self._model_id = node_id, model_id
        self._downloaded, self._total = 0, 0
        self._told = (-1, -1)
        self.layers: Runs | None = None

    def moved(self, downloaded_bytes: int, total_bytes: int) -> None:
        """Record the store's byte counts. Safe to call from a worker thread."""
        self._downloaded, self._total = max(self._downloaded, downloaded_bytes), total_bytes

    def news(self) -> DownloadProgress | None:
        """Return the progress if it changed since the last poll, else None."""
        current = (self._downloaded, self._total)
        if current == self._told:
            return None
        self._told = current
        return self._progress(DownloadKind.ONGOING)

    def completed(self) -> DownloadProgress:
        """Mark all bytes as downloaded and return the final report."""
        self._downloaded = self._total
        return self._progress(DownloadKind.COMPLETED)

    def waiting(self) -> DownloadProgress:
        """Return the report for a paused download."""
        return self._progress(DownloadKind.PENDING)

    def failed(self, error: str, *, permanent: bool) -> DownloadProgress:
        """Return the report for a failed download."""
        return self._progress(DownloadKind.FAILED).model_copy(
            update={"error_message": error[:500], "permanent": permanent}
        )

    def _progress(self, kind: DownloadKind) -> DownloadProgress:
        return DownloadProgress(
            node_id=self._node_id,
            model_id=self._model_id,
            kind=kind,
            downloaded_bytes=self._downloaded,
            total_bytes=self._total,
            layers=self.layers or None,
        )
