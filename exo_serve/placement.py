"""Let Ollama clients load, resize and unload models. Without `--auto-place`, nothing here changes the cluster."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Protocol

from exo_cli.api import ExoError, JsonObject, NotFoundError, UsageError, rpc
from exo_serve.apis.ollama_models import parse_keep_alive
from exo_serve.context import GenerationBody, ServerContext
from exo_serve.generation import CLIENT_NAME, NodeRequest
from exo_serve.validation import drop_none, warn_ignored

_INHERITED_OPTIONS = ("strategy", "kv_bits", "draft", "transport")


class PlacingBody(GenerationBody, Protocol):
    """An Ollama request, which may set the model's idle timeout and context length."""

    @property
    def keep_alive(self) -> float | str | None: ...

    @property
    def num_ctx(self) -> int | None: ...


async def find_instances(context: ServerContext, name: str) -> list[rpc.Instance]:
    """Return the instances that serve a model name, preset or alias."""
    name = context.aliases.get(name, name)
    items = (await context.node.call(rpc.instances()))["items"]
    if exact := [item for item in items if name in (item["model"], *item.get("presets", ()))]:
        return exact
    reply = await context.node.call(rpc.instances(model=name.removeprefix("model/")))
    return [item for item in reply["items"] if item.get("instance_id") in reply.get("matches", ())]


@asynccontextmanager
async def apply_placement_options(context: ServerContext, body: PlacingBody) -> AsyncIterator[NodeRequest]:
    """Yield the node request for a body, and apply its `keep_alive` and `num_ctx` around the block.

    `num_ctx` is a minimum: a larger instance is reused, and the node may give a new one more. If all are smaller, they
    are replaced once the request has succeeded.
    """
    request = context.build_node_request(body)
    seconds = parse_keep_alive(body.keep_alive)
    if seconds is None and body.num_ctx is None:
        yield request
        return
    if not context.may_place(body.model):
        for name in drop_none(keep_alive=seconds, num_ctx=body.num_ctx):
            warn_ignored("a setting that needs --auto-place:", name)
        yield request
        return
    instances = await find_instances(context, body.model)
    context_tokens = None
    if body.num_ctx:
        context_tokens = await _clamp_context(context, body.model, instances, body.num_ctx)
    smaller = [item for item in instances if item["context_tokens"] < (context_tokens or 0)]
    adequate = [item for item in instances if item not in smaller]
    replaces = bool(smaller) and not any(item["status"] == "ready" for item in adequate)
    options = _build_options(smaller, context_tokens, seconds)
    if seconds:
        node_seconds = max(0, seconds)  # For the node, 0 means forever.
        await _update_keep_alive(context, _prefer_staying(adequate), node_seconds)
    try:
        yield request.with_params(rpc.RoutingParams(placement=options))
    finally:
        with suppress(ExoError):  # The response is complete, and the node may be gone.
            await _release(context, body.model, context_tokens if replaces else None, unloads=seconds == 0)


async def _clamp_context(context: ServerContext, name: str, instances: list[rpc.Instance], context_tokens: int) -> int:
    """Limit a context to the model's maximum. For a path or a missing model, the node does that when it places it."""
    placement_id = instances[0].get("placement_id") if instances else None
    target = placement_id or context.aliases.get(name, name)
    with suppress(NotFoundError, UsageError):
        info = (await context.node.call(rpc.model_info(model=target, brief=True)))["item"]
        return min(context_tokens, info["context_length"])
    return context_tokens


def _is_retiring(instance: rpc.Instance) -> bool:
    return instance["keep_alive_seconds"] == rpc.UNLOAD_WHEN_IDLE_SECONDS


def _prefer_staying(instances: list[rpc.Instance]) -> list[rpc.Instance]:
    return [item for item in instances if not _is_retiring(item)] or instances


def _build_options(smaller: list[rpc.Instance], context_tokens: int | None, seconds: int | None) -> JsonObject:
    """Return the options with which the node places the model, if no instance is large enough."""
    options = _inherit_options(smaller) if smaller else {}
    if context_tokens:
        options |= {"context_tokens": context_tokens, "context_is_minimum": True}
    if seconds:
        options["keep_alive_seconds"] = max(0, seconds)  # For the node, 0 means forever.
    return options


def _inherit_options(instances: list[rpc.Instance]) -> JsonObject:
    """Return the placement options that a replacement takes over from the largest of these instances."""
    instance = max(_prefer_staying(instances), key=lambda item: item["context_tokens"])
    options: JsonObject = {key: instance.get(key) for key in _INHERITED_OPTIONS if instance.get(key) is not None}
    options["engine"] = instance["engine"]
    if not _is_retiring(instance):  # The idle timeout of a retiring instance only serves to remove it.
        options["keep_alive_seconds"] = instance["keep_alive_seconds"] or 0
    return options


async def _release(context: ServerContext, name: str, context_tokens: int | None, *, unloads: bool) -> None:
    """Let a model's instances expire once idle: all if it `unloads`, else those that a larger one has replaced."""
    if not unloads and not context_tokens:
        return
    instances = await find_instances(context, name)
    min_tokens = context_tokens or 0
    has_replacement = any(item["status"] == "ready" and item["context_tokens"] >= min_tokens for item in instances)
    for item in instances:
        is_replaced = has_replacement and item["context_tokens"] < min_tokens
        if unloads or is_replaced:
            await _set_keep_alive(context, item, rpc.UNLOAD_WHEN_IDLE_SECONDS)


async def unload_model(context: ServerContext, name: str) -> None:
    """Delete a model's instances. One that has running requests is unloaded after them."""
    tasks = (await context.node.call(rpc.tasks()))["items"]
    busy_ids = {task["instance_id"] for task in tasks}
    for item in await find_instances(context, name):
        if item["instance_id"] in busy_ids:
            await _set_keep_alive(context, item, rpc.UNLOAD_WHEN_IDLE_SECONDS)
        else:
            with suppress(NotFoundError):
                await context.node.call(rpc.delete(instance_id=item["instance_id"], client=CLIENT_NAME))


async def _update_keep_alive(context: ServerContext, instances: list[rpc.Instance], seconds: int) -> None:
    """Set the instances' idle timeout to `seconds`, where it differs. 0 means forever."""
    for item in instances:
        if (item["keep_alive_seconds"] or 0) != seconds:
            await _set_keep_alive(context, item, seconds)


async def _set_keep_alive(context: ServerContext, instance: rpc.Instance, seconds: int) -> None:
    with suppress(NotFoundError):  # It has just expired.
        await context.node.call(
            rpc.set_keep_alive(instance_id=instance["instance_id"], keep_alive_seconds=seconds, client=CLIENT_NAME)
        )
