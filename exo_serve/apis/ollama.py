"""The Ollama API (chat and generate): request models and response serialization."""

import json
import re
from collections.abc import Sequence
from itertools import cycle
from typing import Any, Literal, Unpack

from pydantic import Field, ValidationInfo, field_validator

from exo_cli.api import ExoError, JsonObject, UsageError, convert_ollama_parameters, rpc
from exo_serve.apis.chat_types import (
    AnyTool,
    Message,
    ObjectFormat,
    ThinkingBudget,
    ToolChoice,
    build_message,
    build_schema_params,
    build_template_params,
    collect_tool_calls,
    convert_messages,
    convert_tool_params,
)
from exo_serve.apis.ollama_context import decode_context, encode_context
from exo_serve.apis.openai import collect_logprobs
from exo_serve.generation import ChoiceDelta, ChoiceResult, NodeRequest
from exo_serve.streaming import ResponseSerializer, format_error_message, format_warning, join_delta_text, now_rfc3339
from exo_serve.validation import (
    CommonSampling,
    GenerationRequest,
    Integer,
    Limit,
    Stops,
    chat_params,
    drop_none,
    field_error,
    normalize_stops,
)

API_VERSION = "0.14.0"
"""The Ollama release whose API is emulated. Clients compare it with their minimum version."""
_NANOSECONDS_PER_SECOND = 1_000_000_000
_NOTICE = "Note from exo: the context is full, so the model did not see the oldest {} of this conversation."
_NOTICE_PATTERN = re.compile(r"(?:\n\n)?" + re.escape(_NOTICE).replace(r"\{\}", r"(?:message|\d+ messages)"))


class Options(CommonSampling):
    """Sampling and runtime options."""

    num_predict: Integer | Literal[-1, -2] | None = None
    """Values below 1 mean no limit."""
    max_tokens: Limit = None
    stop: Stops | None = None
    repeat_penalty: float | None = Field(default=None, ge=0, le=10)
    repeat_last_n: int | None = Field(default=None, ge=-1)
    """0 disables the repetition penalty; -1 applies it to the whole context."""
    num_ctx: Integer | None = None
    """The minimum context length, with `--auto-place`. Values below 1 select the default."""
    # Ignored, as in Ollama.
    mirostat: Any = None
    # Ignored: placement determines the hardware.
    num_batch: Any = None
    num_gpu: Any = None
    num_thread: Any = None
    num_keep: Any = None
    use_mmap: Any = None


class _BaseRequest(GenerationRequest, ThinkingBudget):
    stream: bool = True
    options: Options | None = None
    think: bool | Literal["low", "medium", "high"] | str | None = None
    format: Literal["", "json"] | dict[str, Any] | None = None
    chat_template_kwargs: dict[str, Any] | None = None
    logprobs: bool | None = None
    top_logprobs: int | None = Field(default=None, ge=0, le=20)
    # Some clients send these outside `options`.
    max_tokens: Limit = None
    stop: Stops | None = None
    system: str | None = None
    keep_alive: float | str | None = None
    """The model's idle timeout, with `--auto-place`."""
    truncate: bool = True
    """Drop the oldest turns of a conversation that outgrows the context, and say so in the answer."""

    @property
    def num_ctx(self) -> int | None:
        context_tokens = self.options.num_ctx if self.options else None
        if context_tokens is None or context_tokens < 1:
            return None
        return context_tokens

    @field_validator("model")
    @classmethod
    def _strip_latest_tag(cls, model: str) -> str:
        return model.removesuffix(":latest")

    def _build_chat_request(self, turns: Sequence[JsonObject], **extra_params: Unpack[rpc.ChatRequest]) -> NodeRequest:
        """Build the `chat` RPC request for these messages, with the fields that chat and generate requests share."""
        options = self.options or Options()
        self._reject_format_options(options)
        sampling = self._build_sampling(options)
        response_format = self._build_response_format()
        system = [{"role": "system", "content": self.system}] if self.system else []
        stops = normalize_stops(options.stop) + normalize_stops(self.stop)
        params = chat_params(messages=[*system, *turns], sampling=sampling, stop=stops)
        params |= build_schema_params(response_format)
        if len(turns) > 1:  # A notice would corrupt JSON.
            params |= chat_params(truncate=self.truncate and response_format is None)
        if self.logprobs or self.top_logprobs:
            params |= chat_params(top_logprobs=self.top_logprobs or 0)
        params |= build_template_params(self.think, self.chat_template_kwargs)
        params |= self.build_budget_params()
        return NodeRequest(rpc.chat, [params | chat_params(**extra_params)])

    def _reject_format_options(self, options: Options) -> None:
        """Reject an output format that only `options` gives. Ignoring it would leave the output unconstrained."""
        unknown_options = options.model_extra or {}
        for name in ("format", "grammar", "json_schema"):
            if unknown_options.get(name) and not self.format:
                raise field_error(f"options.{name}", "not supported; use the top-level format field")

    def _build_response_format(self) -> ObjectFormat | None:
        if self.format in (None, ""):
            return None
        return ObjectFormat(type="json_object", schema=self.format if isinstance(self.format, dict) else None)

    def _build_sampling(self, options: Options) -> JsonObject:
        """Convert Ollama's options to the node's sampling parameters, omitting those that select the default."""
        token_limit = options.num_predict or options.max_tokens or self.max_tokens
        sampling = options.build_common_sampling() | drop_none(
            repetition_penalty=options.repeat_penalty or None,
            max_tokens=token_limit if token_limit is not None and token_limit > 0 else None,
        )
        if options.repeat_last_n is not None:
            settings, _ = convert_ollama_parameters({"repeat_last_n": options.repeat_last_n})
            sampling |= settings["sampling"]
        return sampling


class ChatRequest(_BaseRequest):
    """Request body of `POST /api/chat`."""

    messages: list[Message] = Field(default_factory=list)
    tools: list[AnyTool] | None = None
    tool_choice: ToolChoice | None = None

    @property
    def is_load(self) -> bool:
        """Whether the request only loads the model."""
        return not self.messages

    def to_node_request(self, model: str | None) -> NodeRequest:
        tool_params = convert_tool_params(self.tools or (), self.tool_choice)
        messages = convert_messages(self.messages)
        for message in messages:
            if message["role"] == "assistant":  # The model would imitate the notice.
                message["content"] = _NOTICE_PATTERN.sub("", message["content"])
        return self._build_chat_request(messages, model=model, **tool_params)


class GenerateRequest(_BaseRequest):
    """Request body of `POST /api/generate`: one turn of a chat, or a completion if `raw` or `suffix` is set."""

    prompt: str = ""
    raw: bool | None = None
    suffix: Literal[""] | str = ""
    template: Literal[""] | str = ""
    """Unsupported: only an empty value is accepted."""
    images: list[Any] | None = None
    context: list[int] | None = None
    """The `context` of an earlier response, to continue its conversation."""

    @property
    def is_completion(self) -> bool:
        return bool(self.raw or self.suffix)

    @property
    def is_load(self) -> bool:
        """Whether the request only loads the model."""
        return not (self.prompt or self.suffix or self.images)

    @field_validator("raw")
    @classmethod
    def _reject_raw_with_system(cls, value: bool | None, info: ValidationInfo) -> bool | None:
        if value and info.data.get("system"):
            raise ValueError("cannot be combined with system")
        return value

    def to_node_request(self, model: str | None) -> NodeRequest:
        if self.context and self.is_completion:
            raise field_error("context", "cannot be combined with raw or suffix")
        if self.template:
            raise field_error("template", "not supported; render the prompt yourself and set raw")
        if self.suffix and self.system:
            raise field_error("suffix", "cannot be combined with system")
        turns = zip(cycle(("user", "assistant")), decode_context(self.context or ()))
        messages = [build_message(role, text) for role, text in turns]
        messages += convert_messages([Message(role="user", content=self.prompt, images=self.images)])
        return self._build_chat_request(
            messages, model=model, raw=self.is_completion or None, suffix=self.suffix or None
        )


def format_ollama_error(_status: int, error: ExoError) -> JsonObject:
    """Build an Ollama error body."""
    return {"error": format_error_message(error)}


class OllamaSerializer(ResponseSerializer):
    """Serializes a generation in Ollama's format. Streams are NDJSON, with statistics in the last line."""

    content_type = "application/x-ndjson"

    def __init__(self, _generation_id: str, body: ChatRequest | GenerateRequest) -> None:
        self._body = body
        self._streamed_texts = list[str]()
        self._calls = list[ChoiceDelta]()  # These wait for the result, which may refuse them.

    def serialize_keep_alive(self) -> bytes:
        """Encode an empty delta, because NDJSON has no comments."""
        return self._encode_line([], done=False)

    def serialize_wait(self, reason: str) -> bytes:
        return self._encode_line([], done=False, status=reason)

    def serialize_delta(self, piece: ChoiceDelta) -> bytes:
        if piece.event["type"] == "call":
            self._calls.append(piece)
            return b""
        self._streamed_texts.append(join_delta_text([piece]))
        return self._encode_line([piece], done=False)

    def serialize_result(self, end: ChoiceResult) -> bytes:
        text = "".join(self._streamed_texts)
        pieces = [*_create_notice(end, text, self._calls), *self._calls]
        lines = [self._encode_line([piece], done=False) for piece in pieces]
        return b"".join([*lines, self._encode_line([], done=True, **self._summarize(end, text))])

    def serialize_error(self, error: ExoError) -> bytes:
        """Encode an error, in a chat also as content: Open WebUI ignores `error` here, and would show nothing."""
        line = format_ollama_error(500, error)
        if isinstance(self._body, ChatRequest):
            separator = "\n\n" if any(self._streamed_texts) else ""
            line["message"] = {"role": "assistant", "content": f"{separator}Error: {line['error']}"}
        return json.dumps(line).encode() + b"\n"

    def build_response(self, pieces: Sequence[ChoiceDelta], ends: Sequence[ChoiceResult]) -> JsonObject:
        [end] = ends
        text = join_delta_text(pieces)
        notice = _create_notice(end, text, pieces)
        return build_document(self._body, [*pieces, *notice], done=True, **self._summarize(end, text))

    def _summarize(self, end: ChoiceResult, text: str) -> JsonObject:
        """Return the fields that end a response whose content is `text`."""
        fields = _format_stats(end.item, end.load_seconds)
        body = self._body
        if isinstance(body, GenerateRequest) and not body.is_completion:
            n_dropped_pairs = end.item.get("dropped_messages", 0) // 2
            kept_turns = decode_context(body.context or ())[2 * n_dropped_pairs :]
            fields["context"] = encode_context([*kept_turns, body.prompt, text])
        return fields

    def _encode_line(self, pieces: Sequence[ChoiceDelta], **fields: object) -> bytes:
        return json.dumps(build_document(self._body, pieces, **fields)).encode() + b"\n"


def _create_notice(end: ChoiceResult, text: str, pieces: Sequence[ChoiceDelta]) -> list[ChoiceDelta]:
    """Return the delta that tells the reader of `text` about any dropped messages.

    Raises UsageError if the answer has only tool calls, because those would run and nobody would read the notice.
    """
    n_dropped = end.item.get("dropped_messages")
    if not n_dropped:
        return []
    if collect_tool_calls(pieces) and not text.strip():
        message = "the conversation exceeds the context, and a tool call must not rest on a part of it"
        raise UsageError(f"{message}: shorten it, or raise num_ctx", code="context_overflow")
    notice = _NOTICE.format("message" if n_dropped == 1 else f"{n_dropped} messages")
    return [ChoiceDelta(0, {"type": "chunk", "text": f"\n\n{notice}" if text else notice})]


def build_document(body: ChatRequest | GenerateRequest, pieces: Sequence[ChoiceDelta], **fields: object) -> JsonObject:
    """Build a response, or one line of a stream, that has the content of `pieces`."""
    calls = [
        {"id": call["id"], "function": {"name": call["name"], "arguments": json.loads(call["arguments"])}}
        for call in collect_tool_calls(pieces)
    ]
    text = join_delta_text(pieces)
    reasoning = join_delta_text(pieces, kind="reasoning")
    reasoning_and_calls = drop_none(thinking=reasoning or None, tool_calls=calls or None)
    if isinstance(body, ChatRequest):
        content: JsonObject = {"message": {"role": "assistant", "content": text, **reasoning_and_calls}}
    else:
        content = {"response": text, **reasoning_and_calls}
    if logprobs := collect_logprobs(pieces, choice=0):
        content["logprobs"] = list(map(_format_logprob, logprobs))
    return {"model": body.model, "created_at": now_rfc3339(), **content, **fields}


def _format_logprob(entry: rpc.Logprob) -> JsonObject:
    """Omit unknown `bytes`, because Ollama's schema has no null."""
    fields = drop_none(**entry)
    if "top_logprobs" in entry:
        fields["top_logprobs"] = list(map(_format_logprob, entry["top_logprobs"]))
    return fields


def _format_stats(item: rpc.Generation, load_seconds: float) -> JsonObject:
    """Return the finish reason, token counts and durations (in nanoseconds) in Ollama's format."""
    usage = item["usage"]
    load_ns = int(load_seconds * _NANOSECONDS_PER_SECOND)
    prefill_ns = int((usage["first_token_seconds"] or 0) * _NANOSECONDS_PER_SECOND)
    total_ns = int(usage["seconds"] * _NANOSECONDS_PER_SECOND)
    return {
        "done_reason": item["finish_reason"],
        "total_duration": load_ns + total_ns,
        "load_duration": load_ns,
        "prompt_eval_count": usage["prompt_tokens"],
        "prompt_eval_duration": prefill_ns,
        "eval_count": usage["tokens"],
        "eval_duration": total_ns - prefill_ns,
        **drop_none(exo_dropped_messages=item.get("dropped_messages")),
        **format_warning(item),
    }
