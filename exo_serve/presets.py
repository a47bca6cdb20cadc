"""Ollama's `create` and `cp`, which make presets: named sets of defaults for a base model.

A preset that a client replaces or deletes is backed up first.
"""

import json
import logging
from contextlib import suppress
from typing import Any

from pydantic import Field

from exo_cli.api import (
    BadDataError,
    Hint,
    JsonObject,
    NotFoundError,
    UsageError,
    convert_ollama_parameters,
    quote,
    rpc,
)
from exo_serve.context import ServerContext
from exo_serve.http import Exchange
from exo_serve.validation import RequestModel, drop_none, field_error, quote_model

_LOG = logging.getLogger(__name__)
_IGNORED_FIELDS = ("template", "license", "renderer", "parser", "requires")


class ExampleMessage(RequestModel):
    """A Modelfile's `MESSAGE`."""

    role: str
    content: str = ""


class CreateRequest(RequestModel):
    """Request body of `POST /api/create`: a Modelfile that the client has parsed."""

    model: str = ""
    name: str = ""
    source: str = Field(default="", alias="from")
    system: str | None = None
    parameters: dict[str, Any] | None = None
    messages: list[ExampleMessage] | None = None
    stream: bool = True
    # Refused.
    files: dict[str, Any] | None = None
    adapters: dict[str, Any] | None = None
    quantize: str | None = None
    # Ignored, with a warning.
    template: str | None = None
    license: Any = None
    renderer: Any = None
    parser: Any = None
    requires: Any = None


class CopyRequest(RequestModel):
    """Request body of `POST /api/copy`."""

    source: str
    destination: str


async def create_preset(context: ServerContext, exchange: Exchange) -> None:
    """Create or replace a preset. The response warns of the settings that a preset does not support."""
    body = await exchange.parse_body(CreateRequest)
    settings, ignored = _convert_request(body)
    await _add_preset(context, exchange.author, body.model or body.name, body.source, settings)
    warnings = [f"warning: ignoring {name:.40}, which exo does not use" for name in ignored]
    if not body.stream:
        await exchange.reply(200, {"status": "success"} | drop_none(exo_warning="; ".join(warnings) or None))
        return
    exchange.start_response(200, {"content-type": "application/x-ndjson"})
    lines = [json.dumps({"status": status}) + "\n" for status in (*warnings, "success")]
    await exchange.end("".join(lines).encode())


def _convert_request(body: CreateRequest) -> tuple[JsonObject, list[str]]:
    """Convert a Modelfile to preset settings. Also return the names of the ignored settings. Raises UsageError."""
    if body.files or body.adapters:
        raise _upload_error()
    if body.quantize:
        raise UsageError("a preset cannot quantize its model", f"exo models convert {quote_model(body.source)}")
    if not body.source:
        raise field_error("from", "the base model is required")
    try:
        settings, ignored_parameters = convert_ollama_parameters(body.parameters or {})
    except ValueError as error:
        raise field_error("parameters", str(error)) from None
    messages = [{"role": message.role, "content": message.content} for message in body.messages or ()]
    settings |= drop_none(system=body.system or None, messages=messages or None, template=body.template or None)
    ignored_instructions = [name.upper() for name in _IGNORED_FIELDS if getattr(body, name)]
    return settings, ignored_parameters + ignored_instructions


async def copy_model(context: ServerContext, exchange: Exchange) -> None:
    """Give a model or preset a second name."""
    body = await exchange.parse_body(CopyRequest)
    await _add_preset(context, exchange.author, body.destination, body.source, {})
    await exchange.reply(200, {})


async def refuse_upload(_context: ServerContext, _exchange: Exchange) -> None:
    """Refuse the files that `ollama create` sends for a `FROM` or `ADAPTER` path."""
    raise _upload_error()


def _upload_error() -> UsageError:
    hint = Hint("exo models import FILE NAME", "on the server's machine, and then use FROM NAME")
    return UsageError("model files cannot be uploaded", hint)


async def _add_preset(context: ServerContext, author: str, name: str, source: str, settings: JsonObject) -> None:
    """Create or replace the preset `name`, based on the model `source`. Raises UsageError if clients may not."""
    name = name.removesuffix(":latest")
    source = source.removesuffix(":latest")
    may_create = context.may_place(name) and context.may_place(source) and name not in context.aliases
    if not may_create:
        raise UsageError(f"cannot create {name}: {context.refusal_reason}", "exo create --help")
    params: JsonObject = {**settings, "name": name, "from": context.aliases.get(source, source), "replace": True}
    if previous := await find_preset(context, name):
        _back_up(context, previous)
    try:
        await context.node.call(rpc.add_preset(**params), deadline_seconds=120)
    except BadDataError as error:
        if error.details.get("field") == "template":  # Other bad data is a fault of the server's files.
            raise field_error("template", error.message.removeprefix("TEMPLATE: ")) from None
        raise
    if previous:
        _LOG.warning("%s replaced %a", author, name)


async def remove_preset(context: ServerContext, preset: rpc.Model) -> None:
    """Back up and delete a preset. Its model's files stay."""
    _back_up(context, preset)
    await context.node.call(rpc.remove_model(model=preset["model"]))


async def find_preset(context: ServerContext, name: str) -> rpc.Model | None:
    """Return the preset with exactly this name, or None if there is none or clients may not manage it."""
    if not name or not context.may_place(name):
        return None
    with suppress(NotFoundError, UsageError):
        items = (await context.node.call(rpc.models(model=name)))["items"]
        for item in items:
            if item.get("source") == "preset" and item["model"] == name:
                return item
    return None


def _back_up(context: ServerContext, preset: rpc.Model) -> None:
    if context.back_up_preset is not None:
        file = context.back_up_preset(preset)
        _LOG.warning("to restore the previous %s: exo models add --replace -f %s", preset["model"], quote(file))
