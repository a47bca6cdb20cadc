"""Find or place (load on the cluster) an instance of a model with enough context for an agent.

A limit is a context length and a KV cache precision (`kv_bits`, None if unquantized). When a placement does not fit,
the node reports the limits that would, most precise cache first.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple, cast

from exo_cli.api import (
    Client,
    ExoError,
    Hint,
    Host,
    InfeasibleError,
    JsonObject,
    UsageError,
    find_context_length,
    quote,
    rpc,
)
from exo_serve.instances import is_adopted, select_matches
from exo_serve.launch.agents import AGENTS
from exo_serve.launch.settings import Agent

DEFAULT_CONTEXT_TOKENS = 65_536
_FIT_HINT = "exo models fit agent"
_MIN_GAIN = 1.125
"""How much longer a context must be to justify a quantized cache, or loading a placed model again."""
_MIN_AUTO_KV_BITS = 8
"""Four bits cost enough accuracy that the user should ask for them."""
_OFFERS = {
    "split": "Split the model? It then needs both machines. [y/N]",
    "replica": "Load a replica on the second machine too? [y/N]",
}


@dataclass(frozen=True, slots=True)
class ModelRequest:
    """The agent and the options of `exo launch`.

    Attributes:
        context_tokens: The minimum context length from `--context`, if given.
        other_options: The command-line options that do not affect placement, for suggested commands to repeat.
        arguments: The arguments for the agent.
        overcommit: Whether the user has agreed to take memory from other programs.
    """

    agent: Agent
    model: str
    context_tokens: int | None = None
    kv_bits: int | None = None
    other_options: tuple[str, ...] = ()
    arguments: tuple[str, ...] = ()
    overcommit: bool = False

    @property
    def wanted_tokens(self) -> int:
        return max(self.context_tokens or DEFAULT_CONTEXT_TOKENS, self.agent.min_context_tokens)

    def format_command(self) -> str:
        """Return the `exo launch` command line for this request."""
        options = {"-m": self.model or None, "--context": self.context_tokens, "--kv-bits": self.kv_bits}
        is_known_agent = self.agent.name in AGENTS
        words = ["exo", "launch", self.agent.name] if is_known_agent else ["exo", "launch"]
        for flag, value in options.items():
            if value is not None:
                words += [flag, str(value)]
        words += self.other_options
        if not is_known_agent:
            words += ["--", self.agent.name, *self.arguments]
        elif self.arguments:
            words += ["--", *self.arguments]
        return " ".join(map(quote, words))

    def select_instance(self, instances: Sequence[rpc.Instance]) -> rpc.Instance | None:
        """Return the instance with the longest context that meets the minimum and `--kv-bits`, or None."""
        min_tokens = max(self.context_tokens or 0, self.agent.min_context_tokens)
        usable = [item for item in instances if item["context_tokens"] >= min_tokens]
        if self.kv_bits is not None:
            usable = [item for item in usable if get_kv_bits(item) == self.kv_bits]
        return max(usable, key=lambda item: item["context_tokens"], default=None)

    @property
    def has_short_context(self) -> bool:
        return self.context_tokens is not None and self.context_tokens < self.agent.min_context_tokens

    def check_context(self, max_tokens: int | None) -> None:
        """Raise UsageError unless the agent's minimum <= `--context` <= the model's `max_tokens`, where known."""
        if max_tokens is not None and max_tokens < self.agent.min_context_tokens:
            raise _too_small_error(self, max_tokens)
        if max_tokens is not None and max_tokens < (self.context_tokens or 0):
            message = f"--context: {self.model} supports at most {max_tokens} tokens, got {self.context_tokens}"
            raise UsageError(message, replace(self, context_tokens=max_tokens).format_command())
        if self.has_short_context:
            hint = replace(self, context_tokens=self.agent.min_context_tokens).format_command()
            raise UsageError(f"--context: {_describe_minimum(self.agent)}, got {self.context_tokens}", hint)


def get_kv_bits(item: rpc.Instance) -> int | None:
    """Return an instance's `--kv-bits`. Its type does not list the placement options."""
    return cast("JsonObject", item).get("kv_bits")


def no_model_error(request: ModelRequest) -> UsageError:
    """Build the error for a launch that neither names a model nor finds one."""
    hint = replace(request, model="MODEL").format_command()
    return UsageError("no model is placed, so --model is required", hint, _FIT_HINT)


def _too_small_error(request: ModelRequest, max_tokens: int) -> UsageError:
    message = (
        f"{request.model} is too small for {request.agent.name}: it supports at most {max_tokens} tokens of context, "
        f"and {request.agent.name} needs at least {request.agent.min_context_tokens}"
    )
    hints = _suggest_other_agent(request, [{"context_tokens": max_tokens, "kv_bits": request.kv_bits}])
    return UsageError(message, Hint(_FIT_HINT, "recommends a model"), *hints, details={"context_length": max_tokens})


def _suggest_other_agent(request: ModelRequest, limits: Sequence[rpc.ContextLimit]) -> list[str]:
    """Return a list with the command that launches an agent that accepts one of `limits`, or [] if no agent does.

    Each limit is the longest context that is possible with one KV cache precision. The first match wins.
    """
    for limit in limits:
        for agent in AGENTS.values():
            if limit["context_tokens"] >= agent.min_context_tokens:
                # Drop the user's arguments, which were meant for the agent that the user asked for.
                other_request = replace(request, agent=agent, arguments=())
                return [_format_command_with_limit(other_request, limit)]
    return []


def _format_command_with_limit(request: ModelRequest, limit: rpc.ContextLimit) -> str:
    """Return the request's `exo launch` command, with `--context` and `--kv-bits` taken from `limit`."""
    return replace(request, context_tokens=limit["context_tokens"], kv_bits=limit["kv_bits"]).format_command()


def find_instances(client: Client, request: ModelRequest) -> tuple[str, list[rpc.Instance]]:
    """Return the model to use, by default the only placed one, and its instances."""
    if model := request.model:
        return model, select_matches(client.call(rpc.instances(model=model)))
    instances = [item for item in client.list_default_instances() if _can_chat(item)]
    names = sorted({item["model"] for item in instances})
    if not names:
        raise no_model_error(request)
    if len(names) > 1:
        hint = replace(request, model=names[0]).format_command()
        raise UsageError(f"multiple models are placed: {', '.join(names)}", hint, code="several_models")
    return names[0], instances


def prepare_instance(
    host: Host, client: Client, request: ModelRequest, instances: Sequence[rpc.Instance]
) -> rpc.Instance:
    """Reuse one of `instances` that has the wanted context, or else place the model. Wait until the instance is ready.

    Raises ExoError if the model does not suit the agent or cannot be placed.
    """
    instance = request.select_instance(instances)
    if instances and all(map(is_adopted, instances)):  # exo cannot resize it.
        if instance is None:
            min_tokens = max(request.context_tokens or 0, request.agent.min_context_tokens)
            problem = "takes no --kv-bits" if request.kv_bits else f"has under {min_tokens} tokens of context"
            hint = f"exo adopt URL NAME --context {request.wanted_tokens}"
            raise UsageError(f"the adopted model {request.model} {problem}", hint)
    elif instance is None or instance["context_tokens"] < request.wanted_tokens:
        if request.has_short_context:  # Reject a `--context` below the agent's minimum, which the node would accept.
            request.check_context(max_tokens=find_context_length(host, request.model))
        instance = _place_best(host, client, request, existing=instance)
    if not _can_chat(instance):
        raise UsageError(f"{request.model} is not a chat model", _FIT_HINT)
    if instance.get("status") == "ready":
        return instance
    return host.wait_until_ready(client, instance, None)


def _can_chat(item: rpc.Instance) -> bool:
    return "completion" in item.get("capabilities", ["completion"])


def _place_best(host: Host, client: Client, request: ModelRequest, existing: rpc.Instance | None) -> rpc.Instance:
    """Place the model with the wanted limit (a context length and a KV cache precision), or with a smaller one.

    When the node refuses a limit, it reports the limits that would fit. The best of those is tried next, unless the
    user gave `--context`. If no limit is left to try, the user may overcommit, or else the node's error is raised.

    `existing` is a placed instance that is usable but has less context than wanted. After a refusal, `existing` is
    returned instead, unless the next limit has a much longer context.
    """
    has_explicit_context = bool(request.context_tokens)
    limit: rpc.ContextLimit = {"context_tokens": request.wanted_tokens, "kv_bits": request.kv_bits}
    while True:  # Each refusal shortens the context or shrinks the cache.
        try:
            params = _build_params(request, _shrink_to_fit_gpu(host, client, request, limit))
            return _place_with_offer(host, client, params)
        except (UsageError, InfeasibleError) as error:
            refusal = _parse_refusal(error, request, limit)
            if refusal is None:  # The error is not about the context length.
                raise

        other_limits = [other for other in refusal.feasible_limits if other != limit]
        next_limit = None if has_explicit_context else _choose_limit(request, other_limits)
        if existing and not _is_worth_reloading(existing, next_limit):
            existing_label = f"{existing['instance_id']}, with {existing['context_tokens']}"
            host.console.info(f"warning: {refusal.cause}; using {existing_label}")
            return existing
        if next_limit is None and host.offer_overcommit(refusal.error):
            request = replace(request, overcommit=True)
            continue
        if next_limit is None and not has_explicit_context:  # A smaller limit may get that offer.
            overcommit_limits = cast("list[rpc.ContextLimit]", refusal.error.details.get("overcommit_contexts", []))
            next_limit = _choose_limit(request, [other for other in overcommit_limits if other != limit])
        if next_limit is None:
            raise _explain_refusal(refusal.error, request, refusal.feasible_limits)
        _warn_of_limit(host, refusal.cause, next_limit)
        limit = next_limit


def _place_with_offer(host: Host, client: Client, params: rpc.PlaceParams) -> rpc.Instance:
    """Place a model. At a terminal, first offer a split or a second replica, if it should be faster."""
    if not host.is_interactive:
        return host.place(client, params)
    planned = host.plan(client, params)
    for use in planned.get("second_machine", ()):
        if not use["is_faster"]:
            continue
        host.console.note(f"By exo's estimate, {use['summary']}.")
        if host.console.ask(_OFFERS[use["kind"]]).strip().lower() not in {"y", "yes"}:
            continue
        params = {**params, "engine": planned["engine"], "evict": False}
        if use["kind"] == "split":
            return host.place(client, {**params, "min_nodes": 2})
        instance = host.place(client, params)
        try:
            host.place(client, {**params, "new": True})
        except ExoError as error:
            host.console.info(f"warning: continuing without a second replica: {error.message}")
        return instance
    return host.place(client, params)


class _Refusal(NamedTuple):
    """The node's error for a placement, its cause in words, and the limits that would fit instead."""

    error: ExoError
    cause: str
    feasible_limits: list[rpc.ContextLimit]


def _parse_refusal(error: ExoError, request: ModelRequest, refused: rpc.ContextLimit) -> _Refusal | None:
    """Describe why the node refused a context length: it exceeds the model's maximum, or does not fit in memory.

    Return None for an unrelated usage error. Raises UsageError if the model's maximum is too short for the agent.
    """
    if isinstance(error, UsageError):
        max_tokens = error.details.get("context_length")  # Present only if the model's maximum was exceeded.
        if not isinstance(max_tokens, int):
            return None
        if max_tokens < request.agent.min_context_tokens:
            raise _too_small_error(request, max_tokens) from None
        cause = f"{request.model} supports only {max_tokens} tokens of context"
        return _Refusal(error, cause, feasible_limits=[{"context_tokens": max_tokens, "kv_bits": refused["kv_bits"]}])
    cause = f"{refused['context_tokens']} tokens of context do not fit in memory"
    nearest_fits = cast("rpc.Nearest", error.details.get("nearest") or {})
    return _Refusal(error, cause, feasible_limits=nearest_fits.get("contexts", []))


def _is_worth_reloading(existing: rpc.Instance, limit: rpc.ContextLimit | None) -> bool:
    return limit is not None and limit["context_tokens"] >= _MIN_GAIN * existing["context_tokens"]


def _build_params(request: ModelRequest, limit: rpc.ContextLimit) -> rpc.PlaceParams:
    params: rpc.PlaceParams = {"model": request.model, "context_tokens": limit["context_tokens"]}
    params |= {"evict": True, "again": True}
    if request.overcommit:
        params["overcommit"] = True
    if limit["kv_bits"]:  # An explicit None would override a preset's `kv_bits`.
        params["kv_bits"] = limit["kv_bits"]
    return params


def _shrink_to_fit_gpu(host: Host, client: Client, request: ModelRequest, limit: rpc.ContextLimit) -> rpc.ContextLimit:
    """Return a smaller limit that keeps the model on the GPU, if `limit` would move it to a CPU.

    Return `limit` itself if the user gave `--context`, or if no smaller limit suits the agent.
    """
    if request.context_tokens:
        return limit
    planned = host.plan(client, _build_params(request, limit))
    gpu_limits = planned.get("gpu_alternative", {}).get("contexts", [])
    best = _choose_limit(request, gpu_limits)
    if best is None:
        return limit
    _warn_of_limit(host, f"{limit['context_tokens']} tokens of context do not fit the GPU", best)
    return best


def _warn_of_limit(host: Host, cause: str, limit: rpc.ContextLimit) -> None:
    cache = f" with the KV cache quantized to {limit['kv_bits']} bits" if limit["kv_bits"] else ""
    host.console.info(f"warning: {cause}; using {limit['context_tokens']} tokens{cache}")


def _choose_limit(request: ModelRequest, limits: Sequence[rpc.ContextLimit]) -> rpc.ContextLimit | None:
    """Return the best of `limits` that has enough context for the agent, or None.

    `limits` has the most precise KV cache first. A less precise one wins only with `_MIN_GAIN` times the context.
    """
    # With `--kv-bits`, only that precision is allowed. Without it, an unquantized or 8-bit cache is.
    allowed_kv_bits: list[int | None] = [None, _MIN_AUTO_KV_BITS] if request.kv_bits is None else [request.kv_bits]
    best = None
    for limit in limits:
        min_tokens = _MIN_GAIN * best["context_tokens"] if best else request.agent.min_context_tokens
        if limit["kv_bits"] in allowed_kv_bits and limit["context_tokens"] >= min_tokens:
            best = limit
    return best


def _explain_refusal(error: ExoError, request: ModelRequest, limits: Sequence[rpc.ContextLimit]) -> ExoError:
    """Rebuild the node's placement error, with hints that suggest `exo launch` commands that would fit.

    Each of `limits` is the longest context that fits with one KV cache precision. The most precise cache comes first,
    so the contexts go from shortest to longest. If all are too short for the agent, suggest another agent or model.
    """
    if not limits:
        return error
    agent = request.agent
    most_precise, longest = limits[0], limits[-1]
    suitable_limits = [limit for limit in limits if limit["context_tokens"] >= agent.min_context_tokens]
    if suitable_limits:
        hints = [_format_command_with_limit(request, limit) for limit in suitable_limits]
    else:  # Look for an agent that can work with the most precise cache, or failing that, with the longest context.
        hints = [*_suggest_other_agent(request, (most_precise, longest)), _FIT_HINT]
    hints[:0] = [hint for hint in error.hints if "--overcommit" in hint]
    message = error.message
    is_any_limit_unsuitable = most_precise["context_tokens"] < agent.min_context_tokens  # This context is the shortest.
    if is_any_limit_unsuitable:  # Cite the agent's minimum, which explains why the hints leave out some limits.
        message = f"{_describe_minimum(agent)}: {message.removeprefix('--context: ')}"
    return type(error)(message, *hints, code=error.code, details=error.details)


def _describe_minimum(agent: Agent) -> str:
    return f"{agent.name} needs at least {agent.min_context_tokens} tokens of context"
