"""What each kind of hosted or adopted server can do with a request. Routing and their engine both ask."""

from collections.abc import Mapping
from typing import Any, Literal

from pydantic import Field

from exo_cli.engine.core.ids import Identifier
from exo_cli.engine.core.lib.frozen import FrozenModel, is_none
from exo_cli.engine.core.sampling import DEFAULT_SAMPLING
from exo_cli.engine.core.tasks import ChatParams

ServerKind = Literal["ollama", "lm-studio", "llama-server", "vllm", "openai"]
"""SGLang counts as `vllm`, and llama-swap as the server that it runs. `openai` is any other with Chat Completions."""
Feature = Literal["tools", "reasoning", "reasoning_switch"]
"""Without `tools`, exo describes the tools and parses the calls. Without the switch, Ollama takes only a level."""
MAX_SLOTS = 1024
OLLAMA_LEVELS = {"minimal": "low", "low": "low", "medium": "medium", "high": "high", "xhigh": "high", "max": "high"}


class ServerProfile(FrozenModel):
    """A server's API, and the features that it lacks for one model. It `continues` a final assistant message."""

    kind: ServerKind
    lacks: tuple[Feature, ...] = ()
    continues: Literal[True] | None = Field(default=None, exclude_if=is_none)

    @property
    def traits(self) -> dict[str, Any]:
        """The fields that every record of a server has."""
        return {key: getattr(self, key) for key in ServerProfile.model_fields}


class ForeignServer(ServerProfile):
    """The server of a model, and the one node that has adopted it and may contact it. A hosted one has no such node."""

    node_id: Identifier | None = None
    n_slots: int = Field(ge=1, le=MAX_SLOTS)


class ServerStatus(ServerProfile):
    """How a server now runs a model. The runner reports it, and the reducer copies it to the instance."""

    n_slots: int = Field(ge=1, le=MAX_SLOTS)
    context_tokens: int = Field(ge=1, le=1_000_000_000)


def _name_options(*same: str, **renamed: str) -> dict[str, str]:
    common = ("temperature", "top_p", "presence_penalty", "frequency_penalty", "max_tokens", "seed")
    return {name: name for name in (*common, *same)} | renamed


_REPETITION = {"repetition_penalty": "repeat_penalty", "repetition_context": "repeat_last_n"}
_TEMPLATE = {"think": "enable_thinking", "template_kwargs": "chat_template_kwargs"}
OPTION_NAMES: Mapping[ServerKind, Mapping[str, str]] = {
    "ollama": _name_options("top_k", "min_p", "think", max_tokens="num_predict", **_REPETITION),
    "lm-studio": _name_options("top_k", "logit_bias", repetition_penalty="repeat_penalty"),
    "llama-server": _name_options("top_k", "min_p", "logit_bias", "reasoning_effort", **_REPETITION, **_TEMPLATE),
    "vllm": _name_options("top_k", "min_p", "logit_bias", "reasoning_effort", "repetition_penalty", **_TEMPLATE),
    "openai": _name_options(),
}
"""The options that a server applies, each with its name there."""


def collect_options(params: ChatParams) -> dict[str, object]:
    """Return the options that a request sets, and without which it can still be answered."""
    options = params.sampling.model_dump() | {
        "logit_bias": dict(params.logit_bias) or None,
        "think": params.think,
        "reasoning_effort": params.reasoning_effort,
        "reasoning_budget": params.reasoning_budget,
        "template_kwargs": params.template_kwargs,
        "strict": any(tool.strict for tool in params.enabled_tools) or None,
        "raw": params.raw,
    }
    return {name: value for name, value in options.items() if value is not None}


def list_ignored_options(server: ServerProfile, params: ChatParams) -> list[str]:
    """Return the request's options that the server lacks, unless their values have no effect."""
    applied = set(OPTION_NAMES[server.kind])
    neutral = DEFAULT_SAMPLING.model_dump()
    if "reasoning" in server.lacks:  # The answer has its own warning.
        applied |= {"think", "reasoning_effort", "reasoning_budget"}
    elif "reasoning_switch" in server.lacks and params.think is False:
        applied.discard("think")
    if server.kind == "ollama" and params.reasoning_effort in OLLAMA_LEVELS:
        applied.add("reasoning_effort")
    if has_raw_route(server) and not params.count_only:
        applied.add("raw")
    options = collect_options(params).items()
    return [name for name, value in options if name not in applied and value != neutral.get(name)]


def has_raw_route(server: ServerProfile) -> bool:
    """Return whether a server is known to complete a text without a template."""
    return server.kind != "openai"


def find_unsupported_feature(server: ServerProfile, params: ChatParams) -> str | None:
    """Return the feature for which the server must refuse a request, if any."""
    # A benchmark can use a chat instead, as can the count by which an Ollama client loads a model.
    needs_raw_route = params.raw and not (params.benchmark or params.count_only)
    is_requested = {
        "tokenization": params.tokenizer_query or params.prompt_token_ids,
        "raw prompts": needs_raw_route and (params.json_schema or not has_raw_route(server)),
        "a suffix": params.suffix,
        "logprobs": params.top_logprobs is not None or params.prompt_logprobs is not None,
        "continuing an assistant message": params.has_prefill and not server.continues,
        "forced tool calls": params.must_call and (server.kind == "ollama" or "tools" in server.lacks),
    }
    return next((feature for feature, value in is_requested.items() if value), None)
