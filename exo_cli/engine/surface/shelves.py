"""Shelves: the model files on this node's machine, whole or not, its own or another program's. Asks the disk aside."""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Protocol

import trio

from exo_cli.engine.beside import beside
from exo_cli.engine.control import Method, Params, Tell
from exo_cli.engine.core.errors import ConflictError
from exo_cli.engine.core.items import Item
from exo_cli.engine.core.quantities import bytes_said
from exo_cli.engine.store.catalogue import repository_of
from exo_cli.engine.store.conversions import conversion_names
from exo_cli.engine.store.inventory import not_here
from exo_cli.engine.surface.asked import text
from exo_cli.engine.surface.presets import preset_items, preset_of, stored_item

if TYPE_CHECKING:
    from exo_cli.engine.core.cards import ModelCard
    from exo_cli.engine.core.state import State
    from exo_cli.engine.store import ModelStore
    from exo_cli.engine.store.inventory import StoredModel

TELL_SECONDS = 1.0


class Owner(Protocol):
    """Whose machine it is: a node, or nobody while none runs."""

    @property
    def store(self) -> "ModelStore":
        """The files."""
        ...

    @property
    def state(self) -> "State":
        """What is placed."""
        ...

    @property
    def node_id(self) -> str:
        """The machine's name in that state."""
        ...


class Shelves:
    """Methods about files; the cluster hears of none of them."""

    def __init__(self, node: Owner) -> None:
        """The files are those of the node's store."""
        self._node = node

    def methods(self) -> dict[str, Method]:
        """By the names that clients ask for."""
        return {
            "models": self.models,
            "pull_model": self.pull_model,
            "verify_model": self.verify_model,
            "remove_model": self.remove_model,
        }

    async def models(self, params: Params, _tell: Tell) -> Item:
        """`model` (else all); the result's items are its copies, whole ones first.

        Presets stand before them, unless `presets` is false. Cached GGUF conversions come last.
        """
        name, store = text(params, "model"), self._node.store
        items = [] if params.get("presets") is False else await preset_items(self._node, name)
        cached = await trio.to_thread.run_sync(store.conversions.entries, name)
        if name is None or not (items or cached):
            items += [self._item(each) for each in await trio.to_thread.run_sync(store.models, name)]
        items += map(self._item, cached)
        return {"revision": self._node.state.index, "items": items}

    async def pull_model(self, params: Params, tell: Tell) -> Item:
        """`model`: bring its files here, unless they are; tells `progress`; the result's item is the whole copy.

        Cancelled, it leaves what has come, and the next one goes on there.
        """
        name = text(params, "model") or ""
        if await self._whole(name) is None:
            await self._fetch(name, await self._node.store.resolve(name), tell)
        return await self.whole_item(name)

    async def whole_item(self, name: str) -> Item:
        """The result about a model that is here.

        Raises:
            NotFoundError: it is not, or not any more.
        """
        if (whole := await self._whole(name)) is None:
            raise not_here(name)
        return {"revision": self._node.state.index, "item": self._item(whole)}

    async def _whole(self, name: str) -> "StoredModel | None":
        stored = await trio.to_thread.run_sync(self._node.store.models, name)
        return next((each for each in stored if each.is_whole), None)

    async def _fetch(self, name: str, card: "ModelCard", tell: Tell) -> None:
        """Fetch, and tell each second how far it is."""
        pace = _Pace(name)
        await beside(partial(self._node.store.fetch, card, pace.moved), partial(_tell_on, pace, tell))

    async def verify_model(self, params: Params, tell: Tell) -> Item:
        """`model`; tells `progress`; the result's item has its files by what their hashes say."""
        name = text(params, "model") or ""
        note = progress_note(tell, name, "reading")
        found = await trio.to_thread.run_sync(self._node.store.verify, name, note)
        files = {kind: list(getattr(found, kind)) for kind in ("right", "damaged", "unknown", "missing")}
        item = {"model": name, "path": str(found.folder), "layers": [list(each) for each in found.layers], **files}
        return {"revision": self._node.state.index, "item": item}

    async def remove_model(self, params: Params, _tell: Tell) -> Item:
        """`model`; the result's item has what was deleted; of a preset `kept` is the model that it names."""
        name = text(params, "model") or ""
        if preset := await preset_of(self._node, name):
            file = await trio.to_thread.run_sync(self._node.store.presets.remove, name)
            item: Item = {"model": name, "deleted": [str(file)], "kept": preset.model}
            return {"revision": self._node.state.index, "item": item}
        if users := self._users(name) or await self._conversion_users(name):
            raise ConflictError(f"{name} is placed on this node", f"exo delete {users[0]}")
        folders = await trio.to_thread.run_sync(self._node.store.remove, name)
        return {"revision": self._node.state.index, "item": {"model": name, "deleted": [str(each) for each in folders]}}

    def _users(self, name: str) -> list[str]:
        """The instances that run a model here."""
        return [
            instance.instance_id
            for instance in self._node.state.instances.values()
            if instance.shard_on(self._node.node_id)
            and repository_of(instance.model_card.model_id) == repository_of(name)
        ]

    async def _conversion_users(self, name: str) -> list[str]:
        """Return the local mlx instances that run from the cached conversion `name`."""
        node = self._node
        local = [each for each in node.state.instances.values() if each.engine == "mlx" and each.shard_on(node.node_id)]
        return await trio.to_thread.run_sync(
            lambda: [each.instance_id for each in local if name in conversion_names(node.store.find(each.model_card))]
        )

    def _item(self, stored: "StoredModel") -> Item:
        return {**stored_item(stored), "instances": self._users(stored.name)}


def progress_note(tell: Tell, name: str, status: str) -> Callable[[int, int], None]:
    """What a thread calls with how many bytes it has done of how many: tells each percent.

    Raises when nobody listens any more, which ends the work.
    """
    told = -1

    def note(done_bytes: int, total_bytes: int) -> None:
        nonlocal told
        trio.from_thread.check_cancelled()
        if (part := 100 * done_bytes // max(1, total_bytes)) > told:
            told = part
            trio.from_thread.run(tell, progress_event(name, status, f"{part} %"))

    return note


async def _tell_on(pace: "_Pace", tell: Tell) -> None:
    while True:
        if (event := pace.news(trio.current_time())) is not None:
            await tell(event)
        await trio.sleep(TELL_SECONDS)


class _Pace:
    """How far a fetch is, and how fast it goes since this one began."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._first: tuple[float, int] | None = None
        self._here, self._total, self._told = 0, 0, -1

    def moved(self, here_bytes: int, total_bytes: int) -> None:
        """So much is here."""
        self._here, self._total = here_bytes, total_bytes

    def news(self, now: float) -> Item | None:
        """The event for people, if it says something new."""
        part = 1000 * self._here // max(1, self._total)
        if self._total == 0 or part == self._told:
            return None
        self._told, self._first = part, self._first or (now, self._here)
        said = f"{part / 10:.1f} % of {bytes_said(self._total)}"
        seconds, came = now - self._first[0], self._here - self._first[1]
        if seconds > 0 and came > 0:
            left = (self._total - self._here) * seconds / came
            said += f", {bytes_said(came / seconds)}/s, {_time_said(left)} left"
        return progress_event(self._name, "fetching", said)


def progress_event(name: str, status: str, said: str) -> Item:
    """The event that tells how a model is coming along."""
    return {"type": "progress", "item": {"model": name, "status": status, "progress": said}}


def _time_said(seconds: float) -> str:
    return f"{seconds:.0f} s" if seconds < 100 else f"{seconds / 60:.0f} min" if seconds < 6000 else "hours"
