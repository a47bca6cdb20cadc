"""RPC handlers for text generation, image generation and embeddings."""

import base64
import hashlib
import hmac
import itertools
import math
import os
from collections.abc import AsyncIterator, Mapping
from contextlib import aclosing
from dataclasses import replace
from functools import partial
from typing import cast

import trio

from exo_cli.engine.core.cache_misses import PreviousTurn
from exo_cli.engine.core.chunks import (
    CallChunk,
    Chunk,
    Finish,
    Frame,
    ImageChunk,
    ProgressChunk,
    PromptChunk,
    TokenLogprob,
)
from exo_cli.engine.core.conversations import Turn
from exo_cli.engine.core.engines import engine_profile
from exo_cli.engine.core.errors import (
    AuthError,
    BadStateError,
    ExoError,
    InfeasibleError,
    UnavailableError,
    UsageError,
)
from exo_cli.engine.core.events import DeleteReason
from exo_cli.engine.core.fair_share import BACKGROUND_ACCOUNT, ClientId
from exo_cli.engine.core.hints import Hint, quote
from exo_cli.engine.core.image_input import describe_omission, replace_images
from exo_cli.engine.core.images import ImageProgress
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.limits import check_generation
from exo_cli.engine.core.placement.capability_match import instance_capabilities
from exo_cli.engine.core.placement.model_kind import missing_capability_error
from exo_cli.engine.core.placement.workloads import AGENT_CONTEXT_TOKENS
from exo_cli.engine.core.placement_options import PlacementOptions, options_of
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.messages import StartGeneration
from exo_cli.engine.core.protocol.task_json import cache_miss_item
from exo_cli.engine.core.scheduler.model_specs import replacement_command
from exo_cli.engine.core.scheduler.placement_advice import suggest_context
from exo_cli.engine.core.scheduler.placement_request import PlacementRequest
from exo_cli.engine.core.scheduler.request_migration import CAUSE_BY_ERROR_CODE, MigrationPolicy, list_stand_ins
from exo_cli.engine.core.scheduler.request_routing import instance_deleted_error
from exo_cli.engine.core.scheduler.transfers import choose_transfer_timeout
from exo_cli.engine.core.state import State
from exo_cli.engine.core.tasks import (
    ChatMessage,
    ChatParams,
    EmbeddingParams,
    GenerationParams,
    ImageParams,
    Migration,
    Routing,
    TransferResult,
)
from exo_cli.engine.dataplane.response import ResponseTracker
from exo_cli.engine.rpc.context import RpcContext
from exo_cli.engine.rpc.deadline import WaitDeadline
from exo_cli.engine.rpc.handlers.context_fit import estimate_tokens, fit_conversation
from exo_cli.engine.rpc.handlers.on_demand_context import plan_longer_context
from exo_cli.engine.rpc.handlers.placement_resolver import plan_in_thread
from exo_cli.engine.rpc.handlers.presets import warning_field
from exo_cli.engine.rpc.handlers.request_progress import RequestProgress
from exo_cli.engine.rpc.handlers.router import RequestRouter, Route
from exo_cli.engine.rpc.names import find_preset, resolve_request_target
from exo_cli.engine.rpc.server import discard_event
from exo_cli.engine.rpc.weights import describe_source, find_cut_cause
from exo_cli.engine.store.catalogue import list_model_ids
from exo_cli.engine.store.presets import Preset
from exo_cli.engine.system.random_ids import random_id

_INTERNAL_FIELDS = frozenset({"checkpoint", "benchmark", "kept_tools", "prompt_time", "generated_replies"})
"""The fields of `ChatParams` for which a client's values are discarded."""


class GenerationHandlers:
    """Handlers that route a generation request to an instance and stream its output."""

    def __init__(self, node: RpcContext) -> None:
        self._node = node
        self.router = RequestRouter(node)
        self._client_salt = os.urandom(32)

    async def chat(
        self, params: rpc.ChatRequest, emit: rpc.Emit[rpc.GenerationEvent]
    ) -> rpc.ItemResult[rpc.Generation]:
        """Generate a chat completion from `model` and the fields of `ChatParams`.

        Emits `waiting`, `started`, `chunk`, `reasoning` and `call`. Returns the usage, seed, finish reason and matched
        stop string (`stopped_by`). `timeout_seconds` bounds each wait for a ready instance. With `place`, a model
        that has no instance is placed on demand. With `report_prompt`, a `prompt` event precedes the output.
        With `prompt_logprobs`, events of that type precede the output too.
        With `report_progress`, it also emits `prefill` (`prefilled_tokens`, `prompt_tokens`, `cached_tokens`).
        With `stream_calls`, `call_start` and `arguments` events may precede a `call` with the same ID and give a prefix
        of its arguments. No such `call` follows if the model's output is truncated or malformed.
        If the request migrates, `waiting` and `started` occur again, and the output continues where it stopped.
        After every 15 seconds without output, a `waiting` event says why.
        """
        request = ChatParams.model_validate({"messages": None} | _select_fields(ChatParams, params))  # It is required.
        return await self._generate(request, params, emit)

    async def image(
        self, params: rpc.ImageRequest, emit: rpc.Emit[rpc.GenerationEvent]
    ) -> rpc.ItemResult[rpc.Generation]:
        """Generate images from `model` and the fields of `ImageParams`; `image` is a base64 input to edit.

        Emits `waiting`, `started` and `image` (`number`, `data`, `partial`). The timeout and result are as for `chat`.
        With `report_progress`, it also emits `progress` (`number`, `step`, `steps`).
        """
        try:
            base64.b64decode(params.get("image") or "", validate=True)
        except ValueError:
            raise UsageError("image must be valid base64") from None
        return await self._generate(ImageParams.model_validate(_select_fields(ImageParams, params)), params, emit)

    async def embed(
        self, params: rpc.EmbeddingRequest, emit: rpc.Emit[rpc.GenerationEvent]
    ) -> rpc.ItemResult[rpc.Generation]:
        """Embed or rerank with `model` and the fields of `EmbeddingParams`.

        Emits `waiting` and `started`. The result adds the fields of `Embeddings` to those of `chat`.
        """
        return await self._generate(
            EmbeddingParams.model_validate(_select_fields(EmbeddingParams, params)), params, emit
        )

    async def generate_on(
        self, instance: Instance, request: ChatParams, client: str, emit: rpc.Emit[rpc.GenerationEvent]
    ) -> rpc.ItemResult[rpc.Generation]:
        """Generate a chat completion on the given instance, and emit its output. An interruption is not retried."""
        progress = RequestProgress(self._node, emit)
        generation = _Generation(
            self._node, self.router, request, params={"client": client}, preset=None, progress=progress
        )
        response = ResponseTracker(request, trio.current_time())
        return await generation.stream_task(_new_task_id(), self.router.route_to(instance), response)

    async def _generate(
        self, request: GenerationParams, params: rpc.RoutingParams, emit: rpc.Emit[rpc.GenerationEvent]
    ) -> rpc.ItemResult[rpc.Generation]:
        progress = RequestProgress(self._node, emit)
        return await progress.notifier.run(partial(self._resolve_and_run, request, params, progress))

    async def _resolve_and_run(
        self, request: GenerationParams, params: rpc.RoutingParams, progress: RequestProgress
    ) -> rpc.ItemResult[rpc.Generation]:
        """Resolve the model's name, apply its preset, validate the request and run it."""
        if model := params.get("model"):
            model = await resolve_request_target(self._node, model)
            params = {**params, "model": model}
        preset = await find_preset(self._node, model)
        if preset and isinstance(request, ChatParams):
            request = _apply_preset(preset, request, params)
        check_generation(request)
        client_id = _derive_client_id(params, self._client_salt)
        request = request.model_copy(update={"client_id": client_id, "cache_salt": _derive_cache_salt(params)})
        return await _Generation(self._node, self.router, request, params, preset, progress).run()


class _Generation:
    """One client request, which runs as a new task after each interruption.

    Each task is one *attempt*. A `MigrationPolicy` is told when each attempt starts and fails, and decides where the
    request resumes. `policy.instance` is the instance of the latest attempt.
    """

    def __init__(
        self,
        node: RpcContext,
        router: RequestRouter,
        request: GenerationParams,
        params: rpc.RoutingParams,
        preset: Preset | None,
        progress: RequestProgress,
    ) -> None:
        self._node = node
        self._router = router
        self._request = request
        self._preset = preset
        self._progress = progress
        self._emit = progress.emit
        self._model = params.get("model")
        self._client = _client_name(params)
        self._params = params
        self._reports_progress = bool(params.get("report_progress"))
        self._truncates = bool(cast("rpc.ChatRequest", params).get("truncate"))
        placement = _select_placement_options(params)
        # A batch must survive the turn of another model, but not place a model that a user has deleted.
        is_evicted_batch = params.get("background") and _was_evicted(node.state, self._model or "")
        self._may_place = bool(params.get("place") or is_evicted_batch)
        self._place_options: rpc.PlaceParams = {}
        if self._may_place:
            self._place_options = {**placement, "client": self._client, "stored_only": bool(params.get("stored_only"))}
        self._deadline = WaitDeadline(params)
        preset_context = preset.context_tokens if preset else None
        self._min_context = placement.get("context_tokens") or preset_context
        if self._min_context is not None and not isinstance(cast("object", self._min_context), int):
            raise UsageError("placement.context_tokens must be an integer")

        # State that carries over from one attempt to the next.
        self._last_migration: Migration | None = None
        self._load_seconds = 0.0
        self._last_interruption: ExoError | None = None
        self._sequence = itertools.count()
        self._untruncated_messages: tuple[ChatMessage, ...] = ()  # Set if the prompt is stabilized.

    async def run(self) -> rpc.ItemResult[rpc.Generation]:
        """Route the request, truncate its conversation if the client allows that, and stream the response."""
        started_at = trio.current_time()
        route = await self._route()
        self._load_seconds = trio.current_time() - started_at
        if (own_preset := Preset.of_model(route.instance.model_card)) and isinstance(self._request, ChatParams):
            self._request = _apply_preset(own_preset, self._request, self._params)
        route = await self._stabilize_prompt(route)
        n_dropped = 0
        if self._truncates and isinstance(self._request, ChatParams):
            route, n_dropped = await self._fit_request(self._request, route)
        result = await self._run_attempts(route)
        if n_dropped and isinstance(self._request, ChatParams):
            result["item"]["dropped_messages"] = n_dropped
            result["item"]["kept_messages"] = sum(message.role != "system" for message in self._request.messages)
        return result

    async def _stabilize_prompt(self, route: Route) -> Route:
        """Fix how every attempt renders `self._request`: like its conversation's previous turn. Return its route."""
        request, instance = self._request, route.instance
        if not isinstance(request, ChatParams) or request.raw:
            return route
        if engine_profile(instance.engine).renders_own_prompts:
            return route
        now = self._node.now().at.astimezone().isoformat()
        stable = self._router.stabilizer.stabilize(request, instance.served_card.model_id, now)
        self._request = stable
        self._untruncated_messages = request.messages
        if stable.kept_tools:  # They decide which replica holds the prefix.
            return await self._route()
        return route

    def _record_turn(self, instance: Instance, response: ResponseTracker) -> None:
        if isinstance(self._request, ChatParams) and self._untruncated_messages and not self._request.count_only:
            request = copy_with(self._request, {"messages": self._untruncated_messages})
            model_id = instance.served_card.model_id
            self._router.stabilizer.record(request, model_id, response.reply, response.generated_text)

    def _drop_kept_tools(self) -> bool:
        """Make room in the context by listing only the request's own tools. Return whether others were listed."""
        if not isinstance(self._request, ChatParams) or not self._request.kept_tools:
            return False
        self._request = copy_with(self._request, {"kept_tools": ()})
        return True

    async def _fit_request(self, request: ChatParams, route: Route) -> tuple[Route, int]:
        """Truncate `self._request` to fit a context. Return its route and the number of dropped messages.

        A long conversation moves to an instance with a larger context before it loses any messages.
        """
        while True:
            count_tokens = partial(self._count_tokens, self._router.route_to(route.instance))
            truncated_request = await fit_conversation(request, route.instance.context_tokens, count_tokens)
            n_dropped = len(request.messages) - len(truncated_request.messages)
            if n_dropped and self._drop_kept_tools():
                request = cast("ChatParams", self._request)
                continue
            larger_route = await self._route_to_larger_context(route.instance) if n_dropped else None
            if larger_route is None:
                self._request = truncated_request
                return route, n_dropped
            route = larger_route

    async def _route_to_larger_context(self, instance: Instance) -> Route | None:
        """Return a route to a replica with a larger context than `instance`, or to a new one that replaces it."""
        if self._model == instance.placement_id:  # The client named this instance, not its model.
            return None
        if larger_context := self._router.next_larger_context(instance):
            self._min_context = larger_context
            return await self._route()
        options, min_context = self._place_options, self._min_context
        if not (options.get("context_is_minimum") and isinstance(self._request, ChatParams)):
            return None
        n_tokens = await self._count_tokens(self._router.route_to(instance), self._request)
        if n_tokens == math.inf:  # A runner does not tokenize a prompt that is far too long.
            n_tokens = estimate_tokens(self._request)
        longer_context = await plan_in_thread(self._node, plan_longer_context, instance, int(n_tokens))
        if longer_context is None:
            return None
        self._min_context = longer_context
        self._place_options = {**options, "context_tokens": longer_context}
        try:
            return await self._route()
        except InfeasibleError:  # Another placement has taken the memory.
            self._place_options, self._min_context = options, min_context
            return None

    async def _count_tokens(self, route: Route, request: ChatParams) -> float:
        """Ask a runner for a prompt's token count. Return infinity if it overflows, and 0 after any other error."""
        request = request.model_copy(update={"count_only": True, "report_prompt": None, "prompt_logprobs": None})
        try:
            result = await self._run_side_task(_new_task_id(), route, request)
        except ExoError as error:  # Other errors can be ignored here, because the real request will meet them again.
            return math.inf if error.code == "context_overflow" else 0
        return result["item"]["usage"]["prompt_tokens"]

    async def _run_side_task(self, task_id: str, route: Route, request: ChatParams) -> rpc.ItemResult[rpc.Generation]:
        """Run a task whose output the client does not see."""
        progress = RequestProgress(self._node, discard_event)
        generation = _Generation(
            self._node, self._router, request, params={"client": self._client}, preset=None, progress=progress
        )
        return await generation.stream_task(task_id, route, ResponseTracker(request, trio.current_time()))

    async def _run_attempts(self, route: Route) -> rpc.ItemResult[rpc.Generation]:
        """Run the request, and after each recoverable interruption resume it as a new task on a new route."""
        has_client_timeout = self._deadline.is_total
        timeout_seconds = self._deadline.seconds if has_client_timeout else None
        policy = MigrationPolicy(self._node.state, route.instance, timeout_seconds)
        response = ResponseTracker(self._request, trio.current_time())
        while True:
            task_id = _new_task_id()
            try:
                with self._router.track_request(task_id, route):
                    route = await self._transfer_prefix(route)
                    result = await self.stream_task(task_id, route, response)
                self._record_turn(route.instance, response)
                return result
            except ExoError as error:
                ran_on_this_node = route.address is None
                is_this_node_stopping = error.code == "node_stopping" and ran_on_this_node
                can_go_on = response.can_resume or (route.instance.is_foreign and response.continuation is not None)
                if not can_go_on or is_this_node_stopping:
                    raise
                n_tokens = response.n_tokens  # A continuation from text restarts the count.
                route = await self._recover(error, policy, response)
                self._save_migration(task_id, policy, response, n_tokens)
                policy.start(self._node.state, route.instance)  # Record where the next attempt runs.

    async def _transfer_prefix(self, route: Route) -> Route:
        """Carry out any transfer that the router has planned, and add its outcome to the route's record."""
        node, routing, target = self._node, route.routing, route.instance
        plan = routing.predictions[0].transfer if routing and routing.predictions else None
        if routing is None or plan is None or (source := node.state.instances.get(plan.source_id)) is None:
            return route
        request = cast("ChatParams", self._omit_unreadable_images(self._request, target))
        host = node.state.name_of(source.node_ids[0])
        started_at = prefilled_at = trio.current_time()
        try:
            if plan.remote_prefill_seconds:
                await self._emit({"type": "waiting", "text": f"prefilling on {host}"})
                await self._prefill_on(source, request, routing)
                prefilled_at = trio.current_time()
            await self._emit({"type": "waiting", "text": f"copying the conversation's cache from {host}"})
            result = await node.copy_prefix(source, target, request, choose_transfer_timeout(plan))
        except ExoError as error:
            if error.details.get("finish_reason") == "cancelled":
                raise
            prefilled_at = trio.current_time()
            result = TransferResult(error_message=f"the remote prefill failed ({error.code})")
        if result.error_message or (plan.remote_prefill_seconds and not result.tokens):
            node.routing_table.suspend_transfers(source.instance_id, target.instance_id, node.now().at)
        outcome = {
            "remote_prefill_seconds": round(prefilled_at - started_at, 3),
            "seconds": round(trio.current_time() - prefilled_at, 3),
            "result": result,
        }
        return replace(route, routing=copy_with(routing, {"transfer": copy_with(plan, outcome)}))

    async def _prefill_on(self, instance: Instance, request: ChatParams, routing: Routing) -> None:
        """Run a request up to its first token, as a task of its own, so that an instance caches its prompt."""
        request = copy_with(request, {"sampling": copy_with(request.sampling, {"max_tokens": 1})})
        predictions = tuple(each for each in routing.predictions if each.instance_id == instance.instance_id)
        route = self._router.route_to(instance, Routing(prefixes=routing.prefixes, predictions=predictions))
        task_id = _new_task_id()
        with self._router.track_request(task_id, route):
            await self._run_side_task(task_id, route, request)

    def _save_migration(
        self, failed_task_id: str, policy: MigrationPolicy, response: ResponseTracker, n_tokens: int
    ) -> None:
        """Save how a task was interrupted, so that the next task can report the migration in the event log."""
        if policy.cause is None:  # The task was refused or its context overflowed. Neither counts as an interruption.
            return
        self._last_migration = Migration(
            task_id=failed_task_id,
            instance_id=policy.instance.instance_id,
            cause=policy.cause,
            tokens=n_tokens,
            pause_seconds=round(trio.current_time() - response.last_output_at, 3),
            attempt=policy.interruptions,
        )

    async def _route(self) -> Route:
        return await self._router.route(
            self._model,
            self._request,
            self._emit,
            self._preset,
            context_tokens=self._min_context,
            may_place=self._may_place,
            place_options=self._place_options,
            deadline=self._deadline,
        )

    async def _recover(self, error: ExoError, policy: MigrationPolicy, response: ResponseTracker) -> Route:
        """Return the route for the next attempt after `error`, or raise the error that ends the request."""
        if error.code == "context_overflow":
            return await self._recover_from_overflow(error, policy, response)
        is_recoverable = error.code in CAUSE_BY_ERROR_CODE
        if not is_recoverable:
            raise error
        policy.interrupt(error.code, trio.current_time(), response.progress)  # Record that the attempt has failed.
        # "not_ready" means only that the instance refused the task. An earlier error, such as a lost node, is the more
        # useful one to report if the request cannot resume.
        if error.code != "not_ready":
            self._last_interruption = error
        return await self._migrate(self._last_interruption or error, policy, response)

    async def _recover_from_overflow(
        self, error: ExoError, policy: MigrationPolicy, response: ResponseTracker
    ) -> Route:
        """Return a route to an instance with a larger context after an overflow. Raise `error` if there is none."""
        if response.n_tokens:  # The request has already migrated, but to a context too small for its output so far.
            self._min_context = policy.instance.context_tokens + 1
            return await self._migrate(error, policy, response)
        if self._drop_kept_tools():
            response.request = self._request
            return await self._route()
        if route := await self._route_to_larger_context(policy.instance):  # The prompt alone overflowed.
            return route
        raise error

    async def _migrate(self, error: ExoError, policy: MigrationPolicy, response: ResponseTracker) -> Route:
        """Wait for an instance on which the request can resume after `error`, and return the route to it.

        If there is none, a request without output may start over, and one with text may continue from that. Otherwise
        raise an error that says why it failed.
        """
        min_context = self._min_context or 1  # Without a minimum, any context length will do.
        outcome = await self._router.reroute(policy, self._request, self._emit, min_context, response.continuation)
        if isinstance(outcome, Route):
            return outcome
        if outcome.is_deleted:  # A user deleted the instance, so report that, whatever the first symptom was.
            if error.code == "instance_deleted":
                raise error
            raise instance_deleted_error(policy.instance.instance_id)
        if outcome.is_unplaced and not response.n_tokens:  # `is_unplaced` means that no equivalent instance is left.
            return await self._route()  # With no output yet, start over: on any engine, placed on demand if need be.
        if outcome.is_unplaced and (route := await self._continue_from_text(policy.instance, response)):
            return route
        message = f"{error.message}\nnot resumed: {outcome.reason}"
        raise type(error)(message, *error.hints, code=error.code, details=error.details)

    async def _continue_from_text(self, interrupted: Instance, response: ResponseTracker) -> Route | None:
        """Return the route to a replica that takes the answer so far as a partial reply, if there is one."""
        continuation = response.continuation
        if continuation is None or not list_stand_ins(self._node.state, interrupted, continuation):
            return None
        self._request = continuation
        route = await self._route()
        stand_ins = list_stand_ins(self._node.state, interrupted, continuation)
        if all(each.instance_id != route.instance.instance_id for each in stand_ins):
            return None  # Only replicas that refuse it are ready.
        response.continue_from_text()
        return route

    def _omit_unreadable_images(self, request: GenerationParams, instance: Instance) -> GenerationParams:
        """Replace a request's optional images with a note if the instance reads only text.

        Required images raise an error instead. They reach such an instance only after a migration.
        """
        if not isinstance(request, ChatParams) or not request.images:
            return request
        capabilities = instance_capabilities(self._node.state, instance)
        if request.capability not in capabilities:  # A request needs "vision" only if one of its images is required.
            raise missing_capability_error(instance.model_card, instance.engine, capabilities, request.capability)
        if "vision" in capabilities:
            return request
        return replace_images(request, lambda _: describe_omission())

    def _start_turn(self, request: GenerationParams, instance: Instance) -> Turn | None:
        """Look up the conversation of a chat request that uses the prefix cache."""
        if not isinstance(request, ChatParams) or request.raw or request.count_only or request.benchmark:
            return None
        return self._router.conversations.start_turn(request, self._node.state, instance)

    async def _admit(
        self, task_id: str, route: Route, request: GenerationParams, previous_turn: PreviousTurn | None
    ) -> None:
        """Start the task on this node, or on the peer at the route's address."""
        requests = self._node.requests
        instance_id = route.instance.instance_id
        if route.address is None:
            await requests.admit(
                task_id,
                instance_id,
                request,
                self._client,
                self._last_migration,
                self._load_seconds,
                previous_turn,
                route.routing,
            )
        else:
            open_message = StartGeneration(
                task_id=task_id,
                instance_id=instance_id,
                params=request,
                client=self._client,
                migration=self._last_migration,
                load_seconds=self._load_seconds,
                previous_turn=previous_turn,
                routing=route.routing,
            )
            await requests.remote.open(route.address, open_message)
        self._load_seconds = 0.0  # Only the first attempt reports a load time; later waits are migration pauses.

    async def stream_task(
        self, task_id: str, route: Route, response: ResponseTracker
    ) -> rpc.ItemResult[rpc.Generation]:
        """Run one attempt as a task, emit its output and return its result. Cancel the task if this ends early."""
        instance = route.instance
        await self._node.store.check_import(instance.model_card)  # An earlier release may have placed it.
        self._progress.start_task(task_id, instance)
        model_warning = warning_field(instance.model_card)  # {"warning": TEXT}, or empty.
        # The checkpoint is the output so far.
        request_with_checkpoint = response.start_attempt(instance.engine, self._node.state.iter_facts())
        request = self._omit_unreadable_images(request_with_checkpoint, instance)
        turn = self._start_turn(request, instance)
        # The instance's node compares a new prompt with the conversation's previous turn to explain a cache miss.
        is_resuming = response.n_tokens > 0
        previous_turn = turn.previous if turn and not is_resuming else None
        last_frame: Finish | None = None
        try:
            await self._admit(task_id, route, request, previous_turn)
            started = _started_event(task_id, instance, request)
            await self._emit({**started, **model_warning})
            # Image frames are large. Polling them on a dedicated stream keeps them from delaying other requests.
            is_image = isinstance(request, ImageParams)
            async with aclosing(self._node.requests.read_frames(task_id, route.address, dedicated=is_image)) as frames:
                last_frame = await self._emit_chunks(frames, response)
                finish = response.finish(last_frame, trio.current_time())
                if turn is not None:
                    self._router.conversations.record(turn, finish, response.text, response.calls)
                result = await _result_or_raise(self._node, finish, task_id, instance, started["max_tokens"])
                if response.lacks_answer:
                    _flag_empty_reply(result["item"])
                return result
        except BaseException as error:
            # A node that loses contact ends the task by itself. Cancelling would wrongly blame the client in the log.
            is_node_lost = isinstance(error, ExoError) and error.code == "node_lost"
            if last_frame is None and not is_node_lost:
                self._node.requests.abandon(task_id, route.address)
            raise

    async def _emit_chunks(self, frames: AsyncIterator[Frame], response: ResponseTracker) -> Finish:
        """Add a task's output to `response` and emit it to the client. Return the task's terminal frame."""
        async for frame in frames:
            if isinstance(frame, Finish):
                return frame
            self._progress.add_frame(frame)
            chunk = response.add_chunk(frame, trio.current_time())
            if chunk is None:  # The frame adds nothing for the client.
                continue
            if self._reports_progress or not isinstance(chunk, ProgressChunk):
                await self._emit(_chunk_event(chunk, next(self._sequence)))
        raise AssertionError("a stream ends with its terminal frame")


def _was_evicted(state: State, model: str) -> bool:
    endings = map(state.latest_tombstone, list_model_ids(model))
    return any(ending and ending.reason is DeleteReason.EVICTED for ending in endings)


def _new_task_id() -> str:
    return random_id(prefix="t")


def _select_fields(model: type[GenerationParams], params: Mapping[str, object]) -> dict[str, object]:
    return {name: params[name] for name in model.model_fields if name in params and name not in _INTERNAL_FIELDS}


def _select_placement_options(params: rpc.RoutingParams) -> rpc.PlaceParams:
    options = params.get("placement") or {}
    known_keys = {*options_of(PlacementOptions), "context_is_minimum"}
    return cast("rpc.PlaceParams", {key: value for key, value in options.items() if key in known_keys})


def _apply_preset(preset: Preset, chat: ChatParams, params: rpc.RoutingParams) -> ChatParams:
    """Fill in a request from a preset. Raises AuthError if a guest would get the preset's prompts back."""
    index = cast("rpc.ChatRequest", params).get("choice_index")
    completed = preset.apply_defaults(chat, index if isinstance(index, int) else 0)
    is_guest = params.get("stored_only")
    if is_guest and chat.tokenizer_query and completed.messages != chat.messages:
        raise AuthError("a guest cannot read a model's system prompt or messages", code="guest_key")
    return completed


def _client_name(params: rpc.RoutingParams) -> str:
    return (params.get("client") or "unknown")[:64]


def _derive_client_id(params: rpc.RoutingParams, salt: bytes) -> ClientId:
    """Return the (account, user) pair for fair queuing, as salted digests that a peer cannot reverse or guess.

    All background requests share one account, in which each original (account, user) pair is one user.
    """

    def digest(identity: object) -> str:
        return hmac.digest(salt, ascii(identity).encode(), "sha256")[:8].hex()

    account = digest((_client_name(params), params.get("account_id")))
    user = digest(params.get("user_id"))
    if params.get("background"):
        return BACKGROUND_ACCOUNT, account + user
    return account, user


def _derive_cache_salt(params: rpc.RoutingParams) -> str:
    """Return the salt of a request's account. It has no key, so that it is the same on every node and at any time."""
    account_id = params.get("account_id")
    return "" if account_id is None else hashlib.sha256(f"cache salt {account_id!a}".encode()).hexdigest()


def _started_event(task_id: str, instance: Instance, request: GenerationParams) -> rpc.GenerationEvent:
    return {
        "type": "started",
        "task_id": task_id,
        "instance_id": instance.instance_id,
        "model": instance.served_card.model_id,
        "node_id": instance.shards[0].node_id,
        "max_tokens": request.sampling.max_tokens if request.sampling else None,
    }


def _chunk_event(frame: Chunk, sequence: int) -> rpc.GenerationEvent:
    """Convert a runner's chunk to the event that the client receives."""
    if isinstance(frame, ImageChunk):
        return cast("rpc.GenerationEvent", {"type": "image", "sequence": sequence, **frame.image.model_dump()})
    if isinstance(frame, ProgressChunk):
        kind = "progress" if isinstance(frame.progress, ImageProgress) else "prefill"
        return cast("rpc.GenerationEvent", {"type": kind, "sequence": sequence, **frame.progress.model_dump()})
    if isinstance(frame, PromptChunk):
        return {
            "type": "prompt",
            "prompt_tokens": frame.usage.prompt_tokens,
            "cached_tokens": frame.usage.cached_tokens,
        }
    if isinstance(frame, CallChunk):
        kind = "call" if frame.call.arguments else "call_start"
        return cast("rpc.GenerationEvent", {"type": kind, "sequence": sequence, **frame.call.model_dump()})
    event: rpc.GenerationEvent = {
        "type": "chunk" if frame.kind == "text" else frame.kind,
        "sequence": sequence,
        "text": frame.text,
    }
    if frame.logprobs:
        event["logprobs"] = [
            {**_logprob_item(logprob), "top_logprobs": list(map(_logprob_item, logprob.top))}
            for logprob in frame.logprobs
        ]
    return event


def _logprob_item(logprob: TokenLogprob) -> rpc.Logprob:
    is_invalid_utf8 = "\N{REPLACEMENT CHARACTER}" in logprob.text
    data = (list(logprob.data) or None) if is_invalid_utf8 else list(logprob.text.encode())
    return {"token": logprob.text, "token_id": logprob.token, "logprob": logprob.logprob, "bytes": data}


def _overflow_hint(state: State, instance: Instance) -> str:
    """Return a hint for a context overflow: the command that places the model with a longer context, if one fits."""
    card = instance.model_card
    if instance.is_adopted:
        return Hint("exo adopt URL NAME --context TOKENS", "for Ollama; on other servers, raise their own context")
    if instance.is_foreign:
        return Hint(f"exo runners restart {instance.instance_id}", "first raise its context in servers.toml")
    if instance.context_tokens >= card.context_length:
        return Hint(
            "exo models search", f"{card.model_id} is at its maximum context: shorten the prompt or switch models"
        )
    target_tokens = min(card.context_length, max(AGENT_CONTEXT_TOKENS, 2 * instance.context_tokens))
    # Keep the instance's options, except for those that would force a second replica, a node count or a keep-alive.
    changes = {"context_tokens": target_tokens, "new": False, "min_nodes": 1, "keep_alive_seconds": None}
    if instance.strategy == "pipeline":  # A pipeline needs no flag.
        changes["strategy"] = None
    command = copy_with(replacement_command(state, instance), changes)
    suggestion = suggest_context(state, PlacementRequest.for_command(command))
    if suggestion is None:  # Memory has no room for a context longer than the current one.
        return Hint("exo models fit", "a longer context does not fit in memory: shorten the prompt or switch models")
    if not suggestion.contexts:  # It names no context, because it suggests deleting instances to make room.
        return Hint(suggestion.command, suggestion.what)
    if suggestion.contexts[0].context_tokens < target_tokens:  # It falls short of the target.
        return Hint(suggestion.command, suggestion.what)
    return suggestion.command  # It reaches the target, and needs no explanation.


def _generation_item(frame: Finish, task_id: str, instance: Instance) -> rpc.Generation:
    item: rpc.Generation = {
        "task_id": task_id,
        "instance_id": instance.instance_id,
        "model": instance.served_card.model_id,
        "finish_reason": frame.reason,
        "usage": cast("rpc.Usage", frame.usage.model_dump()),
        "seed": frame.seed,
    }
    if frame.stopped_by is not None:
        item["stopped_by"] = frame.stopped_by
    if frame.cache_miss is not None:
        item["cache_miss"] = cache_miss_item(frame.cache_miss)
    if frame.embeddings is not None:
        item |= {"vectors": list(frame.embeddings.vectors), "truncated": list(frame.embeddings.truncated)}
        if frame.embeddings.decoded:
            item["decoded"] = list(frame.embeddings.decoded)
    return item


def _flag_empty_reply(item: rpc.Generation) -> None:
    """Flag a result without an answer, unless the caller's own token limit or stop string explains that."""
    reached_token_limit = item["finish_reason"] == "length" and item.get("cut_by") == "max_tokens"
    if reached_token_limit or "stopped_by" in item:
        return
    item["is_empty"] = True
    warnings = ["the model gave no answer", item["usage"].get("warning")]
    item["usage"]["warning"] = "; ".join(filter(None, warnings))


async def _result_or_raise(
    node: RpcContext, frame: Finish, task_id: str, instance: Instance, max_tokens: int | None
) -> rpc.ItemResult[rpc.Generation]:
    """Return the result of a task that ended normally. Otherwise raise the error for its code, with a hint."""
    model = instance.served_card.model_id
    item = _generation_item(frame, task_id, instance)
    if frame.reason in {"stop", "length"}:
        item["source"] = describe_source(instance)
        if cause := find_cut_cause(frame, max_tokens, instance.context_tokens):
            item["cut_by"] = cause
        return {"item": item}
    details = dict(item)
    message = frame.error or frame.reason
    is_embedding_model = instance.model_card.supports("embedding") or instance.model_card.supports("rerank")
    if is_embedding_model and frame.code in {"context_overflow", "bad_request"}:
        raise UsageError(message, "exo embed --help", code=frame.code, details=details)
    if frame.code == "context_overflow":
        advice = await plan_in_thread(node, _overflow_hint, instance)
        raise UsageError(message, advice, code=frame.code, details=details)
    if frame.code == "bad_template":
        hint = Hint("exo models search instruct", "or put a valid chat_template.jinja in the model's directory")
        raise UsageError(f"{model}: {frame.error}", hint, code=frame.code, details=details)
    is_image_engine = engine_profile(instance.engine).architectures == "diffusion"
    help_command = "exo image --help" if is_image_engine else "exo chat --help"
    if frame.code == "busy":
        raise UnavailableError(message, help_command, code=frame.code, details=details)
    if frame.code == "bad_request":
        raise UsageError(message, help_command, code=frame.code, details=details)
    hints: tuple[str, ...] = ("exo runners",)
    if frame.code == "unsupported" and instance.is_adopted:
        hints = (Hint("exo place MODEL", "exo's own engines support this"),)
    elif frame.code == "unsupported" and instance.is_foreign:
        hints = (Hint(f"exo place {quote(model)} --engine mlx", "exo's own engines support this"),)
    elif frame.code == "unsupported":  # Image requests are rejected earlier, and mlx supports every other feature.
        hints = (f"exo place {quote(model)} --engine mlx",)
    elif frame.reason == "cancelled":  # Cancellation is intentional and needs no hint.
        hints = ()
    raise BadStateError(frame.error or f"the task was {frame.reason}", *hints, code=frame.code, details=details)
