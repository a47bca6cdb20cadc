"""The table of what can be asked.

A row's handler answers an exchange or raises an ExoError; an error that comes before the answer is written in the words
of that row's API.

The table of routes as an OpenAPI 3.1 document, from the bodies that judge the requests.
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
    """Paths with their bodies."""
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
    answers = {"200": "The answer", "default": "An error, in the words of this API"}
    operation: Item = {
        "summary": route.summary,
        "responses": {status: {"description": text} for status, text in answers.items()},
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
    """`path` may end in `{id}`, which takes the rest, slashes too. `body` and `query` are described in the OpenAPI
    document.
    """

    method: str
    path: str
    summary: str
    handle: Handle
    body: type[Asking] | None = None
    errors: Errors = openai.errors
    query: type[Asking] | None = None

    def match(self, path: str) -> str | None:
        """What stands for `{id}` (else nothing), or None: it is another row's."""
        fixed = self.path.removesuffix("{id}")
        if fixed == self.path:
            return "" if path == fixed else None
        return path.removeprefix(fixed) if path.startswith(fixed) and path != fixed else None


def generating(kind: type[Any], voice: Callable[[str, Any], Voice], prefix: str) -> Handle:
    """A handler that has a model work: `kind` is the body, `voice` how its API answers."""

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
    """Ollama's way to have a model loaded is to ask it nothing."""
    body = read(await exchange.body(), ollama.GenerateRequest)
    if body.prompt:
        await _generate(desk, exchange, body, ollama.generate_voice, "ollama-")
    else:
        await handlers.load(desk, exchange, body)


async def cancel(desk: Desk, exchange: Exchange, generation_id: str) -> None:
    """End a generation of this server; its answer says so."""
    generation = desk.running.get(generation_id)
    if generation is None or not generation.abort(BadStateError("the request was cancelled", code="cancelled")):
        raise NotFoundError(f"nothing that runs has the id {generation_id!a}")
    await exchange.reply(200, {"id": generation_id, "status": "cancelled"})


async def describe(_desk: Desk, exchange: Exchange, _id: str) -> None:
    """This table as an OpenAPI document."""

    await exchange.reply(200, document(ROUTES))


ROUTES = (
    Route(
        "POST",
        "/v1/chat/completions",
        "Have a model answer a conversation",
        generating(openai.ChatRequest, openai.ChatVoice, "chatcmpl-"),
        openai.ChatRequest,
    ),
    Route(
        "POST",
        "/v1/completions",
        "Have a model go on with a text",
        generating(openai.CompletionRequest, openai.CompletionVoice, "cmpl-"),
        openai.CompletionRequest,
    ),
    Route(
        "POST",
        "/v1/responses",
        "Have a model answer, as a response",
        generating(openai_responses.ResponseRequest, ResponseVoice, "resp_"),
        openai_responses.ResponseRequest,
    ),
    Route(
        "POST",
        "/v1/images/generations",
        "Have a model make images",
        generating(openai.ImageRequest, openai.ImageVoice, "img_"),
        openai.ImageRequest,
    ),
    Route(
        "POST",
        "/v1/images/edits",
        "Have a model change an image",
        generating(openai.ImageEditRequest, openai.ImageVoice, "img_"),
        openai.ImageEditRequest,
    ),
    Route(
        "POST",
        "/v1/messages",
        "Have a model answer a conversation, as Anthropic does",
        generating(anthropic.MessagesRequest, anthropic.MessageVoice, "msg_"),
        anthropic.MessagesRequest,
        anthropic.errors,
    ),
    Route(
        "POST",
        "/api/chat",
        "Have a model answer a conversation, as Ollama does",
        generating(ollama.ChatRequest, ollama.chat_voice, "ollama-"),
        ollama.ChatRequest,
        ollama.errors,
    ),
    Route(
        "POST",
        "/api/generate",
        "Have a model answer a prompt, as Ollama does",
        generate_or_load,
        ollama.GenerateRequest,
        ollama.errors,
    ),
    Route("GET", "/api/tags", "List the placed models, as Ollama does", handlers.list_tags, errors=ollama.errors),
    Route(
        "GET", "/api/ps", "List the models that are ready, as Ollama does", handlers.list_running, errors=ollama.errors
    ),
    Route(
        "POST", "/api/show", "Show a placed model, as Ollama does", handlers.show_tag, ollama.ShowRequest, ollama.errors
    ),
    Route(
        "POST",
        "/api/pull",
        "Say whether a model is placed, as Ollama fetches one",
        handlers.pull_tag,
        ollama.ShowRequest,
        ollama.errors,
    ),
    Route("GET", "/", "Say that somebody is there", handlers.greet),
    Route("GET", "/api/version", "Show the version, as Ollama does", handlers.show_version, errors=ollama.errors),
    Route("GET", "/v1/models", "List the placed models", handlers.list_models),
    Route("GET", "/v1/models/{id}", "Show a placed model", handlers.show_model),
    Route("POST", "/v1/cancel/{id}", "End an answer by its id", cancel),
    Route("GET", "/state", "Show the state of the cluster", handlers.show_state),
    Route(
        "GET",
        "/events",
        "Follow the log of the cluster",
        handlers.follow_events,
        query=handlers.EventsQuery,
    ),
    Route("GET", "/health", "Say whether a request would be answered", handlers.health),
    Route("GET", "/metrics", "Measure what was asked and answered, for Prometheus", handlers.measure),
    Route("GET", "/openapi.json", "Describe all of this", describe),
)


async def handle(desk: Desk, exchange: Exchange) -> None:
    """Answer one request. Raises LeftError."""
    routes = _at(exchange.request.path)
    try:
        await _handle(desk, exchange, routes)
    finally:
        desk.metrics.answered(next((route.path for route in routes.values()), "other"), exchange.status)


async def _handle(desk: Desk, exchange: Exchange, routes: Mapping[str, Route]) -> None:
    request = exchange.request
    elsewhere = ollama.errors if request.path.startswith("/api/") else openai.errors
    errors = next((route.errors for route in routes.values()), elsewhere)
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
        await refuse(exchange, error, errors)
    except LeftError:
        raise
    except Exception as error:
        fault = unforeseen(error)
        if not exchange.status:
            await refuse(exchange, fault, errors)


def _at(path: str) -> dict[str, Route]:
    """What can be asked at a path, by method."""
    return {route.method: route for route in ROUTES if route.match(path) is not None}


def _nothing_there(method: str, path: str, routes: Mapping[str, Route]) -> ExoError:
    if routes:
        allow = ", ".join(routes)
        return UsageError(f"{path!a} takes {allow}, not {method}", code="method_not_allowed", details={"allow": allow})
    # Most often it is the base URL that lacks its end.
    hint = f"/v1{path}" if _at(f"/v1{path}") else "/openapi.json"
    return NotFoundError(f"there is nothing at {path!a}", hint, code="unknown_url")
