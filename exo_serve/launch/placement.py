"""Ask the node for an instance with enough context for an agent, and word its offers and refusals.

A limit is a context length and a KV cache precision (`kv_bits`, None if unquantized). When a placement does not fit,
the node reports the limits that would, most precise cache first.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Self, cast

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
        configured_keys: The options that come from the config, not from the command line.
    """

    agent: Agent
    model: str
    context_tokens: int | None = None
    kv_bits: int | None = None
    other_options: tuple[str, ...] = ()
    arguments: tuple[str, ...] = ()
    configured_keys: frozenset[str] = frozenset()

    def with_preset(self, preset: JsonObject) -> Self:
        """Let a preset override the config's options. Its context is a minimum, so it only raises exo's own default."""
        request = self
        if preset.get("kv_bits") and "kv_bits" in self.configured_keys:
            request = replace(request, kv_bits=preset["kv_bits"])
        if tokens := preset.get("context_tokens"):
            raises_default = self.context_tokens is None and tokens > DEFAULT_CONTEXT_TOKENS
            if raises_default or "context_tokens" in self.configured_keys:
                request = replace(request, context_tokens=max(tokens, self.agent.min_context_tokens))
        return request

    @property
    def min_tokens(self) -> int:
        return max(self.context_tokens or 0, self.agent.min_context_tokens)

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
        usable = [item for item in instances if item["context_tokens"] >= self.min_tokens]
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
    instances = [item for item in client.list_default_instances() if "completion" in item["capabilities"]]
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
    """Have the node find or load an instance for the agent, and wait until it is ready. `instances` are the model's.

    Raises ExoError if the model does not suit the agent or cannot be placed.
    """
    is_served = request.select_instance(instances) is not None
    if not is_served and instances and all(map(is_adopted, instances)):  # exo cannot resize it.
        problem = "takes no --kv-bits" if request.kv_bits else f"has under {request.min_tokens} tokens of context"
        hint = f"exo adopt URL NAME --context {request.wanted_tokens}"
        raise UsageError(f"the adopted model {request.model} {problem}", hint)
    if not is_served and request.has_short_context:
        request.check_context(max_tokens=find_context_length(host, request.model))
    params = rpc.EnsureParams(
        model=request.model,
        context_tokens=request.min_tokens,
        preferred_context_tokens=None if request.context_tokens else request.wanted_tokens,
        kv_bits=request.kv_bits,
        offer_second_machine=host.is_interactive and not instances,
    )
    try:
        instance = _ensure_with_offers(host, client, params)
    except InfeasibleError as error:
        raise _explain_refusal(error, request) from None
    except UsageError as error:
        if "capabilities" in error.details:
            raise UsageError(f"{request.model} is not a chat model", _FIT_HINT) from None
        if max_tokens := error.details.get("context_length"):
            request.check_context(cast("int", max_tokens))
        raise
    if instance.get("status") != "ready":
        instance = host.wait_until_ready(client, instance, None)
    if instance["context_tokens"] < request.min_tokens:  # A hosted server reports its context only once it runs.
        message = (
            f"{request.model} has {instance['context_tokens']} tokens of context, but {request.min_tokens} are needed"
        )
        raise UsageError(message, Hint(f"exo stop {quote(request.model)}", "then raise its context in servers.toml"))
    return instance


def _ensure_with_offers(host: Host, client: Client, params: rpc.EnsureParams) -> rpc.Instance:
    """Ask the node for an instance, and put its offers to the user: to overcommit, or to use a second machine."""
    try:
        return host.ensure(client, params)
    except ExoError as error:
        if host.offer_overcommit(error):
            return host.ensure(client, {**params, "overcommit": True})
        if error.code != "second_machine":
            raise
        offer = cast("JsonObject", error.details)
    planned = offer["params"]
    for use in offer["uses"]:
        host.console.note(f"By exo's estimate, {use['summary']}.")
        if host.console.ask(_OFFERS[use["kind"]]).strip().lower() not in {"y", "yes"}:
            continue
        if use["kind"] == "split":
            return host.ensure(client, planned | {"min_nodes": 2})
        instance = host.ensure(client, planned)
        try:
            host.place(client, planned | {"again": True, "new": True})
        except ExoError as error:
            host.console.info(f"warning: continuing without a second replica: {error.message}")
        return instance
    return host.ensure(client, planned)


def _explain_refusal(error: ExoError, request: ModelRequest) -> ExoError:
    """Rebuild the node's placement error, with hints that suggest `exo launch` commands that would fit.

    Each of its limits is the longest context that fits with one KV cache precision. The most precise cache comes first,
    so the contexts go from shortest to longest. If all are too short for the agent, suggest another agent or model.
    """
    limits = cast("rpc.Nearest", error.details.get("nearest") or {}).get("contexts")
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
