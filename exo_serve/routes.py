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
from exo_serve.apis.openai_responses import ResponsesApiSerializer
from exo_serve.context import ServerContext
from exo_serve.generation import Generation, JsonObject, report_internal_error
from exo_serve.http import ClientDisconnectedError, Exchange
from exo_serve.streaming import ErrorFormatter, ResponseSerializer, send_error, send_generation
from exo_serve.validation import RequestModel, parse_body

if TYPE_CHECKING:
    from collections.abc import Iterable


def build_openapi_document(routes: "Iterable[Route]") -> JsonObject:
    """Build an OpenAPI 3.1 document from the routes and their request models."""
    table = tuple(routes)
    mode: JsonSchemaMode = "validation"
    bodies = [(route.body, mode) for route in table if route.body is not None]
    references, schemas = models_json_schema(bodies, ref_template="#/components/schemas/{model}")
    paths = dict[str, JsonObject]()
    for route in table:
        operation = paths.setdefault(route.path, {})[route.method.lower()] = _build_openapi_operation(route)
        if route.body is not None:
            content = {route.body.media_type: {"schema": references[route.body, mode]}}
            operation["requestBody"] = {"required": True, "content": content}
    return {
        "openapi": "3.1.0",
        "info": {"title": "exo serve", "version": __version__},
        "paths": paths,
        "components": {"schemas": schemas.get("$defs", {})},
    }


def _build_openapi_operation(route: "Route") -> JsonObject:
    responses = {"200": "Successful response", "default": "Error, in this API's format"}
    operation: JsonObject = {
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


RouteHandler = Callable[[ServerContext, Exchange, str], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class Route:
    """An HTTP endpoint.

    `path` may end in `{id}`, which matches the rest of the URL path, including slashes. `body` and `query` supply the
    schemas for the OpenAPI document.
    """

    method: str
    path: str
    summary: str
    handler: RouteHandler
    body: type[RequestModel] | None = None
    format_error: ErrorFormatter = openai.format_openai_error
    query: type[RequestModel] | None = None

    def match(self, path: str) -> str | None:
        """Return the `{id}` value in `path` (empty if the route has none), or None if the path does not match."""
        fixed = self.path.removesuffix("{id}")
        if fixed == self.path:
            return "" if path == fixed else None
        return path.removeprefix(fixed) if path.startswith(fixed) and path != fixed else None


def make_generation_handler(
    body_type: type[Any], make_serializer: Callable[[str, Any], ResponseSerializer], id_prefix: str
) -> RouteHandler:
    """Create a handler that parses a `body_type` request, runs inference and serializes the response."""

    async def handle(context: ServerContext, exchange: Exchange, _id: str) -> None:
        body = parse_body(await exchange.read_body(), body_type, exchange.request.headers.get("content-type", ""))
        await _generate(context, exchange, body, make_serializer, id_prefix)

    return handle


async def _generate(
    context: ServerContext,
    exchange: Exchange,
    body: Any,
    make_serializer: Callable[[str, Any], ResponseSerializer],
    id_prefix: str,
) -> None:
    generation = Generation(f"{id_prefix}{os.urandom(12).hex()}", context.node, context.build_node_request(body))
    exchange.headers["x-request-id"] = generation.generation_id
    with context.track(generation):
        await send_generation(exchange, generation, make_serializer(generation.generation_id, body), stream=body.stream)
        context.metrics.record_usage(generation.results)


async def generate_or_load(context: ServerContext, exchange: Exchange, _id: str) -> None:
    """Handle Ollama's `/api/generate`, where an empty prompt is a request to load the model."""
    body = parse_body(await exchange.read_body(), ollama.GenerateRequest)
    if body.prompt:
        await _generate(context, exchange, body, ollama.create_generate_serializer, "ollama-")
    else:
        await handlers.handle_ollama_load(context, exchange, body)


async def cancel_generation(context: ServerContext, exchange: Exchange, generation_id: str) -> None:
    """Abort a running generation by ID. Its client receives a `cancelled` error."""
    generation = context.running.get(generation_id)
    if generation is None or not generation.abort(BadStateError("the request was cancelled", code="cancelled")):
        raise NotFoundError(f"no running request with ID {generation_id!a}")
    await exchange.reply(200, {"id": generation_id, "status": "cancelled"})


async def show_openapi(_context: ServerContext, exchange: Exchange, _id: str) -> None:
    """Respond with the OpenAPI document."""

    await exchange.reply(200, build_openapi_document(ROUTES))


ROUTES = (
    Route(
        "POST",
        "/v1/chat/completions",
        "Create a chat completion",
        make_generation_handler(openai.ChatRequest, openai.ChatSerializer, "chatcmpl-"),
        openai.ChatRequest,
    ),
    Route(
        "POST",
        "/v1/completions",
        "Create a text completion",
        make_generation_handler(openai.CompletionRequest, openai.CompletionSerializer, "cmpl-"),
        openai.CompletionRequest,
    ),
    Route(
        "POST",
        "/v1/responses",
        "Create a model response",
        make_generation_handler(openai_responses.ResponseRequest, ResponsesApiSerializer, "resp_"),
        openai_responses.ResponseRequest,
    ),
    Route(
        "POST",
        "/v1/images/generations",
        "Generate images",
        make_generation_handler(openai.ImageRequest, openai.ImageSerializer, "img_"),
        openai.ImageRequest,
    ),
    Route(
        "POST",
        "/v1/images/edits",
        "Edit an image",
        make_generation_handler(openai.ImageEditRequest, openai.ImageSerializer, "img_"),
        openai.ImageEditRequest,
    ),
    Route(
        "POST",
        "/v1/messages",
        "Create a message (Anthropic)",
        make_generation_handler(anthropic.MessagesRequest, anthropic.MessageSerializer, "msg_"),
        anthropic.MessagesRequest,
        anthropic.format_anthropic_error,
    ),
    Route(
        "POST",
        "/api/chat",
        "Create a chat completion (Ollama)",
        make_generation_handler(ollama.ChatRequest, ollama.create_chat_serializer, "ollama-"),
        ollama.ChatRequest,
        ollama.format_ollama_error,
    ),
    Route(
        "POST",
        "/api/generate",
        "Create a text completion (Ollama)",
        generate_or_load,
        ollama.GenerateRequest,
        ollama.format_ollama_error,
    ),
    Route(
        "GET", "/api/tags", "List placed models (Ollama)", handlers.list_tags, format_error=ollama.format_ollama_error
    ),
    Route(
        "GET", "/api/ps", "List ready models (Ollama)", handlers.list_running, format_error=ollama.format_ollama_error
    ),
    Route(
        "POST",
        "/api/show",
        "Show a placed model (Ollama)",
        handlers.show_tag,
        ollama.ShowRequest,
        ollama.format_ollama_error,
    ),
    Route(
        "POST",
        "/api/pull",
        "Check that a model is placed (Ollama pull)",
        handlers.pull_tag,
        ollama.ShowRequest,
        ollama.format_ollama_error,
    ),
    Route("GET", "/", "Check that the server is running", handlers.show_banner),
    Route(
        "GET",
        "/api/version",
        "Show the version (Ollama)",
        handlers.show_version,
        format_error=ollama.format_ollama_error,
    ),
    Route("GET", "/v1/models", "List placed models", handlers.list_models),
    Route("GET", "/v1/models/{id}", "Show a placed model", handlers.show_model),
    Route("POST", "/v1/cancel/{id}", "Cancel a request by ID", cancel_generation),
    Route("GET", "/state", "Show the cluster state", handlers.show_state),
    Route(
        "GET",
        "/events",
        "Stream the cluster event log",
        handlers.follow_events,
        query=handlers.EventsQuery,
    ),
    Route("GET", "/health", "Check that a model is ready", handlers.check_health),
    Route("GET", "/metrics", "Get Prometheus metrics", handlers.show_metrics),
    Route("GET", "/openapi.json", "Get the OpenAPI document", show_openapi),
)


async def handle_request(context: ServerContext, exchange: Exchange) -> None:
    """Dispatch one request and record it in the metrics. Raises ClientDisconnectedError."""
    routes = _match_routes(exchange.request.path)
    try:
        await _dispatch(context, exchange, routes)
    finally:
        context.metrics.record_request(next((route.path for route in routes.values()), "other"), exchange.status)


async def _dispatch(context: ServerContext, exchange: Exchange, routes: Mapping[str, Route]) -> None:
    request = exchange.request
    default_formatter = ollama.format_ollama_error if request.path.startswith("/api/") else openai.format_openai_error
    format_error = next((route.format_error for route in routes.values()), default_formatter)
    try:
        exchange.headers.update(context.access_policy.check_origin(request.headers))
        if request.method == "OPTIONS":
            exchange.start_response(204)
            await exchange.end()
            return
        context.access_policy.check_key(request.headers)
        route = routes.get("GET" if request.method == "HEAD" else request.method)
        if route is None:
            raise _no_route_error(request.method, request.path, routes)
        await route.handler(context, exchange, route.match(request.path) or "")
    except ExoError as error:
        await send_error(exchange, error, format_error)
    except ClientDisconnectedError:
        raise
    except Exception as error:
        internal_error = report_internal_error(error)
        if not exchange.status:
            await send_error(exchange, internal_error, format_error)


def _match_routes(path: str) -> dict[str, Route]:
    """Return the routes that match a path, keyed by HTTP method."""
    return {route.method: route for route in ROUTES if route.match(path) is not None}


def _no_route_error(method: str, path: str, routes: Mapping[str, Route]) -> ExoError:
    if routes:
        allow = ", ".join(routes)
        return UsageError(
            f"method {method} is not allowed for {path!a}: use {allow}",
            code="method_not_allowed",
            details={"allow": allow},
        )
    # The usual cause is a base URL without `/v1`.
    hint = f"/v1{path}" if _match_routes(f"/v1{path}") else "/openapi.json"
    return NotFoundError(f"unknown path {path!a}", hint, code="unknown_url")
