"""RPC handlers that download, verify, import and quantize models.

They need only a `ModelHost`, so they also work without a running node. Disk access runs in worker threads.
"""

import math
import re
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import trio

from exo_cli.engine.client.wait_subjects import describe_wait
from exo_cli.engine.core.engines import engine_profile
from exo_cli.engine.core.errors import (
    ConflictError,
    ExoError,
    InfeasibleError,
    NotFoundError,
    UsageError,
)
from exo_cli.engine.core.hints import Hint, quote
from exo_cli.engine.core.lib.units import format_bytes
from exo_cli.engine.core.models.hub_names import normalize_hub_name
from exo_cli.engine.core.placement.engines import AUTO
from exo_cli.engine.core.placement.memory import estimate_parameter_count
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.sampling import Sampling
from exo_cli.engine.core.state import Node, State
from exo_cli.engine.rpc.catalog_names import resolve_catalog_name, resolve_removed_name, resolve_stored_name
from exo_cli.engine.rpc.context import ModelHost
from exo_cli.engine.rpc.handlers.model_search import MeasureSpeeds, ModelSearchHandlers
from exo_cli.engine.rpc.handlers.presets import PresetHandlers, describe_settings, preset_items, stored_model_item
from exo_cli.engine.rpc.names import expand_alias, find_preset, resolve_model_source
from exo_cli.engine.rpc.server import RpcMethod, bind
from exo_cli.engine.runner import supervisor
from exo_cli.engine.runner.speed_probe import SpeedProbe
from exo_cli.engine.store.catalogue import list_model_ids, resolve_short_name
from exo_cli.engine.store.conversions import conversion_names
from exo_cli.engine.store.disk_use import measure_disk_use
from exo_cli.engine.store.files import import_model_files, read_parameter_count
from exo_cli.engine.store.gguf_projector import find_projector
from exo_cli.engine.store.inventory import card_from_path, not_stored_error, read_capabilities, read_gguf
from exo_cli.engine.store.locations import describe_download_fallback, free_download_bytes
from exo_cli.engine.store.lookup import file_selection, is_hub_model
from exo_cli.engine.store.models import ModelStore
from exo_cli.engine.store.name_suggestions import resolve_tagged_name
from exo_cli.engine.store.ollama_files import read_format_warning
from exo_cli.engine.store.ollama_settings import read_ollama_settings
from exo_cli.engine.store.pinned import stored_name
from exo_cli.engine.store.progress import listen_to_progress
from exo_cli.engine.store.sampling_defaults import find_sampling_defaults, parse_generation_config, parse_gguf_sampling
from exo_cli.engine.system.concurrency import run_with_background
from exo_cli.engine.system.filesystem.files import clean_up_partial, read_json
from exo_cli.engine.system.hardware import probe_node
from exo_cli.engine.system.home.paths import Paths, find_paths
from exo_cli.engine.system.machine.power import prevent_idle_sleep
from exo_cli.engine.system.software.engine_plugins import discover_engine_plugins
from exo_cli.engine.system.software.llama_server import find_llama_server
from exo_cli.engine.system.waits import waiting_for

if TYPE_CHECKING:
    from exo_cli.engine.core.cards import ModelCard
    from exo_cli.engine.core.instance import Instance
    from exo_cli.engine.store.inventory import StoredModel


PROGRESS_INTERVAL_SECONDS = 1.0
_GGUF_FILE_TYPE = re.compile(r"\b(?:[IT]?Q\d(?:_[0-9A-Z]{1,3})+|B?F16|F32|MXFP4)\b")


_OnRemoved = Callable[[str], Awaitable[None]]


class LocalModelHandlers:
    """Handlers for model files on this machine. They do not change the replicated state."""

    def __init__(self, node: ModelHost, on_removed: _OnRemoved | None = None) -> None:
        self._node = node
        self._on_removed = on_removed

    async def models(self, params: rpc.ModelParams, _emit: object) -> rpc.ModelList:
        """List the local copies of `model` (default: all models).

        The order is presets (unless `presets` is false), stored models, and cached conversions of GGUF files. With
        `details`, the copies of `model` also have its size and precision.
        """
        requested = params.get("model")
        store = self._node.store
        name = await self._resolve_to_stored_name(requested) if requested else requested
        presets = [] if params.get("presets") is False else await preset_items(self._node, name)
        if params.get("presets_only"):  # Each chat asks this, so it must not read a model's files.
            return {"revision": self._node.state.index, "items": presets}
        conversions = await trio.to_thread.run_sync(store.conversions.entries, name)
        items = list(presets)
        # Presets and conversions have names of their own. Asking for such a name does not list the underlying model.
        asks_for_preset_or_conversion = name is not None and bool(presets or conversions)
        if not asks_for_preset_or_conversion:
            stored = await trio.to_thread.run_sync(store.models, name)
            items += map(self._model_item, stored)
        items += map(self._model_item, conversions)
        for item in items:
            if path := item.get("path"):
                await _add_file_facts(item, Path(path), with_details=bool(name and params.get("details")))
        response: rpc.ModelList = {"revision": self._node.state.index, "items": items}
        if params.get("disk_use"):
            response["disk_use"] = await trio.to_thread.run_sync(measure_disk_use, find_paths(), store.locations)
        return response

    async def _resolve_to_stored_name(self, requested: str) -> str:
        source = await resolve_model_source(self._node, requested)
        return await resolve_stored_name(self._node, source)

    async def pull_model(self, params: rpc.ModelParams, emit: rpc.Emit[rpc.ProgressEvent]) -> rpc.ItemResult[rpc.Model]:
        """Download `model` if needed and return its complete copy. Emits `progress`.

        A cancelled download resumes on the next call.
        """
        source = await resolve_model_source(self._node, params.get("model") or "")
        name, note = await resolve_catalog_name(self._node, source)
        await self.download(name, emit)
        response = await self.complete_model_response(name)
        if note:
            response["item"]["format_note"] = note
        return response

    async def download(self, name: str, emit: rpc.Emit[rpc.ProgressEvent]) -> None:
        """Download a model unless it is complete. A catalog name means the MLX conversion."""
        if await self._find_complete(name) is None:
            await self._fetch(name, await self._resolve_card(name, emit), emit)

    async def _resolve_card(self, name: str, emit: rpc.Emit[rpc.ProgressEvent]) -> ModelCard:
        """Return a model's card, after checking that the mlx engine can load the model. Emit progress meanwhile."""
        with listen_to_progress(lambda text: emit(progress_event(name, "fetching", text))):
            card = await self._node.store.resolve(name)
            if not discover_engine_plugins():  # A plugin may load what the mlx engine cannot.
                await self._node.store.check_model(card)
        return card

    async def complete_model_response(self, name: str) -> rpc.ItemResult[rpc.Model]:
        """Build the response for a complete local model. Raises NotFoundError if there is none."""
        if (complete := await self._find_complete(name)) is None:
            raise not_stored_error(name)
        return {"revision": self._node.state.index, "item": self._model_item(complete)}

    async def _find_complete(self, name: str) -> StoredModel | None:
        stored = await trio.to_thread.run_sync(self._node.store.models, name)
        return next((model for model in stored if model.is_complete), None)

    async def _fetch(self, name: str, card: ModelCard, emit: rpc.Emit[rpc.ProgressEvent]) -> None:
        """Download a model, emitting progress once per second."""
        meter = _DownloadMeter(name)
        if warning := await trio.to_thread.run_sync(self._node.store.describe_download_fallback, card):
            await emit({"type": "warning", "text": warning})
        with prevent_idle_sleep():
            await run_with_background(
                partial(self._node.store.fetch, card, meter.update), partial(_emit_download_progress, meter, emit)
            )

    async def verify_model(
        self, params: rpc.ModelParams, emit: rpc.Emit[rpc.ProgressEvent]
    ) -> rpc.ItemResult[rpc.Model]:
        """Verify the checksums of `model` and return its files by outcome. Emits `progress`."""
        source = await resolve_model_source(self._node, params.get("model") or "")
        name = await resolve_stored_name(self._node, source)
        on_progress = make_progress_callback(emit, name, "verifying")
        report = await trio.to_thread.run_sync(self._node.store.verify, name, on_progress)
        item: rpc.Model = {
            "model": name,
            "path": str(report.folder),
            "layers": [list(layer_range) for layer_range in report.layers],
            "verified": list(report.intact),
            "damaged": list(report.damaged),
            "unknown": list(report.unknown),
            "missing": list(report.missing),
        }
        return {"revision": self._node.state.index, "item": item}

    async def remove_model(self, params: rpc.ModelParams, _emit: object) -> rpc.ItemResult[rpc.Model]:
        """Delete `model` and return the `deleted` paths. For a preset, `kept` names its base model if that is stored.

        Without `force`, files stay while presets or adapters need them, and `needed_by` names those.
        `remaining` lists what exo did not write, and has left in the `deleted` directories or in another copy.

        An abbreviation raises NotFoundError with the `full_name` in its details: it could be the name of a preset or
        import that is already deleted, and repeating that command must not delete a similarly named download.
        """
        name = await self._require_full_name(params)
        if preset := await find_preset(self._node, name):
            copies = await trio.to_thread.run_sync(self._node.store.models, name)
            file = await trio.to_thread.run_sync(self._node.store.presets.remove, name)
            item: rpc.Model = {"model": name, "deleted": [str(file)]}
            if copies:
                item["kept"] = preset.model
            return {"revision": self._node.state.index, "item": item}
        dependents = await trio.to_thread.run_sync(self._node.store.find_dependents, name)
        # This check is the last, so that a client may unload the model and expect the removal to succeed.
        if instance_ids := self._instances_using(name) or await self._instances_using_files(name):
            hint = f"exo delete {instance_ids[0]}"
            raise ConflictError(f"{name} is placed on this node", hint, details={"full_name": name})
        if dependents and not params.get("force"):
            return {"revision": self._node.state.index, "item": {"model": name, "deleted": [], "needed_by": dependents}}
        confirmed = [Path(path) for path in params.get("confirmed") or ()]
        directories = await trio.to_thread.run_sync(self._node.store.remove, name, confirmed)
        if self._on_removed:
            await self._on_removed(name)
        item = {"model": name, "deleted": [str(path) for path in directories]}
        folders = {*directories, *self._node.store.own_folders(name)}
        if remaining := await trio.to_thread.run_sync(lambda: [str(path) for f in folders for path in f.glob("*")]):
            item["remaining"] = sorted(remaining)
        return {"revision": self._node.state.index, "item": item}

    async def remove_download(self, params: rpc.ModelParams, emit: object) -> rpc.ItemResult[rpc.Model]:
        """Like `remove_model`, but refuse whatever the hub cannot supply again, such as an import or a preset."""
        name = await self._require_full_name(params)
        store = self._node.store
        refusal = UsageError(
            f"cannot delete {name}: it is not an unmodified download by exo", f"exo models rm {quote(name)}"
        )
        if await find_preset(self._node, name) is not None:
            raise refusal
        if await trio.to_thread.run_sync(store.is_download, name):
            return await self.remove_model({"model": name}, emit)
        copies = await trio.to_thread.run_sync(store.models, name)
        raise refusal if copies else not_stored_error(name)

    async def _require_full_name(self, params: rpc.ModelParams) -> str:
        """Return the name of the preset or model to delete. Raises NotFoundError for an abbreviation."""
        name = normalize_hub_name(params.get("model") or "")
        if preset := await find_preset(self._node, name):
            return preset.name
        if name.startswith("/"):
            return await self._find_name_at_path(name)
        if (full_name := await expand_alias(self._node, name)) != name:
            raise NotFoundError(
                f"no model is named exactly {name!a}",
                f"exo models rm {quote(full_name)}",
                details={"full_name": full_name},
            )
        return await resolve_removed_name(self._node, name)

    async def _find_name_at_path(self, path: str) -> str:
        """Return the name under which to delete the model at `path`. Raises NotFoundError if exo did not store it.

        Deleting by name removes all copies, so raise UsageError if the model also has a copy elsewhere.
        """
        store = self._node.store
        # The path may be a cached safetensors conversion of a GGUF file. A conversion never has a second copy.
        for conversion in await trio.to_thread.run_sync(store.conversions.entries):
            if conversion.folder == Path(path):
                return conversion.name
        # Given a path, `store.models` returns the one model there, or raises UsageError if there is none.
        [stored] = await trio.to_thread.run_sync(store.models, str(Path(path)))
        if not stored.location.is_writable:
            raise NotFoundError(f"exo did not store {path}, and does not delete it", f"ls -l {quote(path)}")
        folders = store.own_folders(stored.name)
        other_copies = [folder for folder in folders if folder.exists() and not stored.folder.is_relative_to(folder)]
        if other_copies:
            hint = Hint(f"exo models rm {quote(stored.name)}", "deletes all of its copies")
            raise UsageError(f"{stored.name} is also stored in {other_copies[0]}", hint, code="ambiguous")
        return stored.name

    def _instances_using(self, name: str) -> list[str]:
        """Return the IDs of the instances that run a model on this node."""
        instance_ids = []
        for instance in self._node.state.instance_components():
            if not instance.shard_on_node(self._node.node_id):
                continue
            card = instance.model_card
            if resolve_short_name(name) in (resolve_short_name(card.model_id), stored_name(card)):
                instance_ids.append(instance.instance_id)
        return instance_ids

    async def _instances_using_files(self, name: str) -> list[str]:
        """Return the IDs of the instances on this node that read the files of `name` under another name."""
        node = self._node
        local = [instance for instance in node.state.instance_components() if instance.shard_on_node(node.node_id)]

        def uses_files(instance: Instance) -> bool:
            card = instance.model_card
            if card.path and any(Path(card.path).is_relative_to(folder) for folder in node.store.own_folders(name)):
                return True  # It was placed by a path inside one of the model's folders.
            # The mlx engine runs a GGUF file from a cached conversion, and `name` may be that conversion.
            return engine_profile(instance.engine).converts_gguf and name in conversion_names(node.store.find(card))

        instances = await trio.to_thread.run_sync(lambda: list(filter(uses_files, local)))
        return [instance.instance_id for instance in instances]

    def _model_item(self, stored: StoredModel) -> rpc.Model:
        return {**stored_model_item(stored), "instances": self._instances_using(stored.name)}


async def _add_file_facts(item: rpc.Model, path: Path, *, with_details: bool) -> None:
    """Add a stored model's capabilities and, if asked, its details. Mark it as unsupported if its format is."""
    item["capabilities"] = list(await trio.to_thread.run_sync(read_capabilities, path, item["model"]))
    if warning := await trio.to_thread.run_sync(read_format_warning, item["model"], path):
        item |= {"state": "unsupported", "capabilities": [], "warning": warning}
        return
    try:
        settings = await trio.to_thread.run_sync(read_ollama_settings, path, item["model"])
    except InfeasibleError as error:
        item |= {"state": "unsupported", "capabilities": [], "warning": error.message.partition(" ")[2]}
        return
    if settings.warning:
        item["warning"] = settings.warning
    if settings.preset:
        item.update(cast("rpc.Model", describe_settings(settings.preset)))
    if with_details:
        await trio.to_thread.run_sync(_add_details, item, path)


def _add_details(item: rpc.Model, path: Path) -> None:
    """Add a text model's architecture, size, precision, context length and sampling, if its files can be read."""
    try:
        card = card_from_path(path)
        headers = None
        if card.source == "gguf" and card.path:
            _, headers = read_gguf(Path(card.path), card.model_id)
    except ExoError:
        return
    if card.lora or card.supports("image"):
        return
    quantization = f"{card.bits or 16}-bit"
    n_parameters = 0
    if headers:  # A GGUF file lists its tensors, and its name may have a type such as Q4_K_M.
        n_parameters = sum(math.prod(tensor.shape) for header in headers for tensor in header.tensors)
        file_name = Path(card.path or "").name
        if file_type := _GGUF_FILE_TYPE.search(file_name.upper()):
            quantization = file_type.group()
    item["architecture"] = card.family
    item["parameters"] = n_parameters or read_parameter_count(path) or estimate_parameter_count(card)
    item["quantization"] = quantization
    item["context_length"] = card.context_length
    if not card.supports("completion"):
        return
    repository = Sampling()
    if headers:
        repository = parse_gguf_sampling(headers[0].metadata)
    else:
        with suppress(OSError, ValueError):  # Loading the model reports a damaged file.
            repository = parse_generation_config(read_json(Path(card.path or path) / "generation_config.json"))
    _add_defaults(item, repository)


def _add_defaults(item: rpc.Model, repository: Sampling) -> None:
    """Add a chat model's default sampling and reasoning effort, given the settings in its `repository`."""
    defaults = find_sampling_defaults(item.get("from") or item["model"], repository)
    item["default_sampling"] = defaults.describe(preset=Sampling.model_validate(item.get("sampling") or {}))
    if defaults.maker_source:
        item["maker_source"] = defaults.maker_source
    if defaults.effort:
        item["default_effort"] = defaults.effort


def make_progress_callback(emit: rpc.Emit[rpc.ProgressEvent], name: str, status: str) -> Callable[[int, int], None]:
    """Return a `(done_bytes, total_bytes)` callback for a worker thread that emits one event per percent.

    The callback raises if the request is cancelled, which aborts the work.
    """
    last_percent = -1

    def on_progress(done_bytes: int, total_bytes: int) -> None:
        nonlocal last_percent
        trio.from_thread.check_cancelled()
        percent = 100 * done_bytes // max(1, total_bytes)
        if percent > last_percent:
            last_percent = percent
            trio.from_thread.run(emit, progress_event(name, status, f"{percent} %", done_bytes, total_bytes))

    return on_progress


async def _emit_download_progress(meter: _DownloadMeter, emit: rpc.Emit[rpc.ProgressEvent]) -> None:
    while True:
        if (event := meter.poll_event(trio.current_time())) is not None:
            await emit(event)
        await trio.sleep(PROGRESS_INTERVAL_SECONDS)


class _DownloadMeter:
    """Tracks a download's progress and its average rate since the first sample."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._first_sample: tuple[float, int] | None = None
        self._downloaded = 0
        self._total = 0
        self._last_permille = -1
        self._last_downloaded = -1
        self._detail = ""

    def update(self, downloaded_bytes: int, total_bytes: int) -> None:
        self._downloaded = downloaded_bytes
        self._total = total_bytes

    def poll_event(self, now: float) -> rpc.ProgressEvent | None:
        """Return a progress event, or None if no bytes arrived since the last call. Refresh its text every 0.1 %."""
        if self._total == 0 or self._downloaded == self._last_downloaded:
            return None
        self._last_downloaded = self._downloaded
        permille = 1000 * self._downloaded // self._total
        if permille != self._last_permille:
            self._last_permille = permille
            self._update_detail(now, permille)
        return progress_event(self._name, "downloading", self._detail, self._downloaded, self._total)

    def _update_detail(self, now: float, permille: int) -> None:
        """Rebuild the progress text: the percentage, plus the rate and time left once there are two samples."""
        if self._first_sample is None:
            self._first_sample = (now, self._downloaded)
        detail = f"{permille / 10:.1f} % of {format_bytes(self._total)}"
        started_at, initial_bytes = self._first_sample
        seconds = now - started_at
        received_bytes = self._downloaded - initial_bytes
        if seconds > 0 and received_bytes > 0:
            eta_seconds = (self._total - self._downloaded) * seconds / received_bytes
            detail += f", {format_bytes(received_bytes / seconds)}/s, {_format_eta(eta_seconds)} left"
        self._detail = detail


def progress_event(name: str, status: str, detail: str, done_bytes: int = 0, total_bytes: int = 0) -> rpc.ProgressEvent:
    """Build a `progress` event for a model, with byte counts for a progress bar if the total is known."""
    event: rpc.ProgressEvent = {"type": "progress", "item": {"model": name, "status": status, "progress": detail}}
    return {**event, "completed": done_bytes, "total": total_bytes, "unit": "bytes"} if total_bytes else event


def _format_eta(seconds: float) -> str:
    if seconds < 100:
        return f"{seconds:.0f} s"
    if seconds < 6000:
        return f"{seconds / 60:.0f} min"
    return "hours"


class ModelImportHandlers:
    """Handlers that create local models by importing or quantizing existing files."""

    def __init__(self, node: ModelHost) -> None:
        self._node = node
        self._local_models = LocalModelHandlers(node)

    async def _choose_folder(self, name: str, needed_bytes: int, emit: rpc.Emit[rpc.ProgressEvent]) -> Path:
        """Return a new model's directory, and emit a `warning` if EXO_MODELS_DIRS cannot take it."""
        store = self._node.store
        folder = await trio.to_thread.run_sync(store.new_folder, name, needed_bytes)
        if warning := await trio.to_thread.run_sync(describe_download_fallback, store.locations, folder, needed_bytes):
            await emit({"type": "warning", "text": warning})
        return folder

    async def import_model(
        self, params: rpc.NewModelParams, emit: rpc.Emit[rpc.ProgressEvent]
    ) -> rpc.ItemResult[rpc.Model]:
        """Import the model directory or GGUF file at `path` as `model` (default: its own name) and return it."""
        path = Path(params.get("path") or "")
        if not path.is_absolute():
            raise UsageError("path must be absolute", "exo models import --help")
        card = await self._node.store.resolve(str(path))
        name = params.get("model")
        if name is None:
            name = _default_name(card.model_id)
        target = await self._choose_folder(name, card.storage_bytes, emit)
        on_progress = make_progress_callback(emit, name, "copying")
        source = Path(card.path or path)
        projector = await trio.to_thread.run_sync(find_projector, source) if card.projector_bytes else None
        await trio.to_thread.run_sync(import_model_files, source, target, on_progress, file_selection(card), projector)
        return await self._local_models.complete_model_response(name)

    async def convert_model(
        self, params: rpc.NewModelParams, emit: rpc.Emit[rpc.ProgressEvent]
    ) -> rpc.ItemResult[rpc.Model]:
        """Quantize the 16-bit `model` to `bits`, downloading it if needed, and return the new model.

        Without `bits`, the widths are mixed. `name` defaults to the source name with `-4bit`, or `-8bit` for 8 bits.
        """
        source_name = params.get("model") or ""
        bits = params.get("bits")
        if bits not in (None, 4, 8):
            raise UsageError(f"cannot quantize to {bits} bits: expected 4 or 8", "exo models convert --help")
        source_name = await resolve_model_source(self._node, source_name)
        card = await self._node.store.resolve(source_name)
        _check_quantizable(source_name, card)  # Validate before starting a large download.
        name = params.get("name")
        if name is None:
            name = f"{_default_name(card.model_id)}-{bits or 4}bit"
        estimated_bits = bits or 6  # Mixed widths lie between 4 and 8.
        needed_bytes = card.storage_bytes * estimated_bits // 16
        target = await self._choose_folder(name, needed_bytes, emit)
        if is_hub_model(card):
            await self._local_models.download(source_name, emit)
        source = await trio.to_thread.run_sync(self._node.store.model_path, card)

        async def report(done_bytes: int, total_bytes: int) -> None:
            await emit(progress_event(name, "quantizing", f"to {bits or '4-8'} bits", done_bytes, total_bytes))

        await report(done_bytes=0, total_bytes=0)
        await _run_conversion(target, "--pack", source, target, str(bits or ""), on_progress=report)
        return await self._local_models.complete_model_response(name)


def _check_quantizable(name: str, card: ModelCard) -> None:
    """Raise UsageError unless a model is a 16-bit text generator that needs no remote code."""
    has_foreign_quantization = bool(card.loaded_bytes)  # It is set only for another library's quantized formats.
    if has_foreign_quantization or (card.bits or 16) < 16:
        precision = f" to {card.bits} bits" if card.bits else ""
        raise UsageError(f"{name} is already quantized{precision}", Hint("exo models search", "find a 16-bit model"))
    if not card.supports("completion"):
        raise UsageError(f"cannot quantize {name}: it does not generate text", "exo models search")
    if card.own_code:
        raise UsageError(f"cannot quantize {name}: it requires remote code", "exo models search")


def _default_name(model_id: str) -> str:
    """Strip the tag and revision, or the part number of a split GGUF file."""
    return re.sub(r"[:@].*|-00001-of-[0-9]{5}$", "", model_id)


async def _run_conversion(
    target: Path, *arguments: str | Path, on_progress: Callable[[int, int], Awaitable[None]]
) -> None:
    """Run the subprocess that creates `target`, and clean up partial output even if cancelled."""
    try:
        await supervisor.run_oneshot(*arguments, on_progress=on_progress)
    finally:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(clean_up_partial, target)


def model_methods(
    node: ModelHost, measure_speeds: MeasureSpeeds, on_removed: _OnRemoved | None = None
) -> dict[str, RpcMethod]:
    """Map the model and preset RPC method names to their handlers."""
    local = LocalModelHandlers(node, on_removed)
    search = ModelSearchHandlers(node, measure_speeds)
    imports = ModelImportHandlers(node)
    return {
        **bind(rpc.models, local.models),
        **bind(rpc.pull_model, local.pull_model),
        **bind(rpc.verify_model, local.verify_model),
        **bind(rpc.remove_model, local.remove_model),
        **bind(rpc.remove_download, local.remove_download),
        **bind(rpc.search_models, search.search_models),
        **bind(rpc.fit_models, search.fit_models),
        **bind(rpc.recommend_models, search.recommend_models),
        **bind(rpc.import_model, imports.import_model),
        **bind(rpc.convert_model, imports.convert_model),
        **bind(rpc.add_preset, PresetHandlers(node).add_preset),
    }


_STANDALONE_NODE_ID = "this-machine"


@dataclass(frozen=True, slots=True)
class StandaloneHost:
    """The `ModelHost` used when no node is running: local files and no instances."""

    store: ModelStore
    state: State
    node_id: str = _STANDALONE_NODE_ID

    def engine_name(self, requested: str | None) -> str:
        return requested or AUTO


def call_without_node[ResultT](request: rpc.Request[ResultT, Any], on_event: Callable[[Any], None]) -> ResultT:
    """Run one of `model_methods` in this process, passing events to `on_event`. Ctrl-C aborts it immediately.

    A method that fails raises the same ExoError as on a node.
    """

    async def emit(event: object) -> None:
        on_event(event)

    paths = find_paths()
    store = ModelStore(paths.models, conversions=paths.converted)
    state = _standalone_state(paths, store) if _needs_hardware_probe(request, store) else State()
    host = StandaloneHost(store, state)
    try:
        with waiting_for(describe_wait(request.method)):
            handler = model_methods(host, lambda: _measure_standalone(paths, state))[request.method.name]
            result = trio.run(handler, request.params, emit)
        return cast("ResultT", result | {"revision": None})
    except BaseExceptionGroup as group:
        if group.subgroup(KeyboardInterrupt):
            raise KeyboardInterrupt from None
        raise


def _needs_hardware_probe(request: rpc.Request[Any, Any], store: ModelStore) -> bool:
    """Return whether a request depends on the hardware: it asks what fits, or must choose between MLX and GGUF."""
    name = request.params.get("model") or request.params.get("from")  # `from` is a new preset's base model.
    model_ids = list_model_ids(resolve_tagged_name(str(name)) or str(name))
    if request.method in (rpc.fit_models, rpc.recommend_models):  # These ask what fits.
        return True
    has_both_formats = len(model_ids) > 1  # Only a catalog name can stand for both an MLX and a GGUF model.
    if not has_both_formats:  # This includes a request that names no model.
        return False
    if request.method in (rpc.pull_model, rpc.add_preset):  # These may choose a format that is not stored yet.
        return True
    # Other methods choose only among the stored formats, so there is a choice only if both are stored.
    return all(store.models(model_id) for model_id in model_ids)


@waiting_for("the hardware to be probed")
def _standalone_state(paths: Paths, store: ModelStore) -> State:
    """Build a one-node state for this machine. The first backend probe takes seconds and is then cached."""
    facts = SpeedProbe(paths, None, find_llama_server()).add_speeds(probe_node("this machine", cache=paths.cache))
    facts = facts.model_copy(update={"free_disk_bytes": free_download_bytes(store.locations)})
    return State(nodes={_STANDALONE_NODE_ID: Node(facts=facts)})


async def _measure_standalone(paths: Paths, state: State) -> dict[str, str]:
    """Add the missing speeds to a standalone state, and return any problem by node name."""
    probe = SpeedProbe(paths, None, find_llama_server())
    facts = state.nodes[_STANDALONE_NODE_ID].facts
    await probe.run(facts)
    facts = probe.add_speeds(facts)
    state.nodes[_STANDALONE_NODE_ID] = Node(facts=facts)
    problem = probe.find_problem(facts)
    return {facts.name: problem} if problem else {}
