"""Preset creation and listing.

A preset is local to the machine that created it. The cluster sees only the model it resolves to.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, cast

import trio
from pydantic import ValidationError

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.errors import BadDataError, ConflictError, ExoError, UsageError, format_validation_error
from exo_cli.engine.core.hints import Hint, quote
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.placement_options import DRAFT_KEYWORDS, PresetOptions, option_values
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.instance_json import format_rfc3339
from exo_cli.engine.core.scheduler.placement_policy import check_kv_quantization
from exo_cli.engine.rpc.catalog_names import resolve_catalog_name
from exo_cli.engine.rpc.context import ModelHost
from exo_cli.engine.rpc.handlers.adapters import require_adapter
from exo_cli.engine.rpc.names import find_preset, resolve_model_source, serves_model
from exo_cli.engine.store.go_template import list_phrases
from exo_cli.engine.store.name_suggestions import resolve_tagged_name
from exo_cli.engine.store.ollama_settings import is_custom_template
from exo_cli.engine.store.parameters import TASK_KEYS
from exo_cli.engine.store.presets import Preset, validate_preset_name
from exo_cli.engine.store.progress import emit_progress

if TYPE_CHECKING:
    from exo_cli.engine.store.inventory import StoredModel

_HELP = "exo models add --help"
_SETTINGS = Preset.model_fields.keys() - {"name", "model"}


class PresetHandlers:
    """The handler that creates presets."""

    def __init__(self, node: ModelHost) -> None:
        self._node = node

    async def add_preset(
        self, params: rpc.PresetParams, emit: rpc.Emit[rpc.ProgressEvent]
    ) -> rpc.ItemResult[rpc.Model]:
        """Create the preset `name` from the settings in `params` and return its model list item.

        `from` is a model, or a preset whose settings are inherited. `replace` allows overwriting an existing preset.
        """
        name = (params.get("name") or "").removesuffix(":latest")
        await self._check_name(name, params)
        settings = _preset_settings(params)
        template = str(params.get("template") or "")
        try:
            phrases = await trio.to_thread.run_sync(list_phrases, template)
        except ValueError as error:
            raise _template_error(str(error)) from None
        with _blame_field("from"), emit_progress(emit):
            source = await resolve_model_source(self._node, params.get("from") or "")
            parent = await find_preset(self._node, source)
            model_name, card = await self._resolve_model(source, settings)
        requested = _validate_preset({"name": name, "model": parent.model if parent else model_name, **settings})
        if parent:
            requested = _merge_with_parent(requested, parent)
        with emit_progress(emit):
            preset = await self._check_options(requested, card)
            if phrases:  # Otherwise the model's template, which may be on the hub, is not needed.
                await self._check_template(template, card)
        await trio.to_thread.run_sync(self._node.store.presets.save, preset)
        [item] = await preset_items(self._node, name)
        return {"revision": self._node.state.index, "item": item}

    async def _resolve_model(self, source: str, settings: JsonObject) -> tuple[str, ModelCard]:
        """Return the full name (an ID or a path) and the card of the model that a new preset is based on."""
        needs_mlx_format = "adapter" in settings or settings.get("draft") == "mtp"
        if not needs_mlx_format:  # A catalog name means the MLX model, unless this step chooses the GGUF file.
            source, _format_note = await resolve_catalog_name(self._node, source)
        card = await self._node.store.resolve(source)
        if source == card.model_id:
            return source, card
        # `source` is a path or a short name. A short name is not saved, because catalogs may differ between machines.
        return card.path or card.model_id, card

    async def _check_name(self, name: str, params: rpc.PresetParams) -> None:
        """Raise if a name is invalid, belongs to a model, or belongs to a preset that is not to be replaced."""
        if name_error := validate_preset_name(name):
            raise UsageError(name_error, _HELP)
        if existing := await find_preset(self._node, name):
            if not params.get("replace"):
                raise ConflictError(
                    f"preset {name} already exists (for {existing.model})",
                    f"exo models add {quote(name)} --from {quote(params.get('from'))} --replace",
                )
        elif ":" not in name:  # A plain name may clash with a model, and NAME:TAG with the catalog.
            await trio.to_thread.run_sync(self._node.store.check_name_available, name)
        elif catalog_name := resolve_tagged_name(name):
            hint = Hint.advice(f"choose another tag, such as {name}-custom")
            raise UsageError(f"{name} is a name of the catalog's {catalog_name}", hint)

    async def _check_options(self, preset: Preset, card: ModelCard) -> Preset:
        """Check the placement options against the model, and return the preset with its adapter's full name."""
        store = self._node.store
        context = preset.context_tokens or 1
        if context > card.context_length:
            message = f"--context: {preset.model} supports at most {card.context_length} tokens, got {context}"
            raise UsageError(message, _HELP, details={"field": "context_tokens"})
        if card.source != "gguf" and not card.lora:  # A GGUF file's or adapter's KV layout is known only at placement.
            check_kv_quantization(card, preset, _HELP)
        if preset.draft is not None and preset.draft not in DRAFT_KEYWORDS:
            with _blame_field("draft"):
                await store.resolve(preset.draft)  # Compatibility depends on the engine, so placement checks it.
        if preset.adapter is None:
            return preset
        with _blame_field("adapter"):
            adapter = require_adapter(await store.resolve(preset.adapter))
        return preset.model_copy(update={"adapter": adapter.path or adapter.model_id})

    async def _check_template(self, template: str, card: ModelCard) -> None:
        """Raise BadDataError if the model would answer differently without a Go template, which exo cannot render."""
        jinja = await self._node.store.read_chat_templates(card)
        weights = await trio.to_thread.run_sync(self._node.store.find, card)
        if await trio.to_thread.run_sync(is_custom_template, template, jinja, weights):
            raise _template_error("it adds words to the model's chat template; remove it, or move its text to SYSTEM")


def _template_error(problem: str) -> BadDataError:
    return BadDataError(f"TEMPLATE: {problem}", _HELP, details={"field": "template"})


@contextmanager
def _blame_field(field: str) -> Iterator[None]:
    """Name the parameter that caused an error, so that a client can point to its line in a file."""
    try:
        yield
    except ExoError as error:
        error.details = {**error.details, "field": field}
        raise


def _preset_settings(params: Mapping[str, object]) -> JsonObject:
    """Return the preset settings that are set in `params`."""
    settings = {key: params[key] for key in _SETTINGS if params.get(key) is not None}
    system = settings.get("system")
    if isinstance(system, str):
        settings["system"] = system.strip()  # Match `--system-file`, which also strips the system prompt.
    return settings


def _validate_preset(fields: Mapping[str, object]) -> Preset:
    """Build a preset, or raise a UsageError that names the first invalid field."""
    try:
        return Preset.model_validate(fields)
    except ValidationError as error:
        field = error.errors()[0]["loc"][0]
        raise UsageError(format_validation_error(error), _HELP, details={"field": field}) from None


def _merge_with_parent(preset: Preset, parent: Preset) -> Preset:
    """Fill a preset's unset fields from its parent."""
    settings = parent.model_dump(exclude_none=True) | preset.model_dump(exclude_none=True)
    sampling = parent.sampling.model_dump() | preset.sampling.model_dump(exclude_unset=True)
    return Preset.model_validate(settings | {"sampling": sampling})


async def preset_items(node: ModelHost, name: str | None) -> list[rpc.Model]:
    """List the named preset (None: all), with its settings and the model copy it would run."""

    def load_presets() -> list[tuple[Preset, list[StoredModel]]]:
        presets = node.store.presets.all() if name is None else [node.store.presets.get(name)]
        return [(preset, node.store.models(preset.name)) for preset in presets if preset]

    return [_preset_item(node, preset, copies) for preset, copies in await trio.to_thread.run_sync(load_presets)]


def _preset_item(node: ModelHost, preset: Preset, copies: list[StoredModel]) -> rpc.Model:
    """Describe a preset for the model list. `copies` are the local copies of its base model, the preferred first."""
    instance_ids = [
        instance.instance_id
        for instance in node.state.instances.values()
        if instance.shard_on_node(node.node_id) and serves_model(instance, preset.served_model, preset.context_tokens)
    ]
    absent: rpc.Model = {
        "model": preset.name,
        "state": "absent",
        "on_disk_bytes": 0,
        "total_bytes": None,
        "commit": None,
        "missing": [],
        "path": None,
    }
    return {
        **(stored_model_item(copies[0]) if copies else absent),
        "model": preset.name,  # A stored copy would have the base model's name here.
        "source": "preset",
        "instances": instance_ids,
        "from": preset.model,
        **describe_settings(preset),
    }


def describe_settings(preset: Preset) -> rpc.Empty:
    """Return a preset's settings as the keys of a model list item. They vary, so mypy sees an empty TypedDict."""
    settings = {
        "context_tokens": preset.context_tokens,
        **option_values(preset, PresetOptions),
        "sampling": preset.sampling.model_dump(exclude_none=True) or None,
        "logit_bias": preset.logit_bias,
        "system": preset.system,
        **preset.model_dump(mode="json", include={"stop", "messages", *TASK_KEYS}, exclude_none=True),
    }
    return cast("rpc.Empty", settings)


def warning_field(card: ModelCard) -> rpc.Warned:
    """Return the `warning` key for a model that has an unused adapter, or an empty item."""
    warning = "has a LoRA adapter beside its weights, which is not applied; see --adapter in exo place --help"
    return {"warning": warning} if card.has_unused_adapter else {}


def stored_model_item(stored: StoredModel) -> rpc.Model:
    """Describe a local model copy."""
    modified_at = stored.modified_at
    item: rpc.Model = {
        "model": stored.name,
        "state": "complete" if stored.is_complete else "partial",
        "layers": [list(layer_range) for layer_range in stored.layers],
        "on_disk_bytes": stored.present_bytes,
        "total_bytes": stored.total_bytes,
        "source": stored.location.kind,
        "commit": stored.commit,
        "missing": list(stored.missing),
        "path": str(stored.folder),
        "modified_at": format_rfc3339(modified_at) if modified_at else None,
    }
    return {**item, "warning": stored.warning} if stored.warning else item
