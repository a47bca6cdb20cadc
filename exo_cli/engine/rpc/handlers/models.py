"""RPC handlers that search, download, verify, import and quantize models.

They need only a `ModelHost`, so they also work without a running node. Disk access runs in worker threads.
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
    """Handlers that find available models and check which fit the cluster."""

    def __init__(self, node: ModelHost) -> None:
        self._node = node

    def methods(self) -> dict[str, Method]:
        return {"search_models": self.search_models, "fit_models": self.fit_models}

    async def search_models(self, params: Params, _tell: Tell) -> Item:
        """Search the catalog, then the hub, for `words`; without them, list the whole catalog.

        If the hub search fails, `note` gives the reason.
        """
        query = text(params, "words") or ""
        stored = await trio.to_thread.run_sync(self._node.store.models)
        local_names = {model.name for model in stored if model.is_whole}
        items = {entry.repository: _of_catalogue(entry) for entry in catalogue().values() if _has(entry, query)}
        response: Item = {"revision": self._node.state.index}
        if query:
            try:
                for hit in await self._node.store.search(query):
                    item = items.setdefault(str(hit["repository"]), _of_hub(hit))
                    item |= {"downloads": hit["downloads"], "gated": hit["gated"]}
            except ExoError as error:
                response["note"] = f"only the built-in catalog was searched ({error.message})"
        return {
            **response,
            "items": [
                {**item, "here": not local_names.isdisjoint((name, item["name"]))} for name, item in items.items()
            ],
        }

    async def fit_models(self, params: Params, _tell: Tell) -> Item:
        """List the catalog models that fit the cluster now, largest first.

        With `words`, list all matching models, with `why_not` for those that do not fit.

        Raises:
            InfeasibleError: no node can run any of the models.
            UnavailableError: this node has not joined a cluster.
        """
        if not self._node.state.nodes:
            raise UnavailableError("this node has not joined a cluster yet", "exo node show")
        query = text(params, "words") or ""
        matches = (entry for entry in catalogue().values() if _has(entry, query))
        entries = sorted(matches, key=lambda entry: -entry.card.storage_bytes)
        # Plan on a copy: the state keeps changing while the thread runs.
        items = await trio.to_thread.run_sync(_fits, self._node.state.copy(), entries)
        return {"revision": self._node.state.index, "items": [item for item in items if query or not item["why_not"]]}


def _fits(state: State, entries: Sequence[Entry]) -> list[Item]:
    plans = [(entry, choose(state, PlaceInstance(model_card=entry.card))) for entry in entries]
    rejections = [plan for _, plan in plans if isinstance(plan, Refused)]
    if rejections and len(rejections) == len(plans):
        raise error_for(rejections[0])
    items = [_fit(entry, plan) for entry, plan in plans]
    return sorted(items, key=lambda item: item["why_not"] is not None)


def _fit(entry: Entry, plan: Plan | Refused) -> Item:
    model_info: Item = {"model": entry.repository, "name": entry.name, "total_bytes": entry.card.storage_bytes}
    if isinstance(plan, Refused):
        empty_fields = dict.fromkeys(("needed_bytes", "usable_bytes", "n_nodes", "context_tokens", "tokens_per_second"))
        return {**model_info, **empty_fields, "why_not": plan.reason}
    shortfall, speed = plan.missing_bytes, tokens_per_second(plan, entry.active_share)
    return {
        **model_info,
        "needed_bytes": sum(part.memory_bytes for part in plan.parts),
        "usable_bytes": sum(plan.offer.memory[part.node_id].usable_bytes for part in plan.parts),
        "n_nodes": len(plan.parts),
        "context_tokens": plan.context_tokens,
        "tokens_per_second": round(speed, 1) if speed and not shortfall else None,
        "why_not": f"needs {bytes_said(shortfall)} more memory" if shortfall else None,
    }


def _has(entry: Entry, words: str) -> bool:
    """Return whether every query term occurs in the entry's name, repository or architecture."""
    names = f"{entry.name} {entry.repository} {entry.card.family}".lower()
    return all(_pattern(term).search(names) for term in words.lower().split())


def _pattern(word: str) -> re.Pattern[str]:
    """Compile a search term so that `8b` does not match 8bit, 1.8b or 48b."""
    return re.compile((r"(?<![\d.])" if word[0].isdigit() else "") + re.escape(word) + "(?!it)")


def _of_catalogue(entry: Entry) -> Item:
    card = entry.card
    metadata: Item = {"total_bytes": card.storage_bytes, "bits": card.bits or 16, "context_tokens": card.context_length}
    return {"model": entry.repository, "name": entry.name, **metadata, "downloads": None, "gated": None}


def _of_hub(found: Mapping[str, object]) -> Item:
    metadata: Item = {"total_bytes": found["bytes"], "bits": None, "context_tokens": None}
    return {"model": found["repository"], "name": None, **metadata}


TELL_SECONDS = 1.0


class Shelves:
    """Handlers for model files on this machine. They do not change the replicated state."""

    def __init__(self, node: ModelHost) -> None:
        self._node = node

    def methods(self) -> dict[str, Method]:
        return {
            "models": self.models,
            "pull_model": self.pull_model,
            "verify_model": self.verify_model,
            "remove_model": self.remove_model,
        }

    async def models(self, params: Params, _tell: Tell) -> Item:
        """List the local copies of `model` (default: all models), complete ones first.

        Presets precede them unless `presets` is false. Cached GGUF conversions come last.
        """
        name, store = text(params, "model"), self._node.store
        items = [] if params.get("presets") is False else await preset_items(self._node, name)
        cached = await trio.to_thread.run_sync(store.conversions.entries, name)
        if name is None or not (items or cached):
            items += [self._item(model) for model in await trio.to_thread.run_sync(store.models, name)]
        items += map(self._item, cached)
        return {"revision": self._node.state.index, "items": items}

    async def pull_model(self, params: Params, tell: Tell) -> Item:
        """Download `model` if needed and return its complete copy. Emits `progress`.

        A cancelled download resumes on the next call.
        """
        name = text(params, "model") or ""
        if await self._whole(name) is None:
            await self._fetch(name, await self._node.store.resolve(name), tell)
        return await self.whole_item(name)

    async def whole_item(self, name: str) -> Item:
        """Build the response for a complete local model. Raises NotFoundError if there is none."""
        if (complete := await self._whole(name)) is None:
            raise not_here(name)
        return {"revision": self._node.state.index, "item": self._item(complete)}

    async def _whole(self, name: str) -> "StoredModel | None":
        stored = await trio.to_thread.run_sync(self._node.store.models, name)
        return next((model for model in stored if model.is_whole), None)

    async def _fetch(self, name: str, card: "ModelCard", tell: Tell) -> None:
        """Download a model, emitting progress once per second."""
        meter = _Pace(name)
        await beside(partial(self._node.store.fetch, card, meter.moved), partial(_tell_on, meter, tell))

    async def verify_model(self, params: Params, tell: Tell) -> Item:
        """Verify the checksums of `model` and return its files by outcome (`right`: valid). Emits `progress`."""
        name = text(params, "model") or ""
        on_progress = progress_note(tell, name, "reading")
        report = await trio.to_thread.run_sync(self._node.store.verify, name, on_progress)
        files = {
            "right": list(report.right),
            "damaged": list(report.damaged),
            "unknown": list(report.unknown),
            "missing": list(report.missing),
        }
        item = {
            "model": name,
            "path": str(report.folder),
            "layers": [list(layer_range) for layer_range in report.layers],
            **files,
        }
        return {"revision": self._node.state.index, "item": item}

    async def remove_model(self, params: Params, _tell: Tell) -> Item:
        """Delete `model` and return the `deleted` paths. For a preset, `kept` names its base model."""
        name = text(params, "model") or ""
        if preset := await preset_of(self._node, name):
            file = await trio.to_thread.run_sync(self._node.store.presets.remove, name)
            item: Item = {"model": name, "deleted": [str(file)], "kept": preset.model}
            return {"revision": self._node.state.index, "item": item}
        if instance_ids := self._users(name) or await self._conversion_users(name):
            raise ConflictError(f"{name} is placed on this node", f"exo delete {instance_ids[0]}")
        directories = await trio.to_thread.run_sync(self._node.store.remove, name)
        return {
            "revision": self._node.state.index,
            "item": {"model": name, "deleted": [str(path) for path in directories]},
        }

    def _users(self, name: str) -> list[str]:
        """Return the IDs of the instances that run a model on this node."""
        return [
            instance.instance_id
            for instance in self._node.state.instances.values()
            if instance.shard_on(self._node.node_id)
            and repository_of(instance.model_card.model_id) == repository_of(name)
        ]

    async def _conversion_users(self, name: str) -> list[str]:
        """Return the local mlx instances that run from the cached conversion `name`."""
        node = self._node
        local = [
            instance
            for instance in node.state.instances.values()
            if instance.engine == "mlx" and instance.shard_on(node.node_id)
        ]
        return await trio.to_thread.run_sync(
            lambda: [
                instance.instance_id
                for instance in local
                if name in conversion_names(node.store.find(instance.model_card))
            ]
        )

    def _item(self, stored: "StoredModel") -> Item:
        return {**stored_item(stored), "instances": self._users(stored.name)}


def progress_note(tell: Tell, name: str, status: str) -> Callable[[int, int], None]:
    """Return a `(done_bytes, total_bytes)` callback for a worker thread that emits one event per percent.

    The callback raises if the request is cancelled, which aborts the work.
    """
    last_percent = -1

    def note(done_bytes: int, total_bytes: int) -> None:
        nonlocal last_percent
        trio.from_thread.check_cancelled()
        if (percent := 100 * done_bytes // max(1, total_bytes)) > last_percent:
            last_percent = percent
            trio.from_thread.run(tell, progress_event(name, status, f"{percent} %"))

    return note


async def _tell_on(pace: "_Pace", tell: Tell) -> None:
    while True:
        if (event := pace.news(trio.current_time())) is not None:
            await tell(event)
        await trio.sleep(TELL_SECONDS)


class _Pace:
    """Tracks a download's progress and its average rate since the first sample."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._first: tuple[float, int] | None = None
        self._here, self._total, self._told = 0, 0, -1

    def moved(self, here_bytes: int, total_bytes: int) -> None:
        self._here, self._total = here_bytes, total_bytes

    def news(self, now: float) -> Item | None:
        """Return a progress event, or None if the displayed percentage has not changed."""
        permille = 1000 * self._here // max(1, self._total)
        if self._total == 0 or permille == self._told:
            return None
        self._told, self._first = permille, self._first or (now, self._here)
        detail = f"{permille / 10:.1f} % of {bytes_said(self._total)}"
        seconds, received_bytes = now - self._first[0], self._here - self._first[1]
        if seconds > 0 and received_bytes > 0:
            eta_seconds = (self._total - self._here) * seconds / received_bytes
            detail += f", {bytes_said(received_bytes / seconds)}/s, {_time_said(eta_seconds)} left"
        return progress_event(self._name, "fetching", detail)


def progress_event(name: str, status: str, said: str) -> Item:
    """Build a `progress` event for a model."""
    return {"type": "progress", "item": {"model": name, "status": status, "progress": said}}


def _time_said(seconds: float) -> str:
    return f"{seconds:.0f} s" if seconds < 100 else f"{seconds / 60:.0f} min" if seconds < 6000 else "hours"


class Makings:
    """Handlers that create local models by importing or quantizing existing files."""

    def __init__(self, node: ModelHost) -> None:
        self._node, self._shelves = node, Shelves(node)

    def methods(self) -> dict[str, Method]:
        return {"import_model": self.import_model, "convert_model": self.convert_model}

    async def import_model(self, params: Params, tell: Tell) -> Item:
        """Import the model directory or GGUF file at `path` as `model` (default: its own name) and return it."""
        path = Path(text(params, "path") or "")
        if not path.is_absolute():
            raise UsageError("path must be absolute", "exo models import --help")
        card = await self._node.store.resolve(str(path))
        name = _default_name(card.model_id) if (requested_name := text(params, "model")) is None else requested_name
        target = await trio.to_thread.run_sync(self._node.store.new_folder, name, card.storage_bytes)
        on_progress = progress_note(tell, name, "copying")
        await trio.to_thread.run_sync(taken_over, path, target, on_progress, need_of(card))
        return await self._shelves.whole_item(name)

    async def convert_model(self, params: Params, tell: Tell) -> Item:
        """Quantize the 16-bit `model` to `bits`, downloading it if needed, and return the new model.

        `name` defaults to the source name with a suffix such as `-4bit`.
        """
        source_name, bits = text(params, "model") or "", params.get("bits")
        if bits not in (4, 8):
            raise UsageError(f"cannot quantize to {bits} bits: expected 4 or 8", "exo models convert --help")
        # Validate before starting a large download.
        card = await self._node.store.resolve(source_name)
        if card.bits is not None and card.bits < 16:
            raise UsageError(
                f"{source_name} is already quantized to {card.bits} bits", "exo models search  # find a 16-bit model"
            )
        if card.own_code:
            raise UsageError(f"cannot quantize {source_name}: it requires remote code", "exo models search")
        requested_name = text(params, "name")
        name = f"{_default_name(card.model_id)}-{bits}bit" if requested_name is None else requested_name
        needed_bytes = card.storage_bytes * bits // 16
        target = await trio.to_thread.run_sync(self._node.store.new_folder, name, needed_bytes)
        if card.source == "hub":
            await self._shelves.pull_model({"model": source_name}, tell)
        source = await trio.to_thread.run_sync(self._node.store.model_path, card)
        await tell(progress_event(name, "packing", f"to {bits} bits"))
        await _made(target, "--pack", source, target, str(bits))
        return await self._shelves.whole_item(name)


def _default_name(model_id: str) -> str:
    """Strip the revision, or the part number of a split GGUF file."""
    return re.sub(r"@.*|-00001-of-[0-9]{5}$", "", model_id)


async def _made(target: Path, *arguments: str | Path) -> None:
    """Run the subprocess that creates `target`, and clean up partial output even if cancelled."""
    try:
        await supervisor.run(*arguments)
    finally:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(cleared, target)


def of_models(node: ModelHost) -> dict[str, Method]:
    """Map the model and preset RPC method names to their handlers."""
    groups = (Shelves(node), Candidates(node), Makings(node), Presets(node))
    return {name: method for handlers in groups for name, method in handlers.methods().items()}


_HERE = "this-machine"


@dataclass(frozen=True, slots=True)
class Nobody:
    """The `ModelHost` used when no node is running: local files and no instances."""

    store: ModelStore
    state: State
    node_id: str = _HERE


def ask(method: str, params: Params, on_event: Callable[[Item], None]) -> Item:
    """Run one of `model_methods` in this process, passing events to `on_event`. Ctrl-C aborts it immediately.

    Raises:
        ExoError: the method failed, as it would on a node.
    """

    async def tell(event: Item) -> None:
        on_event(event)

    paths = find_paths()
    state = _own_state(paths.cache) if method == "fit_models" else State()
    host = Nobody(ModelStore(paths.models, conversions=paths.converted), state)
    try:
        return {**trio.run(of_models(host)[method], params, tell), "revision": None}
    except BaseExceptionGroup as group:
        if group.subgroup(KeyboardInterrupt):
            raise KeyboardInterrupt from None
        raise


def _own_state(cache: Path) -> State:
    """Build a one-node state for this machine. The first backend probe takes seconds and is then cached."""
    return State(nodes={_HERE: Node(facts=node_facts("this machine", cache=cache))})
