"""Handlers that list, describe, download and delete models. "Tag" is Ollama's word for a model name.

Clients see placed (loaded) models, and with `--auto-place` also the models that the node stores on disk.
"""

import logging
from contextlib import suppress

from exo_cli.api import (
    AuthError,
    ExoError,
    JsonObject,
    NotFoundError,
    UnavailableError,
    UsageError,
    catalog_name,
    describe_ollama_model,
    rpc,
)
from exo_serve.apis import ollama, ollama_models, openai
from exo_serve.context import ServerContext
from exo_serve.generation import NodeRequest
from exo_serve.http import Exchange
from exo_serve.placement import find_instances, open_inference, unload_model
from exo_serve.presets import find_preset, remove_preset
from exo_serve.streaming import collect_deltas, stream_generation
from exo_serve.validation import chat_params, quote_model

_LOG = logging.getLogger(__name__)


async def list_models(context: ServerContext, exchange: Exchange) -> None:
    """List models, presets and aliases in OpenAI format."""
    models = await _fetch_models_by_name(context)
    data = [_format_model(name, instance) for name, instance in models.items()]
    page = {"has_more": False, "first_id": next(iter(models), None), "last_id": next(reversed(models), None)}
    await exchange.reply(200, {"object": "list", "data": data, **page})


async def show_model(context: ServerContext, exchange: Exchange) -> None:
    """Describe a model in OpenAI format."""
    name = exchange.request.path_params["id"]
    await exchange.reply(200, _format_model(name, await find_model(context, name)))


def _format_model(name: str, instance: rpc.Instance | None) -> JsonObject:
    """Describe a model for `/v1/models`, with its context length under OpenRouter's, vLLM's and Anthropic's keys."""
    entry = openai.format_model_entry(name, instance or {"instance_id": ""})
    context_tokens = instance.get("context_tokens") if instance else None
    if context_tokens:
        return entry | dict.fromkeys(("context_length", "max_model_len", "max_input_tokens"), context_tokens)
    return entry


async def list_tags(context: ServerContext, exchange: Exchange) -> None:
    """List models, presets and aliases in Ollama format.

    A placed model from exo's catalog has both a full ID and a short name. Only the short name is listed, unless the
    server also has an alias that is spelled like the full ID.
    """
    models = list[JsonObject]()
    for name, instance in (await _fetch_models_by_name(context)).items():
        is_full_id = catalog_name(name) != name  # `catalog_name` shortens a full ID, and leaves other names unchanged.
        if is_full_id and name not in context.aliases:
            continue
        # A model that is only stored on disk has no instance. Omit its capabilities, which are slow to read.
        is_only_stored = instance is None
        info = await _fetch_model_info(context, name, instance, brief=is_only_stored)
        models.append(ollama_models.format_tag(name, info))
    await exchange.reply(200, {"models": models})


async def list_running(context: ServerContext, exchange: Exchange) -> None:
    """List ready instances in the format of Ollama's `/api/ps`."""
    instances = (await context.node.call(rpc.instances()))["items"]
    models = list[JsonObject]()
    for instance in instances:
        if instance["status"] == "ready":
            info = await _fetch_model_info(context, instance["model"], instance)
            models.append(ollama_models.format_running_model(catalog_name(instance["model"]), instance, info))
    await exchange.reply(200, {"models": models})


async def show_tag(context: ServerContext, exchange: Exchange) -> None:
    """Describe a model in Ollama format."""
    name = (await exchange.parse_body(ollama_models.ShowRequest)).requested_model
    instance = await find_model(context, name)
    info = await _fetch_model_info(context, name, instance)
    item = await find_preset(context, name) or await _find_ollama_model(context, name) or {"model": name}
    definition = describe_ollama_model(item)
    sampling = info.get("sampling", {}) | (item.get("sampling") or {})
    if sampling:
        definition["parameters"] = describe_ollama_model({**item, "sampling": sampling})["parameters"]
    if exchange.caller.is_guest:  # A preset's prompts are private, and its base model, adapter and draft may be paths.
        definition = describe_ollama_model({"model": name, "sampling": sampling})
    await exchange.reply(200, ollama_models.format_model_details(instance, info) | definition)


async def _find_ollama_model(context: ServerContext, name: str) -> rpc.Model | None:
    """Return the list item, with its settings, of the model in Ollama's directory that `name` stands for."""
    with suppress(ExoError):
        for item in (await context.node.call(rpc.models(model=context.aliases.get(name, name))))["items"][:1]:
            if item.get("source") == "ollama":
                return item
    return None


async def pull_tag(context: ServerContext, exchange: Exchange) -> None:
    """Download a model, unless it is already placed. A disconnect stops the download; the next pull resumes it."""
    body = await exchange.parse_body(ollama_models.ShowRequest)
    name = body.requested_model
    needs_download = context.may_place(name) and not await find_instances(context, name)
    if needs_download:
        request = NodeRequest(rpc.pull_model, [{"model": context.aliases.get(name, name)}])
        with context.open_generation("pull-", request) as generation:
            if body.stream is not False:  # Ollama streams by default.
                await stream_generation(exchange, generation, ollama_models.PullSerializer(name))
                return
            await collect_deltas(exchange, generation)
    else:
        await find_model(context, name)  # Raises if the model is not placed and clients may not download it.
    await exchange.reply(200, {"status": "success"})


async def delete_tag(context: ServerContext, exchange: Exchange) -> None:
    """Delete a preset or a downloaded model. Other stored models are refused, since they may be the only copy."""
    name = (await exchange.parse_body(ollama_models.ShowRequest)).requested_model
    if not context.may_place(name) or name in context.aliases:
        raise _read_only_error(context, "delete", name, "exo models rm")
    if preset := await find_preset(context, name):
        await remove_preset(context, preset)
    else:
        item = (await _remove_download(context, name))["item"]
        if dependents := item.get("needed_by"):
            _LOG.warning("%s asked to delete %a; kept its files for %a", exchange.author, name, ", ".join(dependents))
            await exchange.reply(200, {"needed_by": dependents})
            return
        for path in item.get("remaining") or ():
            _LOG.warning("kept %a, which exo did not write", path)
    _LOG.warning("%s deleted %a", exchange.author, name)
    await exchange.reply(200, {})


async def _remove_download(context: ServerContext, name: str) -> rpc.ItemResult[rpc.Model]:
    """Delete a downloaded model. If `name` is not found, accept Ollama's `model:tag` for exo's `model-tag`."""
    try:
        return await context.node.call(rpc.remove_download(model=name))
    except NotFoundError as error:
        exo_name = name.replace(":", "-")
        # The node deletes a model only by its exact name. For an inexact name, the error suggests a `full_name`.
        # Accept the suggestion only if it is `exo_name`, because any other suggestion may be the wrong model.
        if error.details.get("full_name") != exo_name:
            raise
        return await context.node.call(rpc.remove_download(model=exo_name))


async def load_or_unload(
    context: ServerContext, exchange: Exchange, body: ollama.ChatRequest | ollama.GenerateRequest
) -> None:
    """Handle Ollama's request without a prompt, which loads a model, or unloads it if `keep_alive` is 0."""
    instance = await find_model(context, body.model)
    unloads = ollama_models.parse_keep_alive(body.keep_alive) == 0
    if unloads:
        if exchange.caller.is_guest:
            raise AuthError("a guest cannot unload a model", code="guest_key")
        if not context.may_place(body.model):
            raise _read_only_error(context, "unload", body.model, "exo delete")
        await unload_model(context, body.model, exchange.author)
    elif instance and instance.get("pending_reason"):  # The model lost its instance and awaits a new one.
        message = f"{instance['model']} is pending: {instance['progress']}"
        raise UnavailableError(message, "exo status", code="placement_pending")
    elif context.may_place(body.model):  # Otherwise `find_model` has found it placed already.
        # A token count is the cheapest request that waits for a ready instance.
        count_params = chat_params(messages=[{"role": "user", "content": "."}], raw=True, count_only=True)
        async with open_inference(context, exchange, "load-", body) as generation:
            generation.request = generation.request.with_params(count_params)
            await collect_deltas(exchange, generation)
    done_reason = "unload" if unloads else "load"
    await exchange.reply(200, ollama.build_document(body, [], done=True, done_reason=done_reason))


def _read_only_error(context: ServerContext, action: str, name: str, command: str) -> UsageError:
    hint = f"{command} {quote_model(context.aliases.get(name, name))}"
    return UsageError(f"cannot {action} {name}: {context.refusal_reason}", hint)


async def find_model(context: ServerContext, name: str) -> rpc.Instance | None:
    """Return a model's instance with the longest context, or None if it has none but may be placed on demand.

    Raises NotFoundError if the model is unknown, or is not placed and clients may not place it.
    """
    if instances := await find_instances(context, name):
        return max(instances, key=lambda item: item.get("context_tokens", 0))
    target = context.aliases.get(name, name)
    if context.may_place(name):
        await context.node.call(rpc.model_info(model=target, brief=True))  # Raises if the model is unknown.
        return None
    hint = f"exo place {quote_model(target)}"
    if ":" in target and "/" not in target:  # An Ollama tag, which may mean nothing to exo.
        hint = f"exo models search {' '.join(map(quote_model, target.split(':')))}"
    raise NotFoundError(f"model {name!a} is not placed", hint, code="no_instance")


async def _fetch_model_info(
    context: ServerContext, name: str, instance: rpc.Instance | None, *, brief: bool = False
) -> rpc.ModelInfo:
    """Return a model's size and capabilities, or {} if the node cannot report them, as after its deletion."""
    target = instance.get("placement_id", instance["model"]) if instance else context.aliases.get(name, name)
    with suppress(ExoError):
        return (await context.node.call(rpc.model_info(model=target, brief=brief)))["item"]
    return {}


async def _fetch_models_by_name(context: ServerContext) -> dict[str, rpc.Instance | None]:
    """Map each name that clients can use to its instance, or to None if the model would be placed on demand."""
    models = dict[str, rpc.Instance | None]()
    reply = await context.node.call(rpc.instances())
    for instance in reply["items"]:
        names = (instance["model"], *instance.get("presets", ()), catalog_name(instance["model"]))
        for name in names:
            models.setdefault(name, instance)
    if context.auto_place:
        for instance in reply.get("unloaded", ()):
            models.setdefault(catalog_name(instance["model"]), None)
        stored_models = (await context.node.call(rpc.models()))["items"]
        for stored in stored_models:
            is_conversion = stored.get("source") == "cache"  # The cached conversion of a GGUF file cannot be placed.
            if stored.get("state") == "complete" and not is_conversion:
                models.setdefault(catalog_name(stored["model"]), None)
    aliased = dict[str, rpc.Instance | None]()  # A separate dict, so that an alias never resolves to another alias.
    for alias, target in context.aliases.items():
        if target in models or context.auto_place:  # `auto_place` can also download a model that is not stored yet.
            aliased[alias] = models.get(target)
    return models | aliased
