"""Read-only handlers: model listings, health, metrics, cluster state and the event stream.

The state and events are passed through from the node. They contain no prompts or completions, which are never logged.
"""

import os
from typing import Annotated

from pydantic import Field, WithJsonSchema

from exo_cli import __version__
from exo_cli.api import ExoError, NotFoundError, UsageError
from exo_serve.apis import ollama, openai
from exo_serve.context import Desk
from exo_serve.generation import WATCHING, Asked, End, Generation, Item, Piece
from exo_serve.http import Exchange
from exo_serve.metrics import METRICS_CONTENT_TYPE
from exo_serve.streaming import KEEP_ALIVE, KIND, event, tell
from exo_serve.validation import Asking, read, read_query

# Well below Prometheus's default scrape timeout of 10 seconds.
NODE_SECONDS = 2.0


async def list_models(desk: Desk, exchange: Exchange, _id: str) -> None:
    """List placed models, presets and aliases in OpenAI format."""
    data = [openai.model_item(name) for name in await _models(desk)]
    await exchange.reply(200, {"object": "list", "data": data, "has_more": False})


async def list_tags(desk: Desk, exchange: Exchange, _id: str) -> None:
    """List placed models, presets and aliases in Ollama format."""
    await exchange.reply(200, {"models": [ollama.tag_item(name) for name in await _models(desk)]})


async def list_running(desk: Desk, exchange: Exchange, _id: str) -> None:
    """List ready models in the format of Ollama's `/api/ps`."""
    ready = {name: instance for name, instance in (await _models(desk)).items() if instance["status"] == "ready"}
    await exchange.reply(200, {"models": [ollama.running_item(name, instance) for name, instance in ready.items()]})


async def show_tag(desk: Desk, exchange: Exchange, _id: str) -> None:
    """Describe a placed model in Ollama format."""
    model = read(await exchange.body(), ollama.ShowRequest).wanted
    await exchange.reply(200, ollama.shown_item(await model_named(desk, model)))


async def pull_tag(desk: Desk, exchange: Exchange, _id: str) -> None:
    """Handle an Ollama pull request: succeed if the model is placed, without downloading anything."""
    await model_named(desk, read(await exchange.body(), ollama.ShowRequest).wanted)
    await exchange.reply(200, {"status": "success"})


async def load(desk: Desk, exchange: Exchange, body: ollama.GenerateRequest) -> None:
    """Handle Ollama's empty-prompt request: confirm a load if the model is placed, and reject an unload."""
    await model_named(desk, desk.aliases.get(body.model, body.model))
    if str(body.keep_alive).rstrip("smh") in {"0", "0.0"}:
        raise UsageError(f"cannot unload {body.model}: it stays loaded until deleted", f"exo delete {body.model}")
    await exchange.reply(200, ollama.loaded_item(body))


async def greet(_context: Desk, exchange: Exchange, _id: str) -> None:
    """Respond to the liveness probe that Ollama clients send to `/`."""
    exchange.begin(200, {"content-type": "text/plain"})
    await exchange.end(b"exo is running\n")


async def show_version(_context: Desk, exchange: Exchange, _id: str) -> None:
    """Report the exo version on Ollama's version endpoint."""
    await exchange.reply(200, {"version": __version__})


async def show_model(desk: Desk, exchange: Exchange, model: str) -> None:
    """Describe a placed model in OpenAI format."""
    await model_named(desk, model)
    await exchange.reply(200, openai.model_item(model))


async def model_named(desk: Desk, name: str) -> Item:
    """Return the instance that serves a model name, preset or alias. Raises NotFoundError."""
    if (instance := (await _models(desk)).get(name)) is None:
        raise NotFoundError(f"model {name!a} is not placed", "exo place smollm2", code="no_instance")
    return instance


async def _models(desk: Desk) -> dict[str, Item]:
    """Map every model name, preset and alias to its instance."""
    placed = dict[str, Item]()
    for instance in await _instances(desk):
        placed |= {
            str(name): instance for name in (instance["model"], *instance.get("presets", ())) if name not in placed
        }
    return placed | {alias: placed[name] for alias, name in desk.aliases.items() if name in placed}


async def _instances(desk: Desk) -> list[Item]:
    return list((await desk.node.call("instances"))["items"])


async def health(desk: Desk, exchange: Exchange, _id: str) -> None:
    """Respond with 200 if any model is ready, otherwise with 503 and the reason."""
    try:
        ready = sorted({str(instance["model"]) for instance in await _instances(desk) if instance["status"] == "ready"})
        reason = None if ready else "no model is ready"
    except ExoError as error:
        ready, reason = [], error.message
    await exchange.reply(200 if ready else 503, {"status": reason or "ready", "models": ready})


async def measure(desk: Desk, exchange: Exchange, _id: str) -> None:
    """Respond with server and cluster metrics in Prometheus format."""
    try:
        status = (await desk.node.call("status", deadline_seconds=NODE_SECONDS))["item"]
    except ExoError:
        status = None
    running = [generation for generation in desk.running.values() if generation.asked.method != WATCHING]
    exchange.begin(200, {"content-type": METRICS_CONTENT_TYPE})
    await exchange.end(desk.metrics.text(running, status))


_LAST = 1 << 52
"""Larger than any real log index, and exactly representable as a double."""


class EventsQuery(Asking):
    """Query of `GET /events`. Streaming starts after index `after` (-1: all retained records; default: the latest)."""

    after: Annotated[
        int | None, Field(ge=-1, le=_LAST), WithJsonSchema({"type": "integer", "minimum": -1, "maximum": _LAST})
    ] = None


async def show_state(desk: Desk, exchange: Exchange, _id: str) -> None:
    """Respond with the committed cluster state. Pass its `index` to `/events` to follow later changes."""
    await exchange.reply(200, (await desk.node.call("state"))["item"])


async def follow_events(desk: Desk, exchange: Exchange, _id: str) -> None:
    """Stream committed log records as server-sent events, resuming from `Last-Event-ID` if present."""
    query = dict(exchange.request.query)
    if last_event_id := exchange.request.headers.get("last-event-id"):
        query["after"] = last_event_id
    after = read_query(query, EventsQuery).after
    await exchange.body()
    if exchange.request.method == "HEAD":  # the stream would never end
        exchange.begin(200, {"content-type": KIND})
        await exchange.end()
        return
    params = {"follow": True} if after is None else {"follow": True, "after": after}
    generation = Generation(f"events-{os.urandom(12).hex()}", desk.node, Asked(WATCHING, [params]))
    with desk.keeping(generation):
        await tell(exchange, generation, RecordVoice())


class RecordVoice:
    """Serializes log records as server-sent events, using the log index as the event ID."""

    kind = KIND
    silence = KEEP_ALIVE

    def begin(self) -> bytes:
        """Return no bytes: this stream has no preamble."""
        return b""

    def piece(self, piece: Piece) -> bytes:
        """Serialize a log record, or the initial comment that gives the starting index."""
        if piece.event["type"] == "record":
            record = piece.event["record"]
            return b"id: %d\n" % record["index"] + event(record)
        return f": after {piece.event['after']}\n\n".encode()

    def end(self, _end: End) -> bytes:
        """Return no bytes: the event log has no final result."""
        return b""

    def over(self) -> bytes:
        """Return no bytes: this stream has no terminator."""
        return b""

    def broken(self, error: ExoError) -> bytes:
        """Serialize an error in OpenAI format. Browsers reconnect automatically."""
        return openai.broken(error)
