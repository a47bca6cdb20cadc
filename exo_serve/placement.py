"""Let Ollama clients load, resize and unload models. Without `--auto-place`, nothing here changes the cluster.

An instance is a loaded copy of a model, and to place a model is to create one.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any

from exo_cli.api import ConflictError, ExoError, JsonObject, NotFoundError, UsageError, quote, rpc
from exo_serve.apis.ollama_models import parse_keep_alive
from exo_serve.auth import read_client_key
from exo_serve.context import ServerContext
from exo_serve.generation import CLIENT_NAME, Generation
from exo_serve.http import Exchange
from exo_serve.instances import is_adopted, select_matches
from exo_serve.validation import drop_none, warn_ignored


async def find_instances(context: ServerContext, name: str) -> list[rpc.Instance]:
    """Return the instances with exactly this model name, preset or alias, or else ask the node to expand the name."""
    name = context.aliases.get(name, name)
    instances = (await context.node.call(rpc.instances()))["items"]
    if exact_matches := [item for item in instances if name in (item["model"], *item.get("presets", ()))]:
        return exact_matches
    bare_name = name.removeprefix("model/")  # The CLI's `-o name` format prints a model as `model/NAME`.
    return select_matches(await context.node.call(rpc.instances(model=bare_name)))


async def _find_managed_instances(context: ServerContext, name: str) -> list[rpc.Instance]:
    """Return a model's instances, but adopted ones only if it has no others: exo cannot resize or unload those."""
    instances = await find_instances(context, name)
    return [item for item in instances if not is_adopted(item)] or instances


@asynccontextmanager
async def open_inference(
    context: ServerContext, exchange: Exchange, id_prefix: str, body: Any
) -> AsyncIterator[Generation]:
    """Yield an unstarted generation for any API's body, and apply Ollama's options to the model's instances.

    `keep_alive` sets the idle timeout: negative means forever, and 0 unloads the model after the block. `num_ctx` is a
    minimum context length, which the node provides, as it does for a prompt that outgrows the context. A pinned model
    keeps its context.
    """
    request = context.build_node_request(body).with_params(_identify_client(context, exchange, body))
    is_ollama = "keep_alive" in type(body).model_fields
    settings = drop_none(keep_alive=parse_keep_alive(body.keep_alive), num_ctx=body.num_ctx) if is_ollama else {}
    if exchange.caller.is_guest:
        request = request.with_params(rpc.RoutingParams(stored_only=True))
        if settings.pop("keep_alive", None) is not None:
            warn_ignored("a guest's setting", "keep_alive")
    if not context.may_place(body.model):
        for name in settings:
            warn_ignored("a setting that needs --auto-place:", name)
        settings = {}
    elif is_ollama:
        options = await _apply_settings(context, body.model, **settings) if settings else {}
        request = request.with_params(rpc.RoutingParams(placement={**options, "context_is_minimum": True}))
    try:
        with context.open_generation(id_prefix, request) as generation:
            yield generation
    finally:
        if settings.get("keep_alive") == 0:
            with suppress(ExoError):  # The response is complete, and the node may be gone.
                await _set_keep_alive(context, await find_instances(context, body.model), rpc.MIN_KEEP_ALIVE_SECONDS)


async def _apply_settings(context: ServerContext, name: str, keep_alive: int = 0, num_ctx: int = 0) -> JsonObject:
    """Set the keep-alive of a model's instances, and return the options for a new one."""
    instances = await _find_managed_instances(context, name)
    options: JsonObject = {}
    if num_ctx and (min_tokens := await _clamp_context(context, name, instances, num_ctx)):
        options["context_tokens"] = min_tokens
    if keep_alive:
        options["keep_alive_seconds"] = max(0, keep_alive)  # For the node, 0 means forever.
        await _set_keep_alive(context, instances, options["keep_alive_seconds"])
    return options


def _identify_client(context: ServerContext, exchange: Exchange, body: object) -> rpc.RoutingParams:
    """Return a request's account, and a digest of the user by which the node divides that account's share.

    The user is the name in the body, or else IP and User-Agent. A key that the server does not check also counts.
    """
    request = exchange.request
    metadata = getattr(body, "metadata", None)  # Where it is an unknown field, it can have any type.
    anthropic_name = metadata.get("user_id") if isinstance(metadata, dict) else None
    name = getattr(body, "user", None) or getattr(body, "safety_identifier", None) or anthropic_name
    program = (request.client.host if request.client else "", request.headers.get("user-agent"))
    user_id = context.access_policy.digest(read_client_key(request.headers), name or program)
    return {"account_id": exchange.caller.account_id, "user_id": user_id}


async def _clamp_context(context: ServerContext, name: str, instances: list[rpc.Instance], context_tokens: int) -> int:
    """Cap `context_tokens` at the model's maximum, or return 0 if a pin fixes the context.

    If the maximum is unknown, the node caps the context when it places the model.
    """
    placement_id = instances[0].get("placement_id") if instances else None
    target = placement_id or context.aliases.get(name, name)
    info: rpc.ModelInfo = {}
    with suppress(NotFoundError, UsageError):  # The name is a path, or the model is missing.
        info = (await context.node.call(rpc.model_info(model=target, brief=True)))["item"]
    if info.get("pin") or any(item.get("pin") for item in instances):
        warn_ignored("num_ctx for the pinned model", name)
        return 0
    return min(context_tokens, info.get("context_length", context_tokens))


async def unload_model(context: ServerContext, name: str, author: str) -> None:
    """Unload a model's idle instances, and make the busy ones unload once their requests finish."""
    tasks = (await context.node.call(rpc.tasks()))["items"]
    busy_ids = {task["instance_id"] for task in tasks}
    instances = await _find_managed_instances(context, name)
    if any(item.get("pin") for item in instances):
        raise ConflictError(f"cannot unload {name}: it is pinned", f"exo place {quote(instances[0]['model'])} --no-pin")
    for item in instances:
        if item["instance_id"] in busy_ids:
            await _set_keep_alive(context, [item], rpc.MIN_KEEP_ALIVE_SECONDS)
        else:
            with suppress(NotFoundError):
                await context.node.call(
                    rpc.delete(instance_id=item["instance_id"], unload=True, client=CLIENT_NAME, user=author)
                )


async def _set_keep_alive(context: ServerContext, instances: list[rpc.Instance], seconds: int) -> None:
    """Set the unpinned instances' idle timeout to `seconds`, where it differs. 0 means forever."""
    for item in instances:
        if (item["keep_alive_seconds"] or 0) != seconds and not item.get("pin"):
            request = rpc.set_keep_alive(
                instance_id=item["instance_id"], keep_alive_seconds=seconds, client=CLIENT_NAME
            )
            with suppress(NotFoundError):  # It has just expired.
                await context.node.call(request)
