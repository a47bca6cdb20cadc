"""Presets as a node sees them: making one, which instances answer under its name, and how a list shows it.

A preset belongs to the machine on which it was made, and is resolved there: the cluster hears of the model alone.
"""

from typing import TYPE_CHECKING

import trio
from pydantic import ValidationError

from exo_cli.engine.core.errors import ConflictError, UsageError, first_problem
from exo_cli.engine.core.protocol.views import Item
from exo_cli.engine.core.shards import Instance
from exo_cli.engine.rpc.context import ModelHost
from exo_cli.engine.rpc.params import text
from exo_cli.engine.rpc.server import Method, Params, Tell
from exo_cli.engine.store.catalogue import repository_of
from exo_cli.engine.store.presets import Preset, plain_name_fault

if TYPE_CHECKING:
    from exo_cli.engine.store.inventory import StoredModel

_HELP = "exo models add --help"
_SETTINGS = ("context_tokens", "sampling", "logit_bias", "system")


async def preset_of(node: ModelHost, name: str | None) -> Preset | None:
    """The preset that somebody means by a name; None where it is that of a model."""
    return await trio.to_thread.run_sync(node.store.presets.get, name) if name else None


async def meant(node: ModelHost, name: str) -> str:
    """The model that a preset is of; every other name as it is."""
    preset = await preset_of(node, name)
    return preset.model if preset else name


def answers_for(instance: Instance, model: str | None, context_tokens: int | None = None) -> bool:
    """Whether an instance runs what a name or a path means (None: any model), with room for so much."""
    card = instance.model_card
    is_meant = model is None or model == card.path or repository_of(model) == repository_of(card.model_id)
    return is_meant and instance.context_tokens >= (context_tokens or 1)


class Presets:
    """Methods about presets."""

    def __init__(self, node: ModelHost) -> None:
        """They are kept in the node's store."""
        self._node = node

    def methods(self) -> dict[str, Method]:
        """By the names that clients ask for."""
        return {"add_preset": self.add_preset}

    async def add_preset(self, params: Params, _tell: Tell) -> Item:
        """`name`, `from` (a model, or a preset, whose settings go on), and what the preset is to have of its settings.

        `replace`: there may be one of that name. The result's item is that of `models`.
        """
        name, source, store = text(params, "name") or "", text(params, "from") or "", self._node.store
        if fault := plain_name_fault(name):
            raise UsageError(fault, _HELP)
        there, parent = await preset_of(self._node, name), await preset_of(self._node, source)
        if there is None:
            await trio.to_thread.run_sync(store.check_new, name)
        elif not params.get("replace"):
            raise ConflictError(
                f"{name} is a name for {there.model} already", f"exo models add {name} --from {there.model} --replace"
            )
        card = await store.resolve(source)
        # What the cluster calls it, so that the preset means the same on another machine.
        model = parent.model if parent else source if source == card.model_id else card.path or card.model_id
        try:
            asked = Preset.model_validate({"name": name, "model": model, **_given(params)})
        except ValidationError as error:
            raise UsageError(first_problem(error), _HELP) from None
        preset = _inherited(asked, parent) if parent else asked
        if (context := preset.context_tokens or 1) > card.context_length:
            raise UsageError(f"--context: {model} takes {card.context_length} tokens at most, not {context}", _HELP)
        await trio.to_thread.run_sync(store.presets.keep, preset)
        [item] = await preset_items(self._node, name)
        return {"revision": self._node.state.index, "item": item}


def _given(params: Params) -> Params:
    return {key: params[key] for key in _SETTINGS if params.get(key) is not None}


def _inherited(preset: Preset, parent: Preset) -> Preset:
    """A preset with what it says nothing of as its parent has it."""
    said = parent.model_dump(exclude_none=True) | preset.model_dump(exclude_none=True)
    return Preset.model_validate(said | {"sampling": preset.sampling.or_else(parent.sampling)})


async def preset_items(node: ModelHost, name: str | None) -> list[Item]:
    """The preset of a name, or all: the copy of the model that would be run, and the settings."""

    def found() -> "list[tuple[Preset, list[StoredModel]]]":
        presets = node.store.presets.all() if name is None else [node.store.presets.get(name)]
        return [(preset, node.store.models(preset.name)) for preset in presets if preset]

    return [_item(node, preset, copies) for preset, copies in await trio.to_thread.run_sync(found)]


def _item(node: ModelHost, preset: Preset, copies: "list[StoredModel]") -> Item:
    users = [
        each.instance_id
        for each in node.state.instances.values()
        if each.shard_on(node.node_id) and answers_for(each, preset.model, preset.context_tokens)
    ]
    absent: Item = {
        "status": "absent",
        "here_bytes": 0,
        "total_bytes": None,
        "commit": None,
        "missing": [],
        "path": None,
    }
    return {
        **(stored_item(copies[0]) if copies else absent),
        "model": preset.name,
        "keeper": "preset",
        "instances": users,
        "from": preset.model,
        "context_tokens": preset.context_tokens,
        "sampling": preset.sampling.model_dump(exclude_none=True) or None,
        "logit_bias": preset.logit_bias,
        "system": preset.system,
    }


def stored_item(stored: "StoredModel") -> Item:
    """A copy of a model on this machine."""
    return {
        "model": stored.name,
        "status": "whole" if stored.is_whole else "partial",
        "layers": [list(each) for each in stored.layers],
        "here_bytes": stored.here_bytes,
        "total_bytes": stored.total_bytes,
        "keeper": stored.place.kind,
        "commit": stored.commit,
        "missing": list(stored.missing),
        "path": str(stored.folder),
        **({"warning": stored.warning} if stored.warning else {}),
    }
