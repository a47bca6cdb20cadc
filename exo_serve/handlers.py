"""Watching the cluster: its state, and its log as a stream that a client can go on with where it left off.

Both are as the node has them. Neither has prompts or answers: those are in no log.

Looks: what is placed, whether it would answer, and what was counted. Nothing here changes anything.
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

# Prometheus waits for ten.
NODE_SECONDS = 2.0


async def list_models(desk: Desk, exchange: Exchange, _id: str) -> None:
    """The placed models, also by the names that people gave them, and the aliases."""
    data = [openai.model_item(name) for name in await _models(desk)]
    await exchange.reply(200, {"object": "list", "data": data, "has_more": False})


async def list_tags(desk: Desk, exchange: Exchange, _id: str) -> None:
    """The same, as Ollama lists them."""
    await exchange.reply(200, {"models": [ollama.tag_item(name) for name in await _models(desk)]})


async def list_running(desk: Desk, exchange: Exchange, _id: str) -> None:
    """Those of them that are ready, as Ollama lists what is in memory."""
    ready = {name: each for name, each in (await _models(desk)).items() if each["status"] == "ready"}
    await exchange.reply(200, {"models": [ollama.running_item(name, each) for name, each in ready.items()]})


async def show_tag(desk: Desk, exchange: Exchange, _id: str) -> None:
    """One of them, as Ollama shows it."""
    wanted = read(await exchange.body(), ollama.ShowRequest).wanted
    await exchange.reply(200, ollama.shown_item(await model_named(desk, wanted)))


async def pull_tag(desk: Desk, exchange: Exchange, _id: str) -> None:
    """Ollama's clients fetch what they do not find; here a model is there when it is placed."""
    await model_named(desk, read(await exchange.body(), ollama.ShowRequest).wanted)
    await exchange.reply(200, {"status": "success"})


async def load(desk: Desk, exchange: Exchange, body: ollama.GenerateRequest) -> None:
    """Ollama's clients ask nothing of a model so that it is loaded, or goes; here it is for who places it to say."""
    await model_named(desk, desk.aliases.get(body.model, body.model))
    if str(body.keep_alive).rstrip("smh") in {"0", "0.0"}:
        raise UsageError(f"{body.model} stays until it is deleted", f"exo delete {body.model}")
    await exchange.reply(200, ollama.loaded_item(body))


async def greet(_desk: Desk, exchange: Exchange, _id: str) -> None:
    """Ollama's clients ask here whether somebody is there."""
    exchange.begin(200, {"content-type": "text/plain"})
    await exchange.end(b"exo is running\n")


async def show_version(_desk: Desk, exchange: Exchange, _id: str) -> None:
    """Ours, where Ollama's clients ask for its."""
    await exchange.reply(200, {"version": __version__})


async def show_model(desk: Desk, exchange: Exchange, model: str) -> None:
    """One of them."""
    await model_named(desk, model)
    await exchange.reply(200, openai.model_item(model))


async def model_named(desk: Desk, name: str) -> Item:
    """The instance that answers to a name. Raises NotFoundError."""
    if (found := (await _models(desk)).get(name)) is None:
        raise NotFoundError(f"no model {name!a} is placed", "exo place smollm2", code="no_instance")
    return found


async def _models(desk: Desk) -> dict[str, Item]:
    """The placed models, by every name that they answer to."""
    placed = dict[str, Item]()
    for each in await _instances(desk):
        placed |= {str(name): each for name in (each["model"], *each.get("presets", ())) if name not in placed}
    return placed | {alias: placed[name] for alias, name in desk.aliases.items() if name in placed}


async def _instances(desk: Desk) -> list[Item]:
    return list((await desk.node.call("instances"))["items"])


async def health(desk: Desk, exchange: Exchange, _id: str) -> None:
    """Whether a request would be answered now: 200, or 503 with what is missing."""
    try:
        ready = sorted({str(each["model"]) for each in await _instances(desk) if each["status"] == "ready"})
        missing = None if ready else "no model is ready"
    except ExoError as error:
        ready, missing = [], error.message
    await exchange.reply(200 if ready else 503, {"status": missing or "ready", "models": ready})


async def measure(desk: Desk, exchange: Exchange, _id: str) -> None:
    """The counts of this server and what the node says of the cluster."""
    try:
        status = (await desk.node.call("status", deadline_seconds=NODE_SECONDS))["item"]
    except ExoError:
        status = None
    running = [each for each in desk.running.values() if each.asked.method != WATCHING]
    exchange.begin(200, {"content-type": METRICS_CONTENT_TYPE})
    await exchange.end(desk.metrics.text(running, status))


_LAST = 1 << 52
"""No log ever has so many records, and every program can write the number."""


class EventsQuery(Asking):
    """`GET /events?after=INDEX`: the record behind which it begins (-1: all that there are), else the newest."""

    after: Annotated[
        int | None, Field(ge=-1, le=_LAST), WithJsonSchema({"type": "integer", "minimum": -1, "maximum": _LAST})
    ] = None


async def show_state(desk: Desk, exchange: Exchange, _id: str) -> None:
    """The committed state; its `index` is where `/events` goes on."""
    await exchange.reply(200, (await desk.node.call("state"))["item"])


async def follow_events(desk: Desk, exchange: Exchange, _id: str) -> None:
    """Each committed record as an event of its own; whoever comes back says which was the last, as browsers do."""
    query = dict(exchange.request.query)
    if last := exchange.request.headers.get("last-event-id"):
        query["after"] = last
    after = read_query(query, EventsQuery).after
    await exchange.body()
    if exchange.request.method == "HEAD":  # which would have no end
        exchange.begin(200, {"content-type": KIND})
        await exchange.end()
        return
    wanted = {"follow": True} if after is None else {"follow": True, "after": after}
    generation = Generation(f"events-{os.urandom(12).hex()}", desk.node, Asked(WATCHING, [wanted]))
    with desk.keeping(generation):
        await tell(exchange, generation, RecordVoice())


class RecordVoice:
    """Records, each with its index as the id of the event."""

    kind = KIND
    silence = KEEP_ALIVE

    def begin(self) -> bytes:
        """They begin with what the node says."""
        return b""

    def piece(self, piece: Piece) -> bytes:
        """A record; before the first, in a comment, behind which it stands."""
        if piece.event["type"] == "record":
            record = piece.event["record"]
            return b"id: %d\n" % record["index"] + event(record)
        return f": after {piece.event['after']}\n\n".encode()

    def end(self, _end: End) -> bytes:
        """There is always more to come."""
        return b""

    def over(self) -> bytes:
        """The same."""
        return b""

    def broken(self, error: ExoError) -> bytes:
        """The error. A browser comes back by itself."""
        return openai.broken(error)
