"""The route table, request dispatch and the OpenAPI document.

A handler either responds or raises an ExoError. Errors raised before the response starts use the error format of the
route's API.
"""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import trio
from pydantic.json_schema import JsonSchemaMode, models_json_schema
from starlette import routing
from starlette.convertors import PathConvertor, register_url_convertor

from exo_cli import __version__
from exo_cli.api import AuthError, BadStateError, ExoError, JsonObject, NotFoundError, UsageError
from exo_serve import handlers, models, presets
from exo_serve.apis import anthropic, embeddings, ollama, ollama_models, openai, tokenize
from exo_serve.apis.openai_responses import ResponseRequest, ResponsesApiSerializer
from exo_serve.body_limits import BodyBudget
from exo_serve.context import ServerContext
from exo_serve.generation import report_internal_error
from exo_serve.http import ClientDisconnectedError, Endpoint, Exchange
from exo_serve.placement import open_inference
from exo_serve.streaming import ErrorFormatter, ResponseSerializer, collect_deltas, send_error, stream_generation
from exo_serve.validation import RequestModel


def build_openapi_document() -> JsonObject:
    """Build an OpenAPI 3.1 document from the routes and their request models."""
    mode: JsonSchemaMode = "validation"
    bodies = [(route.body, mode) for route in ROUTES if route.body is not None]
    references, schemas = models_json_schema(bodies, ref_template="#/components/schemas/{model}")
    paths = dict[str, JsonObject]()
    for route in ROUTES:
        operation = _build_openapi_operation(route)
        paths.setdefault(route.path, {})[route.method.lower()] = operation
        if route.body is not None:
            content = {route.body.media_type: {"schema": references[route.body, mode]}}
            operation["requestBody"] = {"required": True, "content": content}
    return {
        "openapi": "3.1.0",
        "info": {"title": "exo serve", "version": __version__},
        "paths": paths,
        "components": {"schemas": schemas.get("$defs", {})},
    }


def _build_openapi_operation(route: Route) -> JsonObject:
    responses = {"200": "Successful response", "default": "Error, in this API's format"}
    operation: JsonObject = {
        "summary": route.summary,
        "responses": {status: {"description": text} for status, text in responses.items()},
    }
    parameters = list[JsonObject]()
    if route.path.endswith("{id}"):
        id_schema = {"type": "string", "minLength": 1}
        parameters.append({"name": "id", "in": "path", "required": True, "schema": id_schema})
    if route.query is not None:
        fields = route.query.model_json_schema()["properties"]
        parameters += [{"name": name, "in": "query", "schema": schema} for name, schema in fields.items()]
    if parameters:
        operation["parameters"] = parameters
    return operation


SerializerFactory = Callable[[str, Any], ResponseSerializer]


@dataclass(frozen=True, slots=True)
class Route:
    """An HTTP endpoint.

    `path` may end in `{id}`, which matches the rest of the URL path, including slashes. `body` and `query` supply the
    schemas for the OpenAPI document.
    """

    method: str
    path: str
    summary: str
    handler: Callable[[ServerContext, Exchange], Awaitable[None]]
    body: type[RequestModel] | None = None
    query: type[RequestModel] | None = None


def _generation_route(
    path: str, summary: str, body_type: type[RequestModel], make_serializer: SerializerFactory, id_prefix: str
) -> Route:
    """Create a POST route that runs a generation. An Ollama request without a prompt loads or unloads instead."""

    async def handle(context: ServerContext, exchange: Exchange) -> None:
        body = await exchange.parse_body(body_type)
        if isinstance(body, ollama.ChatRequest | ollama.GenerateRequest) and body.is_load:
            await models.load_or_unload(context, exchange, body)
        else:
            await _generate(context, exchange, body, make_serializer, id_prefix)

    return Route("POST", path, summary, handle, body_type)


async def _generate(
    context: ServerContext, exchange: Exchange, body: Any, make_serializer: SerializerFactory, id_prefix: str
) -> None:
    """Run a generation and respond with its output, streamed or whole. Then record its usage and log its warnings."""
    async with open_inference(context, exchange, id_prefix, body) as generation:
        exchange.headers["x-request-id"] = generation.generation_id
        serializer = make_serializer(generation.generation_id, body)
        if body.stream:
            await stream_generation(exchange, generation, serializer)
        else:
            deltas = await collect_deltas(exchange, generation)
            await exchange.reply(200, serializer.build_response(deltas, generation.results))

        only_counted_tokens = generation.request.choices[0].get("count_only")
        if not only_counted_tokens:
            context.metrics.record_usage(generation.results)
        for result in generation.results:
            if warning := result.item["usage"].get("warning"):
                context.add_warning(f"{result.item['model']}: {warning}")


def _embedding_route(path: str, summary: str, body_type: type[embeddings.EmbeddingBody]) -> Route:
    """Create an embedding or rerank route. Its response lists the indexes of any truncated inputs in `truncated`."""

    async def handle(context: ServerContext, exchange: Exchange) -> None:
        body = await exchange.parse_body(body_type)
        started_at = trio.current_time()
        await body.prepare()  # This decodes any inputs that are token IDs.
        # The request runs as a "generation" in which each "choice" is one `embed` RPC for a group of inputs.
        async with open_inference(context, exchange, "embd-", body) as generation:
            exchange.headers["x-request-id"] = generation.generation_id
            has_inputs = bool(generation.request.choices)
            if not has_inputs:  # No RPC will report an unknown model, so check the model here.
                await models.find_model(context, body.model)
            await collect_deltas(exchange, generation)  # Run the RPCs, if any. They fill `generation.results`.
        context.metrics.record_usage(generation.results)
        seconds = trio.current_time() - started_at
        merged = embeddings.merge_results(generation.generation_id, generation.results, seconds)
        truncated = {"truncated": merged.truncated} if merged.truncated else {}
        await exchange.reply(200, body.build_response(merged) | truncated)

    return Route("POST", path, summary, handle, body_type)


def _tokenizer_route(path: str, summary: str, body_type: type[tokenize.TokenizerBody]) -> Route:
    async def handle(context: ServerContext, exchange: Exchange) -> None:
        body = await exchange.parse_body(body_type)
        async with open_inference(context, exchange, "tokenize-", body) as generation:
            await exchange.reply(200, body.build_response(await collect_deltas(exchange, generation)))

    return Route("POST", path, summary, handle, body_type)


async def create_response(context: ServerContext, exchange: Exchange) -> None:
    """Handle a Responses API request, which may continue a stored response."""
    body = await exchange.parse_body(ResponseRequest)
    store = context.responses.for_account(exchange.caller.account_id)
    body = body.resolve_references(store, exchange.reserve)
    await _generate(context, exchange, body, partial(ResponsesApiSerializer, store=store), "resp_")


async def count_tokens(context: ServerContext, exchange: Exchange) -> None:
    """Count the prompt tokens of an Anthropic request by running it with no output."""
    body = await exchange.parse_body(anthropic.MessagesRequest)
    body = body.model_copy(update={"max_tokens": 0, "stream": False})
    await _generate(context, exchange, body, anthropic.TokenCountSerializer, "count_")


async def cancel_generation(context: ServerContext, exchange: Exchange) -> None:
    """Abort a running generation of the caller's account by ID. Its client receives a `cancelled` error."""
    generation_id = exchange.request.path_params["id"]
    generation = context.running.get(generation_id)
    error = BadStateError("the request was cancelled", code="cancelled")
    if generation is None or generation.request.account_id != exchange.caller.account_id or not generation.abort(error):
        raise NotFoundError(f"no running request with ID {generation_id!a}")
    await exchange.reply(200, {"id": generation_id, "status": "cancelled"})


async def show_openapi(_context: ServerContext, exchange: Exchange) -> None:
    """Respond with the OpenAPI document."""
    await exchange.reply(200, build_openapi_document())


_ANTHROPIC_ROUTES = (
    _generation_route(
        "/v1/messages", "Create a message (Anthropic)", anthropic.MessagesRequest, anthropic.MessageSerializer, "msg_"
    ),
    Route(
        "POST",
        "/v1/messages/count_tokens",
        "Count the tokens of a prompt (Anthropic)",
        count_tokens,
        anthropic.MessagesRequest,
    ),
)
GUEST_ROUTES: tuple[Route, ...] = (
    _generation_route(
        "/v1/chat/completions", "Create a chat completion", openai.ChatRequest, openai.ChatSerializer, "chatcmpl-"
    ),
    _generation_route(
        "/v1/completions", "Create a text completion", openai.CompletionRequest, openai.CompletionSerializer, "cmpl-"
    ),
    Route("POST", "/v1/responses", "Create a model response", create_response, ResponseRequest),
    _generation_route("/v1/images/generations", "Generate images", openai.ImageRequest, openai.ImageSerializer, "img_"),
    _generation_route("/v1/images/edits", "Edit an image", openai.ImageEditRequest, openai.ImageSerializer, "img_"),
    *_ANTHROPIC_ROUTES,
    # Anthropic's SDKs add `/v1` to the base URL, and Vercel's does not, yet both read it from ANTHROPIC_BASE_URL.
    *(replace(route, path=route.path.removeprefix("/v1")) for route in _ANTHROPIC_ROUTES),
    _generation_route(
        "/api/chat", "Create a chat completion (Ollama)", ollama.ChatRequest, ollama.OllamaSerializer, "ollama-"
    ),
    _generation_route(
        "/api/generate", "Create a text completion (Ollama)", ollama.GenerateRequest, ollama.OllamaSerializer, "ollama-"
    ),
    Route("GET", "/api/tags", "List models (Ollama)", models.list_tags),
    Route("POST", "/api/show", "Show a model (Ollama)", models.show_tag, ollama_models.ShowRequest),
    _tokenizer_route("/tokenize", "Convert text or messages to tokens", tokenize.TokenizeRequest),
    _tokenizer_route("/detokenize", "Convert tokens to text", tokenize.DetokenizeRequest),
    _tokenizer_route("/apply-template", "Render messages with the chat template", tokenize.TemplateRequest),
    _embedding_route("/v1/embeddings", "Create embeddings", embeddings.EmbeddingRequest),
    _embedding_route("/v1/rerank", "Rank documents by relevance to a query", embeddings.RerankRequest),
    _embedding_route("/api/embed", "Create embeddings (Ollama)", embeddings.OllamaEmbedRequest),
    _embedding_route("/api/embeddings", "Create one embedding (Ollama)", embeddings.OllamaEmbeddingsRequest),
    Route("GET", "/", "Check that the server is running", handlers.show_banner),
    Route("GET", "/api/version", "Show the version (Ollama)", handlers.show_version),
    Route("GET", "/v1/models", "List models", models.list_models),
    Route("GET", "/v1/models/{id}", "Show a model", models.show_model),
    Route("POST", "/v1/cancel/{id}", "Cancel a request by ID", cancel_generation),
    Route("GET", "/health", "Check that a model is ready", handlers.check_health),
    Route("GET", "/openapi.json", "Get the OpenAPI document", show_openapi),
)
ROUTES = (
    *GUEST_ROUTES,
    Route("GET", "/api/ps", "List ready instances (Ollama)", models.list_running),
    Route("POST", "/api/pull", "Download a model (Ollama)", models.pull_tag, ollama_models.ShowRequest),
    Route("POST", "/api/create", "Create a preset (Ollama)", presets.create_preset, presets.CreateRequest),
    Route("POST", "/api/copy", "Copy a model as a preset (Ollama)", presets.copy_model, presets.CopyRequest),
    Route("POST", "/api/blobs/{id}", "Refuse an upload of model files (Ollama)", presets.refuse_upload),
    Route("DELETE", "/api/delete", "Delete a stored model (Ollama)", models.delete_tag, ollama_models.ShowRequest),
    Route("GET", "/state", "Show the cluster state", handlers.show_state),
    Route("GET", "/events", "Stream the cluster event log", handlers.follow_events, query=handlers.EventsQuery),
    Route("GET", "/metrics", "Get Prometheus metrics", handlers.show_metrics),
)


class _IdConvertor(PathConvertor):
    """Matches the rest of the path, if it is not empty."""

    regex = "(?s:.+)"


def create_app(context: ServerContext) -> routing.Router:
    """Create the ASGI application.

    Each path accepts every method, because access checks precede 404 and 405 responses.
    """
    register_url_convertor("id", _IdConvertor())
    routes_by_path = dict[str, dict[str, Route]]()
    for route in ROUTES:
        routes_by_path.setdefault(route.path, {})[route.method] = route
    budget = BodyBudget()
    app_routes = list[routing.Route]()
    for path, routes in routes_by_path.items():
        endpoint = Endpoint(partial(_handle_request, context, routes), budget)
        pattern = path.replace("{id}", "{id:id}")  # Starlette's syntax is {parameter:convertor}.
        app_routes.append(routing.Route(pattern, endpoint))
    not_found = Endpoint(partial(_handle_request, context, {}), budget)
    return routing.Router(app_routes, redirect_slashes=False, default=not_found)


async def _handle_request(context: ServerContext, routes: Mapping[str, Route], exchange: Exchange) -> None:
    """Check the origin and the caller, call the handler for the method, and send any error in the API's format.

    `routes` has the route of each method of the request's path, if that is known. Raises ClientDisconnectedError.
    """
    request = exchange.request
    format_error = _select_error_formatter(exchange.request["path"], routes)
    try:
        exchange.headers.update(context.access_policy.check_origin(request.headers))
        if request.method == "OPTIONS":
            exchange.start_response(204)
            await exchange.end()
            return
        exchange.caller = await context.access_policy.authenticate(
            request.headers, request["http_version"], request.state.peer
        )
        route = routes.get("GET" if request.method == "HEAD" else request.method)
        if route is None:
            raise _no_route_error(exchange, routes)
        if exchange.caller.is_guest and route not in GUEST_ROUTES:
            raise AuthError(f"a guest can only run stored models, and cannot use {route.path}", code="guest_key")
        await route.handler(context, exchange)
    except ExoError as error:
        await send_error(exchange, error, format_error)
    except ClientDisconnectedError:
        raise
    except Exception as error:
        internal_error = report_internal_error(error)
        if not exchange.status:  # The response has not started.
            await send_error(exchange, internal_error, format_error)
    finally:
        path_template = next((route.path for route in routes.values()), "other")
        if (request.method, request["path"]) != ("OPTIONS", "/"):  # That is the node's probe.
            context.metrics.record_request(path_template, exchange.status)


def _select_error_formatter(path: str, routes: Mapping[str, Route]) -> ErrorFormatter:
    if routes and path.startswith(("/v1/messages", "/messages")):
        return anthropic.format_anthropic_error
    return ollama.format_ollama_error if path.startswith("/api/") else openai.format_openai_error


def _no_route_error(exchange: Exchange, routes: Mapping[str, Route]) -> ExoError:
    """Build the 405 error if the path has `routes` for other methods, or else the 404 error."""
    method = exchange.request.method
    path = exchange.request["path"]
    if routes:
        allow = ", ".join(routes)
        return UsageError(
            f"method {method} is not allowed for {path!a}: use {allow}",
            code="method_not_allowed",
            details={"allow": allow},
        )
    # The usual cause is a base URL without `/v1`.
    lacks_prefix = any(route.path_regex.match(f"/v1{path}") for route in exchange.request["router"].routes)
    hint = f"/v1{path}" if lacks_prefix else "/openapi.json"
    return NotFoundError(f"unknown path {path!a}", hint, code="unknown_url")
