"""RPC handlers for text and image generation."""

import shlex
from contextlib import aclosing

import trio

from exo_cli.engine.core.chunks import CallChunk, Chunk, Finish, ImageChunk, PromptChunk, TokenLogprob
from exo_cli.engine.core.errors import BadStateError, ExoError, UnavailableError, UsageError, WaitTimeoutError
from exo_cli.engine.core.limits import check_generation
from exo_cli.engine.core.placement.context_length import AGENT_CONTEXT_TOKENS
from exo_cli.engine.core.protocol.messages import StartGeneration
from exo_cli.engine.core.protocol.views import Item
from exo_cli.engine.core.shards import Instance
from exo_cli.engine.core.tasks import ChatParams, GenerationParams, ImageParams
from exo_cli.engine.dataplane.forwarding import CATCH_UP_SECONDS
from exo_cli.engine.rpc.context import RequestHost
from exo_cli.engine.rpc.handlers.presets import find_preset, warning_field
from exo_cli.engine.rpc.handlers.router import RequestRouter, Route
from exo_cli.engine.rpc.params import base64_param, str_param, timeout_param
from exo_cli.engine.rpc.server import Emit, Params
from exo_cli.engine.system.random_ids import random_id


class GenerationHandlers:
    """Handlers that route a generation request to an instance and stream its output."""

    def __init__(self, node: RequestHost) -> None:
        self._node, self._router = node, RequestRouter(node)

    async def chat(self, params: Params, emit: Emit) -> Item:
        """Generate a chat completion from `model` and the fields of `ChatParams`.

        Emits `waiting`, `started`, `chunk`, `reasoning` and `call`. Returns the usage, seed, finish reason and matched
        stop string (`stopped_by`). `timeout_seconds` bounds only the wait for a ready instance. With `place`, a model
        that has no instance is placed on demand. With `report_prompt`, a `prompt` event precedes the output.
        """
        fields = {name: value for name in ChatParams.model_fields if (value := params.get(name)) is not None}
        request = ChatParams.model_validate({"messages": None} | fields)
        return await self._generate(request, params, emit)

    async def image(self, params: Params, emit: Emit) -> Item:
        """Generate images from `model` and the fields of `ImageParams`; `image` is a base64 input to edit.

        Emits `waiting`, `started` and `image` (`number`, `data`, `partial`). The timeout and result are as for `chat`.
        """
        fields = {name: value for name in ImageParams.model_fields if (value := params.get(name)) is not None}
        request = ImageParams.model_validate(fields | {"image": base64_param(params, "image")})
        return await self._generate(request, params, emit)

    async def _generate(self, request: GenerationParams, params: Params, emit: Emit) -> Item:
        model = str_param(params, "model")
        preset = await find_preset(self._node, model)
        if preset and isinstance(request, ChatParams):
            request = preset.apply_defaults(request)
        check_generation(request)
        deadline, has_output = trio.current_time() + timeout_param(params, 600.0), False
        auto_place_client = _client_name(params) if params.get("place") and isinstance(request, ChatParams) else None
        min_context: int | None = None

        async def forward_event(event: Item) -> None:
            nonlocal has_output
            has_output |= event["type"] not in {"waiting", "started"}
            await emit(event)

        while True:
            with trio.move_on_at(deadline) as timeout_scope:
                route = await self._router.route(
                    model, request, emit, preset, context_tokens=min_context, auto_place_client=auto_place_client
                )
            if timeout_scope.cancelled_caught:
                raise WaitTimeoutError("timed out waiting for a ready instance", "exo runners")
            task_id = random_id("t")
            try:
                with self._router.balancer.track_request(task_id, route.instance.instance_id):
                    return await self._stream_request(task_id, route, request, _client_name(params), forward_event)
            except BadStateError as error:
                # Retry if the instance was unloaded just as the request started.
                if has_output or not await self._was_auto_unloaded(route.instance.instance_id, error):
                    raise
            except UsageError as error:
                # Only the runner knows the prompt's token count. On overflow, retry on an instance with a larger
                # context.
                min_context = self._router.next_larger_context(route.instance)
                if has_output or error.code != "context_overflow" or min_context is None:
                    raise

    async def _was_auto_unloaded(self, instance_id: str, error: BadStateError) -> bool:
        """Return whether the request failed because its instance was removed without a user deleting it."""
        if error.code not in {"instance_deleted", "node_lost", "not_ready"}:
            return False
        if error.code != "not_ready":  # the rank 0 node may be ahead of the local state
            with trio.move_on_after(CATCH_UP_SECONDS):
                while instance_id in self._node.state.instances:
                    await self._node.wait_changed(0.5)
        return self._node.state.was_deleted_automatically(instance_id)

    async def _stream_request(
        self, task_id: str, route: Route, request: GenerationParams, client: str, emit: Emit
    ) -> Item:
        requests, instance = self._node.requests, route.instance
        task_info: Item = {
            "task_id": task_id,
            "instance_id": instance.instance_id,
            "model": instance.model_card.model_id,
        }
        warning = await warning_field(self._node, instance.model_card)
        is_finished = False
        try:
            if route.address is None:
                await requests.admit(task_id, instance.instance_id, request, client)
            else:
                open_message = StartGeneration(
                    task_id=task_id, instance_id=instance.instance_id, params=request, client=client
                )
                await requests.remote.open(route.address, open_message)
            await emit({"type": "started", **task_info, "node_id": instance.shards[0].node_id, **warning})
            has_images = isinstance(request, ImageParams)
            async with aclosing(requests.read_frames(task_id, route.address, dedicated=has_images)) as frames:
                async for frame in frames:
                    if isinstance(frame, Finish):
                        is_finished = True
                        return _result_or_raise(frame, task_info, instance)
                    await emit(_chunk_event(frame))
        finally:
            if not is_finished:
                self._node.abandon_request(task_id, route.address)
        raise AssertionError("a stream ends with its terminal frame")


def _client_name(params: Params) -> str:
    return (str_param(params, "client") or "unknown")[:64]


def _chunk_event(frame: Chunk) -> Item:
    if isinstance(frame, ImageChunk):
        return {"type": "image", "sequence": frame.sequence, **frame.image.model_dump()}
    if isinstance(frame, PromptChunk):
        return {"type": "prompt", **frame.usage.model_dump(include={"prompt_tokens", "cached_tokens"})}
    if isinstance(frame, CallChunk):
        return {"type": "call", "sequence": frame.sequence, **frame.call.model_dump()}
    kind = "chunk" if frame.kind == "text" else frame.kind
    event: Item = {"type": kind, "sequence": frame.sequence, "text": frame.text}
    if frame.logprobs:
        event["logprobs"] = [
            {**_logprob_item(logprob), "top_logprobs": list(map(_logprob_item, logprob.top))}
            for logprob in frame.logprobs
        ]
    return event


def _logprob_item(logprob: TokenLogprob) -> Item:
    """Format a logprob as in the OpenAI API, plus the token ID for `logit_bias`.

    `bytes` is None for a token that holds a partial character.
    """
    data = None if "\N{REPLACEMENT CHARACTER}" in logprob.text else list(logprob.text.encode())
    return {"token": logprob.text, "token_id": logprob.token, "logprob": logprob.logprob, "bytes": data}


def _overflow_hint(instance: Instance) -> str:
    card = instance.model_card
    if instance.context_tokens >= card.context_length:
        return f"exo models search  # {card.model_id} is at its maximum context: shorten the prompt or switch models"
    context_tokens = min(card.context_length, max(AGENT_CONTEXT_TOKENS, 2 * instance.context_tokens))
    return f"exo place --context {context_tokens} {shlex.quote(card.path or card.model_id)}"


def _result_or_raise(frame: Finish, task_info: Item, instance: Instance) -> Item:
    item: Item = {
        **task_info,
        "finish_reason": frame.reason,
        "usage": frame.usage.model_dump(),
        "seed": frame.seed,
    }
    if frame.stopped_by is not None:
        item["stopped_by"] = frame.stopped_by
    if frame.reason in {"stop", "length"}:
        return {"item": item}
    if frame.code == "context_overflow":
        raise UsageError(frame.error or frame.reason, _overflow_hint(instance), code=frame.code, details=item)
    if frame.code == "bad_template":
        hint = "exo models search instruct  # or put a valid chat_template.jinja in the model's directory"
        raise UsageError(f"{task_info['model']}: {frame.error}", hint, code=frame.code, details=item)
    if frame.code in {"busy", "bad_request"}:
        error_type: type[ExoError] = UsageError if frame.code != "busy" else UnavailableError
        raise error_type(frame.error or frame.reason, "exo chat --help", code=frame.code, details=item)
    # Cancellation is intentional and needs no hint.
    hints: tuple[str, ...] = () if frame.reason == "cancelled" else ("exo runners",)
    if frame.code == "unsupported":
        # Image requests are rejected earlier, and mlx supports every other feature.
        model, instance_id = task_info["model"], task_info["instance_id"]
        hints = (f"exo place {model} --engine mlx", f"exo delete {instance_id}  # route requests to mlx")
    raise BadStateError(frame.error or f"the task was {frame.reason}", *hints, code=frame.code, details=item)
