"""The RPC handler that finds or loads an instance ahead of a client's requests."""

from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple, cast

from exo_cli.engine.core.errors import ConflictError, InfeasibleError, UsageError
from exo_cli.engine.core.models.capabilities import CAPABILITY_LABELS, Capability
from exo_cli.engine.core.placement import without_instances
from exo_cli.engine.core.placement.capability_match import instance_capabilities
from exo_cli.engine.core.placement.reports import Nearest
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.instance_json import instance_item
from exo_cli.engine.core.scheduler.placement_advice import suggest_context, suggest_gpu_context
from exo_cli.engine.core.scheduler.placement_request import PlacementRequest, plan_request
from exo_cli.engine.core.scheduler.request_routing import RouteRequest, find_candidates, runs_model
from exo_cli.engine.core.state import State
from exo_cli.engine.rpc.catalog_names import without_other_models
from exo_cli.engine.rpc.context import RpcContext
from exo_cli.engine.rpc.deadline import WaitDeadline
from exo_cli.engine.rpc.handlers.instances import InstanceHandlers
from exo_cli.engine.rpc.handlers.placement_resolver import PlacementResolver, plan_in_thread
from exo_cli.engine.rpc.handlers.router import RequestRouter, apply_preset
from exo_cli.engine.rpc.names import find_preset, is_name_of, resolve_request_target
from exo_cli.engine.store.progress import emit_progress

_PLACE_KEYS = ("context_tokens", "kv_bits", "engine", "min_nodes", "overcommit", "keep_alive_seconds", "client", "user")
_MIN_GAIN = 1.125
"""How much longer a context must be to justify a quantized cache, or loading a placed model again."""
_AUTO_KV_BITS = 8
"""Four bits cost enough accuracy that the user should ask for them."""


class _Choice(NamedTuple):
    """A context length and cache precision. `cause` says why they are not the preferred ones."""

    context_tokens: int
    kv_bits: int | None = None
    cause: str = ""


class EnsureHandlers:
    """Takes a client along the router's path, without a generation request."""

    def __init__(self, node: RpcContext, router: RequestRouter) -> None:
        self._node = node
        self._router = router

    async def ensure(self, params: rpc.EnsureParams, emit: rpc.Emit[rpc.ProgressEvent]) -> rpc.ItemResult[rpc.Instance]:
        """Return a suitable instance. A new one has the notes of its placement."""
        node = self._node
        name = await resolve_request_target(node, model) if (model := params.get("model")) else None
        preset = await find_preset(node, name)
        capability = cast("Capability", params.get("capability", "completion"))
        if capability not in CAPABILITY_LABELS:
            raise UsageError(f"capability must be one of {', '.join(CAPABILITY_LABELS)}")
        query = RouteRequest(capability, name, name, params.get("context_tokens"), params.get("place", True))
        if kv_bits := params.get("kv_bits"):
            query = replace(query, options=(("kv_bits", kv_bits),))
        query = apply_preset(query, preset)
        options = cast("rpc.PlaceParams", {key: value for key, value in params.items() if key in _PLACE_KEYS})
        options |= {"model": name or "", "evict": True, "again": True, "capability": capability}
        with emit_progress(emit):
            if preferred_tokens := params.get("preferred_context_tokens"):
                choice = await self._choose_context(query, options, preferred_tokens)
                options["context_tokens"] = choice.context_tokens
                if choice.kv_bits:  # An explicit None would override a preset's.
                    options["kv_bits"] = choice.kv_bits
                query = replace(query, context_tokens=choice.context_tokens)
                if choice.cause:
                    cache = f" with the KV cache quantized to {choice.kv_bits} bits" if choice.kv_bits else ""
                    warning = f"{choice.cause}; using {choice.context_tokens} tokens{cache}"
                    await emit({"type": "warning", "text": warning})
            if params.get("offer_second_machine"):
                await self._offer_second_machine(options)

        emit_waiting = cast("rpc.Emit[rpc.GenerationEvent]", emit)  # Both kinds of stream have `waiting` events.
        instances, placed = await self._router.find_instances(
            query, preset, options, emit_waiting, WaitDeadline(params), accepts_loading=not params.get("wait", True)
        )
        instance = max(instances, key=lambda each: (len(instance_capabilities(node.state, each)), each.context_tokens))
        item: rpc.Instance = placed or {"instance_id": instance.instance_id, "changed": "unchanged"}
        item |= instance_item(node.state, instance)
        item["capabilities"] = list(instance_capabilities(node.state, instance))
        if preset:
            item["preset"] = preset.name
        return {"revision": node.state.index, "item": item}

    async def _choose_context(self, query: RouteRequest, options: rpc.PlaceParams, tokens: int) -> _Choice:
        """Return the context to ask for, given the preferred `tokens`. If none fits, its refusal will give advice."""
        candidates = find_candidates(self._node.state, query, is_name_of).instances
        # Whether a leftover's cache had to be quantized shows only by planning again.
        candidates = [each for each in candidates if not (each.kv_bits and each.instance_id in self._node.leftover_ids)]
        existing = max(candidates, key=lambda each: each.context_tokens, default=None)
        if existing and (existing.context_tokens >= tokens or all(each.is_foreign for each in candidates)):
            return _Choice(min(existing.context_tokens, tokens))

        min_tokens = options.get("context_tokens") or 1
        request = await self._resolve(options, max(tokens, min_tokens), min_tokens)
        wanted = _Choice(request.command.context_tokens or tokens)
        choice = await plan_in_thread(self._node, _plan_context, query, request, min_tokens)
        if choice is None and existing:
            cause = f"{wanted.context_tokens} tokens of context do not fit in memory"
            return _Choice(existing.context_tokens, existing.kv_bits, cause)
        if choice is None:  # The refusal of a context that needs `overcommit` offers that.
            choice = await plan_in_thread(self._node, _plan_context, query, request.amend(overcommit=True), min_tokens)
            return (choice or wanted)._replace(cause="")
        if not choice.cause and choice.context_tokens < tokens:
            choice = choice._replace(cause=f"{query.name} supports only {choice.context_tokens} tokens of context")
        if existing and choice.cause and choice.context_tokens < _MIN_GAIN * existing.context_tokens:
            return _Choice(existing.context_tokens, existing.kv_bits, choice.cause)
        return choice

    async def _resolve(self, options: rpc.PlaceParams, context_tokens: int, min_tokens: int) -> PlacementRequest:
        """Resolve a placement with `context_tokens`, or with the model's maximum if that is at least `min_tokens`."""
        try:
            resolved = await PlacementResolver(self._node).resolve({**options, "context_tokens": context_tokens})
        except UsageError as error:
            max_tokens = error.details.get("context_length")
            if not isinstance(max_tokens, int) or not min_tokens <= max_tokens < context_tokens:
                raise
            return await self._resolve(options, max_tokens, min_tokens)
        return resolved.request

    async def _offer_second_machine(self, options: rpc.PlaceParams) -> None:
        """Raise ConflictError if a split or a second replica would be faster than the planned instance."""
        with suppress(InfeasibleError):  # The placement itself is refused, or waits for its turn.
            planned = (await InstanceHandlers(self._node).place_model({**options, "dry_run": True}))["item"]
            if uses := [use for use in planned.get("second_machine", ()) if use["is_faster"]]:
                chosen = {key: planned["request"].get(key) for key in ("engine", "context_tokens", "kv_bits")}
                details: dict[str, object] = {"uses": uses, "params": chosen | {"model": options["model"]}}
                raise ConflictError("a second machine would be faster", code="second_machine", details=details)


def _plan_context(state: State, query: RouteRequest, request: PlacementRequest, min_tokens: int) -> _Choice | None:
    """Fit a context in place of one instance of the model: beside the busy models, or else after their turn."""
    own = [each for each in state.instances.values() if runs_model(each, query.model, is_name_of)]
    state = without_instances(state, [each for each in own if each.is_evictable][:1])
    may_quantize = not query.options
    if choice := _fit_context(state, request, min_tokens, may_quantize):
        return choice
    emptied = without_other_models(state, [request.command.model_card.model_id])
    return _fit_context(emptied, request, min_tokens, may_quantize)


def _fit_context(state: State, request: PlacementRequest, min_tokens: int, may_quantize: bool) -> _Choice | None:
    """Return the request's context, or else the best from `min_tokens` up that fits: on a GPU, or else in memory."""
    command = request.command
    allowed_bits = {command.kv_bits, _AUTO_KV_BITS} if may_quantize else {command.kv_bits}

    def select(nearest: Nearest | None, cause: str) -> _Choice | None:
        best = None
        for limit in nearest.contexts if nearest else ():  # The most precise cache comes first.
            required_tokens = _MIN_GAIN * best.context_tokens if best else min_tokens
            if limit.kv_bits in allowed_bits and limit.context_tokens >= required_tokens:
                best = _Choice(limit.context_tokens, limit.kv_bits, cause)
        return best

    choice = _Choice(command.context_tokens or min_tokens, command.kv_bits)
    plan = plan_request(state, request)
    if plan is None and not command.force:
        cause = f"{choice.context_tokens} tokens of context do not fit in memory"
        shorter = select(suggest_context(state, request), cause)
        if shorter is None:
            return None
        choice = shorter
        request = request.amend(context_tokens=choice.context_tokens, kv_bits=choice.kv_bits)
        plan = plan_request(state, request)
    if plan is None or plan.uses_gpu:
        return choice
    cause = f"{choice.context_tokens} tokens of context do not fit the GPU"
    return select(suggest_gpu_context(state, request), cause) or choice
