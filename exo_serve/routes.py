"""The route table, request dispatch and the OpenAPI document.

A handler either responds or raises an ExoError. Errors raised before the response starts use the error format of the
route's API.
"""

import os
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from pydantic.json_schema import JsonSchemaMode, models_json_schema

from exo_cli import __version__
from exo_cli.api import BadStateError, ExoError, NotFoundError, UsageError
from exo_serve import handlers
from exo_serve.apis import anthropic, ollama, openai, openai_responses
from exo_serve.apis.openai_responses import ResponseVoice
from exo_serve.context import Desk
from exo_serve.generation import Generation, Item, unforeseen
from exo_serve.http import Exchange, LeftError
from exo_serve.streaming import Errors, Voice, answer, refuse
from exo_serve.validation import Asking, read

if TYPE_CHECKING:
    from collections.abc import Iterable


def document(routes: "Iterable[Route]") -> Item:
    """Build an OpenAPI 3.1 document from the routes and their request models."""
    table = tuple(routes)
    mode: JsonSchemaMode = "validation"
    bodies = [(route.body, mode) for route in table if route.body is not None]
    references, schemas = models_json_schema(bodies, ref_template="#/components/schemas/{model}")
    paths = dict[str, Item]()
    for route in table:
        operation = paths.setdefault(route.path, {})[route.method.lower()] = _operation(route)
        if route.body is not None:
            content = {route.body.media_type: {"schema": references[route.body, mode]}}
            operation["requestBody"] = {"required": True, "content": content}
    return {
        "openapi": "3.1.0",
        "info": {"title": "exo serve", "version": __version__},
        "paths": paths,
        "components": {"schemas": schemas.get("$defs", {})},
    }


def _operation(route: "Route") -> Item:
    responses = {"200": "Successful response", "default": "Error, in this API's format"}
    operation: Item = {
        "summary": route.summary,
        "responses": {status: {"description": text} for status, text in responses.items()},
    }
    if route.path.endswith("{id}"):
        text = {"type": "string", "minLength": 1}
        operation["parameters"] = [{"name": "id", "in": "path", "required": True, "schema": text}]
    if route.query is not None:
        fields = route.query.model_json_schema()["properties"]
        operation["parameters"] = [{"name": name, "in": "query", "schema": schema} for name, schema in fields.items()]
    return operation


Handle = Callable[[Desk, Exchange, str], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class Route:
    """An HTTP endpoint.

    `path` may end in `{id}`, which matches the rest of the URL path, including slashes. `body` and `query` supply the
    schemas for the OpenAPI document.
    """

    method: str
    path: str
    summary: str
    handle: Handle
    body: type[Asking] | None = None
    errors: Errors = openai.errors
    query: type[Asking] | None = None

    def match(self, path: str) -> str | None:
        """Return the `{id}` value in `path` (empty if the route has none), or None if the path does not match."""
        fixed = self.path.removesuffix("{id}")
        if fixed == self.path:
            return "" if path == fixed else None
        return path.removeprefix(fixed) if path.startswith(fixed) and path != fixed else None


def generating(kind: type[Any], voice: Callable[[str, Any], Voice], prefix: str) -> Handle:
    """Create a handler that parses a `body_type` request, runs inference and serializes the response."""

    async def handle(desk: Desk, exchange: Exchange, _id: str) -> None:
        body = read(await exchange.body(), kind, exchange.request.headers.get("content-type", ""))
        await _generate(desk, exchange, body, voice, prefix)

    return handle


async def _generate(desk: Desk, exchange: Exchange, body: Any, voice: Callable[[str, Any], Voice], prefix: str) -> None:
    generation = Generation(f"{prefix}{os.urandom(12).hex()}", desk.node, desk.asked(body))
    exchange.headers["x-request-id"] = generation.generation_id
    with desk.keeping(generation):
        await answer(exchange, generation, voice(generation.generation_id, body), stream=body.stream)
        desk.metrics.generated(generation.ends)


async def generate_or_load(desk: Desk, exchange: Exchange, _id: str) -> None:
    """Handle Ollama's `/api/generate`, where an empty prompt is a request to load the model."""
    body = read(await exchange.body(), ollama.GenerateRequest)
    if body.prompt:
        await _generate(desk, exchange, body, ollama.generate_voice, "ollama-")
    else:
        await handlers.load(desk, exchange, body)


async def cancel(desk: Desk, exchange: Exchange, generation_id: str) -> None:
    """Abort a running generation by ID. Its client receives a `cancelled` error."""
    generation = desk.running.get(generation_id)
    if generation is None or not generation.abort(BadStateError("the request was cancelled", code="cancelled")):
        raise NotFoundError(f"no running request with ID {generation_id!a}")
    await exchange.reply(200, {"id": generation_id, "status": "cancelled"})


async def describe(_context: Desk, exchange: Exchange, _id: str) -> None:
    """Respond with the OpenAPI document."""

    await exchange.reply(200, document(ROUTES))


ROUTES = (
    Route(
        "POST",
        "/v1/chat/completions",
        "Create a chat completion",
        generating(openai.ChatRequest, openai.ChatVoice, "chatcmpl-"),
        openai.ChatRequest,
    ),
    Route(
        "POST",
        "/v1/completions",
        "Create a text completion",
        generating(openai.CompletionRequest, openai.CompletionVoice, "cmpl-"),
        openai.CompletionRequest,
    ),
    Route(
        "POST",
        "/v1/responses",
        "Create a model response",
        generating(openai_responses.ResponseRequest, ResponseVoice, "resp_"),
        openai_responses.ResponseRequest,
    ),
    Route(
        "POST",
        "/v1/images/generations",
        "Generate images",
        generating(openai.ImageRequest, openai.ImageVoice, "img_"),
        openai.ImageRequest,
    ),
    Route(
        "POST",
        "/v1/images/edits",
        "Edit an image",
        generating(openai.ImageEditRequest, openai.ImageVoice, "img_"),
        openai.ImageEditRequest,
    ),
    Route(
        "POST",
        "/v1/messages",
        "Create a message (Anthropic)",
        generating(anthropic.MessagesRequest, anthropic.MessageVoice, "msg_"),
        anthropic.MessagesRequest,
        anthropic.errors,
    ),
    Route(
        "POST",
        "/api/chat",
        "Create a chat completion (Ollama)",
        generating(ollama.ChatRequest, ollama.chat_voice, "ollama-"),
        ollama.ChatRequest,
        ollama.errors,
    ),
    Route(
        "POST",
        "/api/generate",
        "Create a text completion (Ollama)",
        generate_or_load,
        ollama.GenerateRequest,
        ollama.errors,
    ),
    Route("GET", "/api/tags", "List placed models (Ollama)", handlers.list_tags, errors=ollama.errors),
    Route("GET", "/api/ps", "List ready models (Ollama)", handlers.list_running, errors=ollama.errors),
    Route("POST", "/api/show", "Show a placed model (Ollama)", handlers.show_tag, ollama.ShowRequest, ollama.errors),
    Route(
        "POST",
        "/api/pull",
        "Check that a model is placed (Ollama pull)",
        handlers.pull_tag,
        ollama.ShowRequest,
        ollama.errors,
    ),
    Route("GET", "/", "Check that the server is running", handlers.greet),
    Route("GET", "/api/version", "Show the version (Ollama)", handlers.show_version, errors=ollama.errors),
    Route("GET", "/v1/models", "List placed models", handlers.list_models),
    Route("GET", "/v1/models/{id}", "Show a placed model", handlers.show_model),
    Route("POST", "/v1/cancel/{id}", "Cancel a request by ID", cancel),
    Route("GET", "/state", "Show the cluster state", handlers.show_state),
    Route(
        "GET",
        "/events",
        "Stream the cluster event log",
        handlers.follow_events,
        query=handlers.EventsQuery,
    ),
    Route("GET", "/health", "Check that a model is ready", handlers.health),
    Route("GET", "/metrics", "Get Prometheus metrics", handlers.measure),
    Route("GET", "/openapi.json", "Get the OpenAPI document", describe),
)


async def handle(desk: Desk, exchange: Exchange) -> None:
    """Dispatch one request and record it in the metrics. Raises ClientDisconnectedError."""
    routes = _at(exchange.request.path)
    try:
        await _handle(desk, exchange, routes)
    finally:
        desk.metrics.answered(next((route.path for route in routes.values()), "other"), exchange.status)


async def _handle(desk: Desk, exchange: Exchange, routes: Mapping[str, Route]) -> None:
    request = exchange.request
    default_formatter = ollama.errors if request.path.startswith("/api/") else openai.errors
    format_error = next((route.errors for route in routes.values()), default_formatter)
    try:
        exchange.headers.update(desk.gate.check_page(request.headers))
        if request.method == "OPTIONS":
            exchange.begin(204)
            await exchange.end()
            return
        desk.gate.check_key(request.headers)
        route = routes.get("GET" if request.method == "HEAD" else request.method)
        if route is None:
            raise _nothing_there(request.method, request.path, routes)
        await route.handle(desk, exchange, route.match(request.path) or "")
    except ExoError as error:
        await refuse(exchange, error, format_error)
    except LeftError:
        raise
    except Exception as error:
        internal_error = unforeseen(error)
        if not exchange.status:
            await refuse(exchange, internal_error, format_error)


def _at(path: str) -> dict[str, Route]:
    """Return the routes that match a path, keyed by HTTP method."""
    return {route.method: route for route in ROUTES if route.match(path) is not None}


def _nothing_there(method: str, path: str, routes: Mapping[str, Route]) -> ExoError:
    if routes:
        allow = ", ".join(routes)
        return UsageError(
            f"method {method} is not allowed for {path!a}: use {allow}",
            code="method_not_allowed",
            details={"allow": allow},
        )
    # The usual cause is a base URL without `/v1`.
    hint = f"/v1{path}" if _at(f"/v1{path}") else "/openapi.json"
    return NotFoundError(f"unknown path {path!a}", hint, code="unknown_url")
