"""Talks: asking an instance for text or images. All follow the state and have deadlines."""

from contextlib import aclosing

import trio

from exo_cli.engine.core.chunks import CallChunk, Chance, Chunk, Finish, ImageChunk
from exo_cli.engine.core.errors import BadStateError, ExoError, UnavailableError, UsageError, WaitTimeoutError
from exo_cli.engine.core.limits import check_generation
from exo_cli.engine.core.protocol.messages import OpenChat
from exo_cli.engine.core.protocol.views import Item
from exo_cli.engine.core.tasks import ChatParams, GenerationParams, ImageParams
from exo_cli.engine.dataplane.requests import CATCH_UP_SECONDS
from exo_cli.engine.rpc.context import RequestHost
from exo_cli.engine.rpc.handlers.presets import preset_of
from exo_cli.engine.rpc.handlers.router import Finding, Rank0
from exo_cli.engine.rpc.params import base64_text, seconds, text
from exo_cli.engine.rpc.server import Params, Tell
from exo_cli.engine.system.random_ids import fresh_id


class Talks:
    """Methods that last."""

    def __init__(self, node: RequestHost) -> None:
        """Everything is asked of the node and its state."""
        self._node, self._finding = node, Finding(node)

    async def chat(self, params: Params, tell: Tell) -> Item:
        """`{model, timeout_seconds}` and what `ChatParams` has: tells `waiting`, `started`, `chunk`, `reasoning` and
        `call`, results in the item with usage, seed, finish reason, and in `stopped_by` the stop string that ended it.
        The deadline holds until an instance is ready. `place`: a model that is not placed is, as `exo chat` does it.
        """
        given = {name: value for name in ChatParams.model_fields if (value := params.get(name)) is not None}
        wanted = ChatParams.model_validate({"messages": None} | given)
        return await self._generate(wanted, params, tell)

    async def image(self, params: Params, tell: Tell) -> Item:
        """`{model, prompt, n, size, image, seed, timeout_seconds}`, where `image` (base64) is one to be changed: tells
        `waiting`, `started` and `image` (`number`, `data`, `partial`), results in what `chat` does.
        """
        given = {name: value for name in ImageParams.model_fields if (value := params.get(name)) is not None}
        wanted = ImageParams.model_validate(given | {"image": base64_text(params, "image")})
        return await self._generate(wanted, params, tell)

    async def _generate(self, wanted: GenerationParams, params: Params, tell: Tell) -> Item:
        model = text(params, "model")
        preset = await preset_of(self._node, model)
        if preset and isinstance(wanted, ChatParams):
            wanted = preset.applied(wanted)
        check_generation(wanted)
        deadline, has_answered = trio.current_time() + seconds(params, 600.0), False
        places_for = _client(params) if params.get("place") and isinstance(wanted, ChatParams) else None
        room: int | None = None

        async def tell_on(event: Item) -> None:
            nonlocal has_answered
            has_answered |= event["type"] not in {"waiting", "started"}
            await tell(event)

        while True:
            with trio.move_on_at(deadline) as waiting:
                rank_0 = await self._finding.rank_0(
                    model, wanted, tell, preset, context_tokens=room, places_for=places_for
                )
            if waiting.cancelled_caught:
                raise WaitTimeoutError("no instance became ready in time", "exo runners")
            task_id = fresh_id("t")
            try:
                with self._finding.replicas.working(task_id, rank_0.instance.instance_id):
                    return await self._converse(task_id, rank_0, wanted, _client(params), tell_on)
            except BadStateError as error:
                # It was unloaded in the moment in which this began: as if this had come a moment later.
                if has_answered or not await self._went_unasked(rank_0.instance.instance_id, error):
                    raise
            except UsageError as error:
                # How long a prompt is shows where it is read: a larger instance of the model may take it.
                room = self._finding.more_room(rank_0.instance)
                if has_answered or error.code != "context_overflow" or room is None:
                    raise

    async def _went_unasked(self, instance_id: str, error: BadStateError) -> bool:
        """Whether a chat was refused or ended because its instance went by itself."""
        if error.code not in {"instance_deleted", "node_lost", "not_ready"}:
            return False
        if error.code != "not_ready":  # rank 0's node may have heard of it before this one
            with trio.move_on_after(CATCH_UP_SECONDS):
                while instance_id in self._node.state.instances:
                    await self._node.wait_changed(0.5)
        return self._node.state.ended_unasked(instance_id)

    async def _converse(self, task_id: str, rank_0: Rank0, wanted: GenerationParams, client: str, tell: Tell) -> Item:
        chats, instance = self._node.requests, rank_0.instance
        about: Item = {"task_id": task_id, "instance_id": instance.instance_id, "model": instance.model_card.model_id}
        is_over = False
        try:
            if rank_0.address is None:
                await chats.admit(task_id, instance.instance_id, wanted, client)
            else:
                opening = OpenChat(task_id=task_id, instance_id=instance.instance_id, params=wanted, client=client)
                await chats.elsewhere.open(rank_0.address, opening)
            await tell({"type": "started", **about, "node_id": instance.shards[0].node_id})
            has_images = isinstance(wanted, ImageParams)
            async with aclosing(chats.read(task_id, rank_0.address, alone=has_images)) as frames:
                async for frame in frames:
                    if isinstance(frame, Finish):
                        is_over = True
                        return _finished(frame, about)
                    await tell(_told(frame))
        finally:
            if not is_over:
                self._node.abandon_request(task_id, rank_0.address)
        raise AssertionError("a stream ends with its terminal frame")


def _client(params: Params) -> str:
    return (text(params, "client") or "unknown")[:64]


def _told(frame: Chunk) -> Item:
    if isinstance(frame, ImageChunk):
        return {"type": "image", "sequence": frame.sequence, **frame.image.model_dump()}
    if isinstance(frame, CallChunk):
        return {"type": "call", "sequence": frame.sequence, **frame.call.model_dump()}
    kind = "chunk" if frame.kind == "text" else frame.kind
    told: Item = {"type": kind, "sequence": frame.sequence, "text": frame.text}
    if frame.logprobs:
        told["logprobs"] = [{**_likely(each), "top_logprobs": list(map(_likely, each.top))} for each in frame.logprobs]
    return told


def _likely(chance: Chance) -> Item:
    """As the field's chat interface has it, and the number by which `logit_bias` calls it. Parts of characters have no
    bytes there.
    """
    data = None if "\N{REPLACEMENT CHARACTER}" in chance.text else list(chance.text.encode())
    return {"token": chance.text, "token_id": chance.token, "logprob": chance.logprob, "bytes": data}


def _finished(frame: Finish, about: Item) -> Item:
    item: Item = {
        **about,
        "finish_reason": frame.reason,
        "usage": frame.usage.model_dump(),
        "seed": frame.seed,
    }
    if frame.stopped_by is not None:
        item["stopped_by"] = frame.stopped_by
    if frame.reason in {"stop", "length"}:
        return {"item": item}
    if frame.code in {"context_overflow", "busy", "bad_request"}:
        kind: type[ExoError] = UsageError if frame.code != "busy" else UnavailableError
        raise kind(frame.error or frame.reason, "exo chat --help", code=frame.code, details=item)
    # Who cancelled it wanted that; nothing is wrong.
    hints: tuple[str, ...] = () if frame.reason == "cancelled" else ("exo runners",)
    if frame.code == "unsupported":
        # Whoever wants images is refused before. What else an engine lacks, mlx has.
        model, instance_id = about["model"], about["instance_id"]
        hints = (f"exo place {model} --engine mlx", f"exo delete {instance_id}  # then chats go to the other one")
    raise BadStateError(frame.error or f"the task was {frame.reason}", *hints, code=frame.code, details=item)
