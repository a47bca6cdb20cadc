"""RPC handlers for text and image generation."""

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
    """Handlers that route a generation request to an instance and stream its output."""

    def __init__(self, node: RequestHost) -> None:
        self._node, self._finding = node, Finding(node)

    async def chat(self, params: Params, tell: Tell) -> Item:
        """Generate a chat completion from `model` and the fields of `ChatParams`.

        Emits `waiting`, `started`, `chunk`, `reasoning` and `call`. Returns the usage, seed, finish reason and matched
        stop string (`stopped_by`). `timeout_seconds` bounds only the wait for a ready instance. With `place`, a model
        that has no instance is placed on demand.
        """
        fields = {name: value for name in ChatParams.model_fields if (value := params.get(name)) is not None}
        request = ChatParams.model_validate({"messages": None} | fields)
        return await self._generate(request, params, tell)

    async def image(self, params: Params, tell: Tell) -> Item:
        """Generate images from `model` and the fields of `ImageParams`; `image` is a base64 input to edit.

        Emits `waiting`, `started` and `image` (`number`, `data`, `partial`). The timeout and result are as for `chat`.
        """
        fields = {name: value for name in ImageParams.model_fields if (value := params.get(name)) is not None}
        request = ImageParams.model_validate(fields | {"image": base64_text(params, "image")})
        return await self._generate(request, params, tell)

    async def _generate(self, wanted: GenerationParams, params: Params, tell: Tell) -> Item:
        model = text(params, "model")
        preset = await preset_of(self._node, model)
        if preset and isinstance(wanted, ChatParams):
            wanted = preset.applied(wanted)
        check_generation(wanted)
        deadline, has_output = trio.current_time() + seconds(params, 600.0), False
        auto_place_client = _client(params) if params.get("place") and isinstance(wanted, ChatParams) else None
        min_context: int | None = None

        async def tell_on(event: Item) -> None:
            nonlocal has_output
            has_output |= event["type"] not in {"waiting", "started"}
            await tell(event)

        while True:
            with trio.move_on_at(deadline) as timeout_scope:
                route = await self._finding.rank_0(
                    model, wanted, tell, preset, context_tokens=min_context, places_for=auto_place_client
                )
            if timeout_scope.cancelled_caught:
                raise WaitTimeoutError("timed out waiting for a ready instance", "exo runners")
            task_id = fresh_id("t")
            try:
                with self._finding.replicas.working(task_id, route.instance.instance_id):
                    return await self._converse(task_id, route, wanted, _client(params), tell_on)
            except BadStateError as error:
                # Retry if the instance was unloaded just as the request started.
                if has_output or not await self._went_unasked(route.instance.instance_id, error):
                    raise
            except UsageError as error:
                # Only the runner knows the prompt's token count. On overflow, retry on an instance with a larger
                # context.
                min_context = self._finding.more_room(route.instance)
                if has_output or error.code != "context_overflow" or min_context is None:
                    raise

    async def _went_unasked(self, instance_id: str, error: BadStateError) -> bool:
        """Return whether the request failed because its instance was removed without a user deleting it."""
        if error.code not in {"instance_deleted", "node_lost", "not_ready"}:
            return False
        if error.code != "not_ready":  # the rank 0 node may be ahead of the local state
            with trio.move_on_after(CATCH_UP_SECONDS):
                while instance_id in self._node.state.instances:
                    await self._node.wait_changed(0.5)
        return self._node.state.ended_unasked(instance_id)

    async def _converse(self, task_id: str, rank_0: Rank0, wanted: GenerationParams, client: str, tell: Tell) -> Item:
        requests, instance = self._node.requests, rank_0.instance
        task_info: Item = {
            "task_id": task_id,
            "instance_id": instance.instance_id,
            "model": instance.model_card.model_id,
        }
        is_finished = False
        try:
            if rank_0.address is None:
                await requests.admit(task_id, instance.instance_id, wanted, client)
            else:
                open_message = OpenChat(task_id=task_id, instance_id=instance.instance_id, params=wanted, client=client)
                await requests.elsewhere.open(rank_0.address, open_message)
            await tell({"type": "started", **task_info, "node_id": instance.shards[0].node_id})
            has_images = isinstance(wanted, ImageParams)
            async with aclosing(requests.read(task_id, rank_0.address, alone=has_images)) as frames:
                async for frame in frames:
                    if isinstance(frame, Finish):
                        is_finished = True
                        return _finished(frame, task_info)
                    await tell(_told(frame))
        finally:
            if not is_finished:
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
    event: Item = {"type": kind, "sequence": frame.sequence, "text": frame.text}
    if frame.logprobs:
        event["logprobs"] = [
            {**_likely(logprob), "top_logprobs": list(map(_likely, logprob.top))} for logprob in frame.logprobs
        ]
    return event


def _likely(chance: Chance) -> Item:
    """Format a logprob as in the OpenAI API, plus the token ID for `logit_bias`.

    `bytes` is None for a token that holds a partial character.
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
        error_type: type[ExoError] = UsageError if frame.code != "busy" else UnavailableError
        raise error_type(frame.error or frame.reason, "exo chat --help", code=frame.code, details=item)
    # Cancellation is intentional and needs no hint.
    hints: tuple[str, ...] = () if frame.reason == "cancelled" else ("exo runners",)
    if frame.code == "unsupported":
        # Image requests are rejected earlier, and mlx supports every other feature.
        model, instance_id = about["model"], about["instance_id"]
        hints = (f"exo place {model} --engine mlx", f"exo delete {instance_id}  # route requests to mlx")
    raise BadStateError(frame.error or f"the task was {frame.reason}", *hints, code=frame.code, details=item)
