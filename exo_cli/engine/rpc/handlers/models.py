"""Alone: questions about models and this machine's files while no node runs, answered as a node would.

What is answered about models and their files: it needs a machine, and no cluster.

Makings: models that are made on this machine under a new name, of files that are here.

Shelves: the model files on this node's machine, whole or not, its own or another program's. Asks the disk aside.

Candidates: models that nobody has placed yet: which there are, and which of them this cluster can run.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import trio

from exo_cli.engine.core.errors import ConflictError, ExoError, Refused, UnavailableError, UsageError, error_for
from exo_cli.engine.core.lib.units import bytes_said
from exo_cli.engine.core.placement import Plan, choose, tokens_per_second
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.protocol.views import Item
from exo_cli.engine.core.state import Node, State
from exo_cli.engine.probe import node_facts
from exo_cli.engine.rpc.context import ModelHost
from exo_cli.engine.rpc.handlers.presets import Presets, preset_items, preset_of, stored_item
from exo_cli.engine.rpc.params import text
from exo_cli.engine.rpc.server import Method, Params, Tell
from exo_cli.engine.runner import supervisor
from exo_cli.engine.store.catalogue import Entry, catalogue, repository_of
from exo_cli.engine.store.conversions import conversion_names
from exo_cli.engine.store.files import taken_over
from exo_cli.engine.store.inventory import not_here
from exo_cli.engine.store.models import ModelStore, need_of
from exo_cli.engine.system.concurrency import beside
from exo_cli.engine.system.files import cleared
from exo_cli.engine.system.paths import find_paths

if TYPE_CHECKING:
    from exo_cli.engine.core.cards import ModelCard
    from exo_cli.engine.store.inventory import StoredModel


class Candidates:
    """Methods about models that could be had."""

    def __init__(self, node: ModelHost) -> None:
        """What is here already is seen in the node's store."""
        self._node = node

    def methods(self) -> dict[str, Method]:
        """By the names that clients ask for."""
        return {"search_models": self.search_models, "fit_models": self.fit_models}

    async def search_models(self, params: Params, _tell: Tell) -> Item:
        """`words` (else all of the catalogue); the result's items are models of the catalogue, then others of the hub.

        `note` says why the hub was not asked, if it was not.
        """
        words = text(params, "words") or ""
        stored = await trio.to_thread.run_sync(self._node.store.models)
        here = {each.name for each in stored if each.is_whole}
        items = {entry.repository: _of_catalogue(entry) for entry in catalogue().values() if _has(entry, words)}
        answer: Item = {"revision": self._node.state.index}
        if words:
            try:
                for found in await self._node.store.search(words):
                    item = items.setdefault(str(found["repository"]), _of_hub(found))
                    item |= {"downloads": found["downloads"], "gated": found["gated"]}
            except ExoError as error:
                answer["note"] = f"only the built-in catalogue was searched ({error.message})"
        return {
            **answer,
            "items": [{**item, "here": not here.isdisjoint((name, item["name"]))} for name, item in items.items()],
        }

    async def fit_models(self, params: Params, _tell: Tell) -> Item:
        """`words`; the result's items are models of the catalogue as they would be placed now, the largest first.

        With words also those that do not fit, and why.

        Raises:
            InfeasibleError: no node can run any.
            UnavailableError: this node belongs to no cluster yet.
        """
        if not self._node.state.nodes:
            raise UnavailableError("this node has found no cluster yet", "exo node show")
        words = text(params, "words") or ""
        found = (entry for entry in catalogue().values() if _has(entry, words))
        entries = sorted(found, key=lambda entry: -entry.card.storage_bytes)
        # A copy, since this takes its time, and the events go on meanwhile.
        items = await trio.to_thread.run_sync(_fits, self._node.state.copy(), entries)
        return {"revision": self._node.state.index, "items": [each for each in items if words or not each["why_not"]]}


def _fits(state: State, entries: Sequence[Entry]) -> list[Item]:
    plans = [(entry, choose(state, PlaceInstance(model_card=entry.card))) for entry in entries]
    refusals = [plan for _, plan in plans if isinstance(plan, Refused)]
    if refusals and len(refusals) == len(plans):
        raise error_for(refusals[0])
    items = [_fit(entry, plan) for entry, plan in plans]
    return sorted(items, key=lambda item: item["why_not"] is not None)


def _fit(entry: Entry, plan: Plan | Refused) -> Item:
    about: Item = {"model": entry.repository, "name": entry.name, "total_bytes": entry.card.storage_bytes}
    if isinstance(plan, Refused):
        nothing = dict.fromkeys(("needed_bytes", "usable_bytes", "n_nodes", "context_tokens", "tokens_per_second"))
        return {**about, **nothing, "why_not": plan.reason}
    missing, speed = plan.missing_bytes, tokens_per_second(plan, entry.active_share)
    return {
        **about,
        "needed_bytes": sum(part.memory_bytes for part in plan.parts),
        "usable_bytes": sum(plan.offer.memory[part.node_id].usable_bytes for part in plan.parts),
        "n_nodes": len(plan.parts),
        "context_tokens": plan.context_tokens,
        "tokens_per_second": round(speed, 1) if speed and not missing else None,
        "why_not": f"{bytes_said(missing)} more than there is" if missing else None,
    }


def _has(entry: Entry, words: str) -> bool:
    """Whether every word is somewhere in an entry's names."""
    names = f"{entry.name} {entry.repository} {entry.card.family}".lower()
    return all(_pattern(word).search(names) for word in words.lower().split())


def _pattern(word: str) -> re.Pattern[str]:
    """`8b` is neither 8bit nor 1.8b nor 48b."""
    return re.compile((r"(?<![\d.])" if word[0].isdigit() else "") + re.escape(word) + "(?!it)")


def _of_catalogue(entry: Entry) -> Item:
    card = entry.card
    known: Item = {"total_bytes": card.storage_bytes, "bits": card.bits or 16, "context_tokens": card.context_length}
    return {"model": entry.repository, "name": entry.name, **known, "downloads": None, "gated": None}


def _of_hub(found: Mapping[str, object]) -> Item:
    known: Item = {"total_bytes": found["bytes"], "bits": None, "context_tokens": None}
    return {"model": found["repository"], "name": None, **known}


TELL_SECONDS = 1.0


class Shelves:
    """Methods about files; the cluster hears of none of them."""

    def __init__(self, node: ModelHost) -> None:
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


class Makings:
    """Methods that add to the shelves."""

    def __init__(self, node: ModelHost) -> None:
        """What is made goes into the folders of the node's store."""
        self._node, self._shelves = node, Shelves(node)

    def methods(self) -> dict[str, Method]:
        """By the names that clients ask for."""
        return {"import_model": self.import_model, "convert_model": self.convert_model}

    async def import_model(self, params: Params, tell: Tell) -> Item:
        """`path` of a model folder or a GGUF file, `model` (else its name); the result's item is the new one."""
        path = Path(text(params, "path") or "")
        if not path.is_absolute():
            raise UsageError("path has to be a whole one", "exo models import --help")
        card = await self._node.store.resolve(str(path))
        name = _default_name(card.model_id) if (given := text(params, "model")) is None else given
        target = await trio.to_thread.run_sync(self._node.store.new_folder, name, card.storage_bytes)
        note = progress_note(tell, name, "copying")
        await trio.to_thread.run_sync(taken_over, path, target, note, need_of(card))
        return await self._shelves.whole_item(name)

    async def convert_model(self, params: Params, tell: Tell) -> Item:
        """`model` of 16 bits, fetched if it is not here, and `bits`; the result's item is the new one.

        `name`: what that is called, else the old name with `-4bit` after it.
        """
        asked, bits = text(params, "model") or "", params.get("bits")
        if bits not in (4, 8):
            raise UsageError(f"{bits} bits: mlx-lm packs a weight into 4 or 8", "exo models convert --help")
        # What would be refused in the end is refused before many bytes are fetched for it.
        card = await self._node.store.resolve(asked)
        if card.bits is not None and card.bits < 16:
            raise UsageError(f"{asked} has {card.bits} bits a weight already", "exo models search  # others")
        if card.own_code:
            raise UsageError(
                f"{asked} brings program code of its own; what mlx-lm knows can be packed", "exo models search"
            )
        given = text(params, "name")
        name = f"{_default_name(card.model_id)}-{bits}bit" if given is None else given
        needed = card.storage_bytes * bits // 16
        target = await trio.to_thread.run_sync(self._node.store.new_folder, name, needed)
        if card.source == "hub":
            await self._shelves.pull_model({"model": asked}, tell)
        source = await trio.to_thread.run_sync(self._node.store.model_path, card)
        await tell(progress_event(name, "packing", f"into {bits} bits"))
        await _made(target, "--pack", source, target, str(bits))
        return await self._shelves.whole_item(name)


def _default_name(model_id: str) -> str:
    """Strip the revision, or the part number of a split GGUF file."""
    return re.sub(r"@.*|-00001-of-[0-9]{5}$", "", model_id)


async def _made(target: Path, *arguments: str | Path) -> None:
    """Have the child program make a folder; one that was broken off leaves no half of it."""
    try:
        await supervisor.run(*arguments)
    finally:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(cleared, target)


def of_models(node: ModelHost) -> dict[str, Method]:
    """The methods by the name that clients ask for them."""
    rooms = (Shelves(node), Candidates(node), Makings(node), Presets(node))
    return {name: method for room in rooms for name, method in room.methods().items()}


_HERE = "this-machine"


@dataclass(frozen=True, slots=True)
class Nobody:
    """The owner of a machine without a node: its files, and no instances."""

    store: ModelStore
    state: State
    node_id: str = _HERE


def ask(method: str, params: Params, on_event: Callable[[Item], None]) -> Item:
    """The result of a method of `of_models`; events come while it works. An interrupt ends it at once.

    Raises:
        ExoError: what a node would refuse too.
    """

    async def tell(event: Item) -> None:
        on_event(event)

    paths = find_paths()
    state = _own_state(paths.cache) if method == "fit_models" else State()
    nobody = Nobody(ModelStore(paths.models, conversions=paths.converted), state)
    try:
        return {**trio.run(of_models(nobody)[method], params, tell), "revision": None}
    except BaseExceptionGroup as group:
        if group.subgroup(KeyboardInterrupt):
            raise KeyboardInterrupt from None
        raise


def _own_state(cache: Path) -> State:
    """A cluster of this machine alone. What mlx can do here is measured once, which takes seconds."""
    return State(nodes={_HERE: Node(facts=node_facts("this machine", cache=cache))})
