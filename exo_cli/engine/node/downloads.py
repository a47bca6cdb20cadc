"""Downloads: bringing the files of a model to this node, and saying how far it is, at most once a second.

Whatever goes wrong in one ends that download, never the node.
"""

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
    """A download under way; whoever needs the same model waits for its end."""

    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    ended: trio.Event = field(default_factory=trio.Event)


class Downloads:
    """The files of models on this node."""

    def __init__(self, store: Store, node_id: str, feed: Callable[[Input], Awaitable[None]]) -> None:
        """What happens comes back through `feed`."""
        self._store, self._node_id, self._feed = store, node_id, feed
        self._running: dict[str, _Running] = {}

    async def find(self, instance: Instance) -> Path | None:
        """Where the files lie that this node's shard of an instance needs (of a scripted one: its script)."""
        if instance.engine.startswith("scripted:"):
            return Path(instance.engine.removeprefix("scripted:"))
        return await trio.to_thread.run_sync(self._store.find, instance.model_card, self._part(instance))

    async def brought(self, instance: Instance, nursery: trio.Nursery) -> Path | None:
        """Where files lie that were brought; again, if somebody deleted them since. None: they cannot be had."""
        try:
            if (path := await self.find(instance)) is None:
                await self.begin(instance, nursery).wait()
                path = await self.find(instance)
        except Exception:
            _LOG.exception("the files of %a cannot be looked for", instance.model_card.model_id)
            return None
        return path

    def begin(self, instance: Instance, nursery: trio.Nursery) -> trio.Event:
        """Bring the files here, or say why not; what is returned is set at the end. One that runs already is joined.

        One that is cancelled waits, with all that has come. It can be from now on, not only once its task has a turn.
        """
        model_id = instance.model_card.model_id
        if (running := self._running.get(model_id)) is None:
            running = self._running[model_id] = _Running()
            nursery.start_soon(self._run, instance, running)
        return running.ended

    def cancel(self, model_id: str) -> None:
        """Stop bringing a model; nothing when that is over."""
        if model_id in self._running:
            self._running[model_id].scope.cancel()

    async def _run(self, instance: Instance, running: _Running) -> None:
        model_id = instance.model_card.model_id
        told = Teller(self._node_id, model_id)
        try:
            with running.scope:
                await self._bring(instance, told)
        finally:
            del self._running[model_id]
            running.ended.set()
        if running.scope.cancelled_caught:
            await self._feed(DownloadChanged(told.waiting()))

    async def _bring(self, instance: Instance, told: "Teller") -> None:
        try:
            await self._look(instance, told)
            if await self.find(instance) is None:
                await self._fetch(instance, told)
                told.layers = await trio.to_thread.run_sync(self._store.layers, instance.model_card)
            await self._feed(DownloadChanged(told.completed()))
        except ExoError as error:
            permanent = error.details.get("permanent") is True
            # Only people can help then, and all that they see is this line.
            remedy = f" ({error.hints[0]})" if permanent and error.hints else ""
            await self._feed(DownloadChanged(told.failed(error.message + remedy, permanent=permanent)))
        except OSError as error:
            await self._feed(DownloadChanged(told.failed(str(error), permanent=False)))
        except Exception as error:
            _LOG.exception("the download of %a failed in a way that nobody foresaw", instance.model_card.model_id)
            what = f"{type(error).__name__}: {error}"
            await self._feed(DownloadChanged(told.failed(what, permanent=False)))

    async def _look(self, instance: Instance, told: "Teller") -> None:
        """What has come in an earlier life counts from the start."""
        if not instance.engine.startswith("scripted:"):
            told.moved(*await trio.to_thread.run_sync(self._store.here, instance.model_card, self._part(instance)))
            told.layers = await trio.to_thread.run_sync(self._store.layers, instance.model_card)

    def _part(self, instance: Instance) -> range | None:
        shard = instance.shard_on(self._node_id)
        return shard.part if shard else None

    async def _fetch(self, instance: Instance, told: "Teller") -> None:
        """Fetch, and say how far it is at most once a second."""

        async def tell() -> None:
            while True:
                if (progress := told.news()) is not None:
                    await self._feed(DownloadChanged(progress))
                await trio.sleep(PROGRESS_SECONDS)

        await beside(partial(self._store.fetch, instance.model_card, told.moved, self._part(instance)), tell)


class Teller:
    """The progress of one download, as it is reported. `layers`: those that are here of a model that is not whole."""

    def __init__(self, node_id: str, model_id: str) -> None:
        """Nothing is known yet."""
        self._node_id, self._model_id = node_id, model_id
        self._downloaded, self._total = 0, 0
        self._told = (-1, -1)
        self.layers: Runs | None = None

    def moved(self, downloaded_bytes: int, total_bytes: int) -> None:
        """The store says how far it is. May be called from a thread."""
        self._downloaded, self._total = max(self._downloaded, downloaded_bytes), total_bytes

    def news(self) -> DownloadProgress | None:
        """The progress, if it changed since it was told."""
        now = (self._downloaded, self._total)
        if now == self._told:
            return None
        self._told = now
        return self._progress(DownloadKind.ONGOING)

    def completed(self) -> DownloadProgress:
        """All files are here."""
        self._downloaded = self._total
        return self._progress(DownloadKind.COMPLETED)

    def waiting(self) -> DownloadProgress:
        """So much is here, and nobody brings the rest."""
        return self._progress(DownloadKind.PENDING)

    def failed(self, error: str, *, permanent: bool) -> DownloadProgress:
        """It did not work."""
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
