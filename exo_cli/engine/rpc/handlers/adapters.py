"""Resolve the LoRA adapter of a placement."""

from collections.abc import Awaitable, Callable

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.desired_state import desired_instances
from exo_cli.engine.core.errors import ExoError, NotFoundError, UsageError
from exo_cli.engine.core.hints import quote
from exo_cli.engine.core.placement.command_line import format_model_argument
from exo_cli.engine.rpc.context import ModelHost
from exo_cli.engine.rpc.names import resolve_model_source
from exo_cli.engine.system.software.installation import hf_command


async def resolve_adapter(
    node: ModelHost, name: str, adapter_name: str | None, resolve_card: Callable[[str], Awaitable[ModelCard]]
) -> tuple[str, ModelCard, ModelCard | None]:
    """Return (base model name, base model card, adapter card or None).

    With `adapter_name`, `name` is the base model. Without it, `name` is a plain model, or an adapter whose base model
    is looked up here.

    Raises:
        ExoError: a name is of the wrong kind, or the base model of an adapter cannot be found.
    """
    card = await resolve_card(name)
    if adapter_name is not None:
        if card.lora:
            raise UsageError(f"{card.model_id} is itself an adapter", _format_hint(adapter_name))
        adapter_source = await resolve_model_source(node, adapter_name)
        return name, card, require_adapter(await resolve_card(adapter_source))
    if card.lora is None:
        return name, card, None

    # `name` is an adapter. If it is already placed, keep its base, which may be a quantized copy of the declared one.
    base_name = card.lora.base_model
    for instance in desired_instances(node.state):
        if instance.adapter and instance.adapter.model_id == card.model_id:
            base_name = instance.model_card.model_id
            break
    if base_name is None:
        raise NotFoundError(f"{card.model_id} is an adapter that names no available base model", _format_hint(name))
    try:
        base_name = await resolve_model_source(node, base_name)
        base = await resolve_card(base_name)
    except ExoError as error:
        error.message = f"base model of {card.model_id}: {error.message}"
        error.hints = (_format_hint(name),)
        raise
    if base.lora:
        raise UsageError(f"the base model of {card.model_id} is itself an adapter", _format_hint(name))
    return base_name, base, card


def require_adapter(card: ModelCard) -> ModelCard:
    """Return `card`, or raise UsageError if it is a whole model."""
    name = quote(format_model_argument(card))
    if card.has_unused_adapter:
        copy_command = (
            f"mkdir lora && cp {name}/adapter* lora"
            if card.path
            else hf_command(f"download {name} --include 'adapter*' --local-dir lora")
        )
        raise UsageError(
            f"--adapter: {card.model_id} also has a model's weights; an adapter needs a directory of its own",
            f"{copy_command} && exo place {name} --adapter ./lora",
        )
    if card.lora is None:
        raise UsageError(f"--adapter: {card.model_id} is a model, not a LoRA adapter", f"exo place {name}")
    return card


def _format_hint(adapter: str) -> str:
    return f"exo place BASE_MODEL --adapter {quote(adapter)}"
