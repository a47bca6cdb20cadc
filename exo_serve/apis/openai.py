"""The OpenAI chat completions, completions, models and images APIs: request models and response serialization."""

import base64
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from itertools import accumulate
from typing import Annotated, ClassVar, Literal, cast

from pydantic import BeforeValidator, Field, JsonValue, ValidationInfo, WithJsonSchema, field_validator

from exo_cli.api import ExoError, JsonObject, rpc
from exo_serve.apis.chat_types import (
    AnyTool,
    CustomTool,
    Message,
    Reasoning,
    ReasoningEffort,
    SamplingRequest,
    TemplateKwargs,
    ThinkingBudget,
    ToolChoice,
    build_template_params,
    collect_tool_calls,
    convert_messages,
    convert_tool_params,
    extract_custom_input,
)
from exo_serve.apis.echo import decode_prompt, locate_tokens, require_prompt_logprobs
from exo_serve.apis.streamed_call import StreamedCall
from exo_serve.generation import ChoiceDelta, ChoiceResult, NodeRequest
from exo_serve.streaming import (
    ResponseSerializer,
    encode_sse,
    format_error_message,
    format_warning,
    get_http_status,
    join_delta_text,
    now_seconds,
)
from exo_serve.validation import GenerationRequest, Limit, Seed, chat_params, drop_none, field_error, image_params

DONE = b"data: [DONE]\n\n"
_REASONING_FIELDS = ("reasoning_content", "reasoning")  # Servers differ in the name, and some clients know only one.
_ERROR_TYPES = {401: "authentication_error", 403: "permission_error", 404: "not_found_error", 429: "rate_limit_error"}
# Maps our error codes to those that OpenAI clients check for.
_ERROR_CODES = {
    "busy": "rate_limit_exceeded",
    "context_overflow": "context_length_exceeded",
    "no_instance": "model_not_found",
    "wrong_key": "invalid_api_key",
}


class ChatRequest(SamplingRequest, ThinkingBudget):
    """Request body of `POST /v1/chat/completions`. OpenAI's bookkeeping fields are ignored."""

    messages: list[Message] = Field(min_length=1)
    max_completion_tokens: Limit = None
    logprobs: bool | None = None
    top_logprobs: int | None = Field(default=None, ge=0, le=20)
    tools: list[AnyTool] | None = None
    tool_choice: ToolChoice | None = None
    parallel_tool_calls: bool | None = None
    reasoning_effort: ReasoningEffort | None = None
    reasoning: Reasoning | bool | str | None = None
    add_generation_prompt: bool | None = None
    chat_template_kwargs: TemplateKwargs | None = None
    # Unsupported: only the no-op value is accepted.
    modalities: list[Literal["text"]] | None = None
    # Accepted but ignored.
    metadata: dict[str, JsonValue] | None = None
    store: bool | None = None
    service_tier: Literal["auto", "default"] | str | None = None
    safety_identifier: str | None = None
    prompt_cache_key: str | None = None

    @field_validator("top_logprobs")
    @classmethod
    def _require_logprobs(cls, value: int | None, info: ValidationInfo) -> int | None:
        if value and not info.data.get("logprobs"):
            raise ValueError("requires logprobs")
        return value

    def to_node_request(self, model: str | None) -> NodeRequest:
        max_tokens = self.max_tokens if self.max_completion_tokens is None else self.max_completion_tokens
        if max_tokens == 0:
            raise field_error("max_tokens", "should be greater than or equal to 1")
        n_top_logprobs = self.top_logprobs or 0
        params = chat_params(
            messages=convert_messages(self.messages),
            top_logprobs=n_top_logprobs if self.logprobs else None,
            several_calls=self.parallel_tool_calls,
            stream_calls=True if self.stream and self.tools else None,  # None omits a parameter.
        )
        params |= self.build_budget_params()
        params |= convert_tool_params(self.tools or (), self.tool_choice)
        template_kwargs = self.chat_template_kwargs.model_dump() if self.chat_template_kwargs else {}
        template_kwargs = {"add_generation_prompt": self.add_generation_prompt, **template_kwargs}
        params |= build_template_params(self.reasoning, template_kwargs, self.reasoning_effort)
        return self.build_chat_requests(model, max_tokens, params)


def format_openai_error(status: int, error: ExoError) -> JsonObject:
    """Build an OpenAI error body."""
    error_type = _ERROR_TYPES.get(status, "invalid_request_error" if status < 500 else "server_error")
    code = _ERROR_CODES.get(error.code, error.code)
    param = error.details.get("param")
    return {"error": {"message": format_error_message(error), "type": error_type, "param": param, "code": code}}


def encode_stream_error(error: ExoError) -> bytes:
    """Encode an error event followed by `[DONE]`."""
    return encode_sse(format_openai_error(get_http_status(error), error)) + DONE


class _ChoicesSerializer(ResponseSerializer):
    """The envelope that chat and text completions share. `chunk_object` is the `object` of a stream's chunks."""

    chunk_object: ClassVar[str]

    def __init__(self, generation_id: str, body: SamplingRequest) -> None:
        self._common_fields = {"id": generation_id, "created": now_seconds(), "model": body.model}
        self._includes_usage = body.stream_options is not None and body.stream_options.include_usage
        self._n_choices = body.n
        self._results = list[ChoiceResult]()

    def serialize_done(self) -> bytes:
        if not self._includes_usage:
            return DONE
        return self._encode_choices([], usage=aggregate_usage(self._results, self._n_choices)) + DONE

    def serialize_error(self, error: ExoError) -> bytes:
        return encode_stream_error(error)

    def _find_unfinished_choice(self) -> int:
        finished = {result.choice for result in self._results}
        choice = 0
        while choice in finished:
            choice += 1
        return choice

    def _encode_choices(self, choices: list[JsonObject], **fields: object) -> bytes:
        return encode_sse({**self._common_fields, "object": self.chunk_object, "choices": choices, **fields})


class ChatSerializer(_ChoicesSerializer):
    """Serializes a generation as an OpenAI chat completion."""

    chunk_object = "chat.completion.chunk"

    def __init__(self, generation_id: str, body: ChatRequest) -> None:
        super().__init__(generation_id, body)
        self._custom_tools = {tool.custom.name for tool in body.tools or () if isinstance(tool, CustomTool)}
        self._n_calls = Counter[int]()
        self._last_calls = dict[int, StreamedCall]()

    def serialize_start(self) -> bytes:
        return b"".join(
            self._encode_chunk(choice, {"role": "assistant", "content": ""}, None) for choice in range(self._n_choices)
        )

    def serialize_delta(self, piece: ChoiceDelta) -> bytes:
        match piece.event["type"]:
            case "call_start" | "arguments" | "call":
                delta: JsonObject = {"tool_calls": [self._format_call_delta(piece.choice, piece.event)]}
            case "reasoning":
                delta = dict.fromkeys(_REASONING_FIELDS, piece.event["text"])
            case _:
                delta = {"content": piece.event["text"]}
        return self._encode_chunk(piece.choice, delta, None, piece.event.get("logprobs"))

    def serialize_empty_event(self) -> bytes:
        return self._encode_chunk(self._find_unfinished_choice(), {"content": ""}, None)

    def _format_call_delta(self, choice: int, event: rpc.GenerationEvent) -> JsonObject:
        """Format a tool call event as a `tool_calls` delta, starting a new call unless it continues the last one.

        Only a call's first delta has the ID, type and name, because clients concatenate repeated fields.
        """
        call = self._last_calls.get(choice)
        header: JsonObject = {}
        body: JsonObject = {}
        if call is None or not call.is_continued_by(event):  # A new call begins.
            call = StreamedCall(event, is_custom=event["name"] in self._custom_tools)
            self._last_calls[choice] = call
            self._n_calls[choice] += 1
            header = {"id": event["id"], "type": "custom" if call.is_custom else "function"}
            body = {"name": event["name"]}
        body_key, text_key = ("custom", "input") if call.is_custom else ("function", "arguments")
        body[text_key] = call.add_event(event)
        return {"index": self._n_calls[choice] - 1, **header, body_key: body}

    def serialize_result(self, end: ChoiceResult) -> bytes:
        self._results.append(end)
        reason = _finish_reason(end, self._n_calls[end.choice])
        return self._encode_chunk(end.choice, {}, reason, **format_warning(end.item))

    def build_response(self, pieces: Sequence[ChoiceDelta], ends: Sequence[ChoiceResult]) -> JsonObject:
        choices = [
            {
                "index": end.choice,
                "message": _format_message(pieces, end.choice, self._custom_tools),
                "logprobs": _format_chat_logprobs(collect_logprobs(pieces, end.choice)),
                "finish_reason": _finish_reason(end, len(collect_tool_calls(pieces, end.choice))),
            }
            for end in sorted(ends, key=lambda end: end.choice)
        ]
        usage = aggregate_usage(ends, self._n_choices)
        response = {**self._common_fields, "object": "chat.completion", "choices": choices, "usage": usage}
        return response | format_warning(ends[0].item)

    def _encode_chunk(
        self,
        choice: int,
        delta: JsonObject,
        reason: str | None,
        logprobs: list[rpc.Logprob] | None = None,
        **fields: object,
    ) -> bytes:
        return self._encode_choices(
            [{"index": choice, "delta": delta, "logprobs": _format_chat_logprobs(logprobs), "finish_reason": reason}],
            **fields,
        )


def _format_chat_logprobs(logprobs: list[rpc.Logprob] | None) -> JsonObject | None:
    return {"content": logprobs, "refusal": None} if logprobs else None


def collect_logprobs(pieces: Sequence[ChoiceDelta], choice: int) -> list[rpc.Logprob]:
    """Return the token logprobs of one choice."""
    return [entry for piece in pieces if piece.choice == choice for entry in piece.event.get("logprobs", ())]


def _format_message(pieces: Sequence[ChoiceDelta], choice: int, custom_tools: set[str]) -> JsonObject:
    text = join_delta_text(pieces, choice)
    calls = [_format_tool_call(tool_call, custom_tools) for tool_call in collect_tool_calls(pieces, choice)]
    reasoning = join_delta_text(pieces, choice, "reasoning")
    has_only_calls = bool(calls) and not text
    message = {"role": "assistant", "content": None if has_only_calls else text, "refusal": None}
    if reasoning:
        message |= dict.fromkeys(_REASONING_FIELDS, reasoning)
    return message | drop_none(tool_calls=calls or None)


def _format_tool_call(event: rpc.GenerationEvent, custom_tools: set[str]) -> JsonObject:
    if event["name"] in custom_tools:
        custom = {"name": event["name"], "input": extract_custom_input(event["arguments"])}
        return {"id": event["id"], "type": "custom", "custom": custom}
    function = {"name": event["name"], "arguments": event["arguments"]}
    return {"id": event["id"], "type": "function", "function": function}


def _finish_reason(end: ChoiceResult, n_calls: int) -> str:
    """Return the OpenAI finish reason. A truncated response keeps "length" so that clients do not run its calls."""
    reason: str = end.item["finish_reason"]
    return "tool_calls" if n_calls and reason == "stop" else reason


def aggregate_usage(results: Sequence[ChoiceResult], choices_per_prompt: int) -> JsonObject:
    """Sum token usage over all choices. Each prompt counts once, with the lowest cached count among its choices."""
    usages_by_prompt = dict[int, list[rpc.Usage]]()
    for result in results:
        prompt_index = result.choice // choices_per_prompt
        usages_by_prompt.setdefault(prompt_index, []).append(result.item["usage"])
    prompt_tokens = sum(max(usage["prompt_tokens"] for usage in group) for group in usages_by_prompt.values())
    cached_tokens = sum(min(usage["cached_tokens"] for usage in group) for group in usages_by_prompt.values())
    completion_tokens = sum(result.item["usage"]["tokens"] for result in results)
    totals: JsonObject = {
        "prompt_tokens": prompt_tokens,
        "completion_tokens": completion_tokens,
        "total_tokens": prompt_tokens + completion_tokens,
    }
    reasoning_tokens = sum(result.item["usage"].get("reasoning_tokens", 0) for result in results)
    if reasoning_tokens:
        totals["completion_tokens_details"] = {"reasoning_tokens": reasoning_tokens}
    return {**totals, "prompt_tokens_details": {"cached_tokens": cached_tokens}}


def format_model_entry(name: str, instance: rpc.Instance) -> JsonObject:
    """Describe a placed model for `GET /v1/models`, with the fields of both the OpenAI and Anthropic APIs."""
    openai_fields: JsonObject = {"id": name, "object": "model", "created": 0, "owned_by": "exo"}
    exo_fields: JsonObject = {}
    if "capabilities" in instance:  # The key has a prefix because the Anthropic API already defines `capabilities`.
        exo_fields["exo_capabilities"] = instance["capabilities"]
    epoch = "1970-01-01T00:00:00Z"
    anthropic_fields: JsonObject = {"type": "model", "display_name": name, "created_at": epoch, "lifecycle": "active"}
    anthropic_fields |= dict.fromkeys(("capabilities", "max_input_tokens", "max_tokens"))
    return openai_fields | exo_fields | anthropic_fields


DEFAULT_COMPLETION_TOKENS = 16
"""OpenAI's default `max_tokens`. A raw completion may never emit a stop token."""
MAX_COMPLETIONS = 2048
TokenIds = Annotated[list[Annotated[int, Field(ge=0)]], Field(min_length=1)]


class CompletionRequest(SamplingRequest):
    """Request body of `POST /v1/completions`. The prompt bypasses the chat template."""

    prompt: str | Annotated[list[str | TokenIds], Field(min_length=1)] | TokenIds
    logprobs: int | None = Field(default=None, ge=0, le=20)
    echo: bool = False
    best_of: Literal[1] | int = 1
    suffix: Literal[""] | str = ""

    @property
    def prompts(self) -> list[str | list[int]]:
        """Each prompt, as text or token IDs."""
        is_single = isinstance(self.prompt, str) or isinstance(self.prompt[0], int)
        return cast("list[str | list[int]]", [self.prompt] if is_single else self.prompt)

    def needs_scoring(self, prompt: str | list[int]) -> bool:
        """Whether echoing a prompt needs its logprobs: to return them, or to recover the text of token IDs."""
        return self.echo and (self.logprobs is not None or not isinstance(prompt, str))

    def to_node_request(self, model: str | None) -> NodeRequest:
        """Convert this request to `n` raw `chat` RPC requests per prompt."""
        self._check_supported()
        max_tokens = DEFAULT_COMPLETION_TOKENS if self.max_tokens is None else self.max_tokens
        choices = list[Mapping[str, object]]()
        for prompt in self.prompts:
            params = self._build_prompt_params(prompt, count_only=max_tokens == 0)
            choices += self.build_chat_requests(model, max_tokens, params).choices
        return NodeRequest(rpc.chat, choices)

    def _build_prompt_params(self, prompt: str | list[int], *, count_only: bool) -> JsonObject:
        """Return the `chat` parameters for a prompt of text or token IDs. Those that are None are omitted."""
        n_top_logprobs = self.logprobs or 0
        return chat_params(
            messages=[{"role": "user", "content": prompt if isinstance(prompt, str) else ""}],
            raw=True,
            prompt_token_ids=None if isinstance(prompt, str) else prompt,
            suffix=self.suffix or None,
            top_logprobs=self.logprobs,
            prompt_logprobs=n_top_logprobs if self.needs_scoring(prompt) else None,
            count_only=True if count_only else None,
        )

    def _check_supported(self) -> None:
        """Raise UsageError if the request is too large or combines options that the node cannot honor."""
        if len(self.prompts) * self.n > MAX_COMPLETIONS:
            raise field_error("prompt", f"at most {MAX_COMPLETIONS} completions per request")
        has_empty_prompt = not all(self.prompts)
        if has_empty_prompt and not self.suffix:  # Fill-in-the-middle may have no text before the gap.
            raise field_error("prompt", "should not be empty")
        has_text_prompt = any(isinstance(prompt, str) for prompt in self.prompts)
        if has_text_prompt and (self.model_extra or {}).get("add_special_tokens") is False:
            raise field_error("add_special_tokens", "false is not supported; send token IDs from /tokenize")
        if self.best_of > self.n:
            raise field_error("best_of", "values above n are not supported")
        if self.suffix and any(isinstance(prompt, list) for prompt in self.prompts):
            raise field_error("suffix", "requires a text prompt")
        if self.suffix and self.echo and self.logprobs is not None:
            raise field_error("suffix", "cannot be combined with the logprobs of an echoed prompt")


_CompletionPart = tuple[str, JsonObject | None]
"""Consecutive text of a choice, and its formatted logprobs."""


class CompletionSerializer(_ChoicesSerializer):
    """Serializes a generation as an OpenAI text completion."""

    chunk_object = "text_completion"

    def __init__(self, generation_id: str, body: CompletionRequest) -> None:
        super().__init__(generation_id, body)
        self._body = body
        self._unsent_echoes = dict[int, str | list[int]]()
        if body.echo:
            prompt_of_each_choice = (prompt for prompt in body.prompts for _ in range(body.n))
            self._unsent_echoes.update(enumerate(prompt_of_each_choice))
        self._prompt_logprobs = defaultdict[int, list[rpc.Logprob]](list)
        self._text_lengths = Counter[int]()
        """Characters sent so far, by choice."""

    def serialize_delta(self, piece: ChoiceDelta) -> bytes:
        return b"".join(self._encode_chunk(piece.choice, *part, None) for part in self._convert_delta(piece))

    def serialize_empty_event(self) -> bytes:
        return self._encode_chunk(self._find_unfinished_choice(), "", None, None)

    def serialize_result(self, end: ChoiceResult) -> bytes:
        self._results.append(end)
        unsent_echo = self._pop_echo(end.choice)  # A choice without any output has not sent its echo yet.
        echo = b"".join(self._encode_chunk(end.choice, text, logprobs, None) for text, logprobs in unsent_echo)
        return echo + self._encode_chunk(end.choice, "", None, end.item["finish_reason"])

    def build_response(self, pieces: Sequence[ChoiceDelta], ends: Sequence[ChoiceResult]) -> JsonObject:
        """Build the non-streaming response from the deltas (`pieces`) and each choice's final result (`ends`)."""
        parts_by_choice = {result.choice: list[_CompletionPart]() for result in ends}  # A part is (text, logprobs).
        for delta in pieces:
            parts_by_choice[delta.choice] += self._convert_delta(delta)
        choices = list[JsonObject]()
        for result in sorted(ends, key=lambda result: result.choice):
            # The echoed prompt comes with a choice's first delta, so a choice without any output still lacks the echo.
            text, logprobs = _join_parts(parts_by_choice[result.choice] + self._pop_echo(result.choice))
            choices.append(_format_completion_choice(result.choice, text, logprobs, result.item["finish_reason"]))
        usage = aggregate_usage(ends, self._n_choices)
        return {**self._common_fields, "object": "text_completion", "choices": choices, "usage": usage}

    def _convert_delta(self, piece: ChoiceDelta) -> list[_CompletionPart]:
        """Record an event, and return the (text, logprobs) parts to send for it.

        Prompt logprobs are only buffered. The first generated text is preceded by the echoed prompt, if requested.
        """
        logprobs = piece.event.get("logprobs", [])
        if piece.event["type"] == "prompt_logprobs":
            self._prompt_logprobs[piece.choice] += logprobs
            return []
        echo = self._pop_echo(piece.choice)
        text = piece.event["text"]
        token_lengths = (len(entry["token"]) for entry in logprobs)
        *token_offsets, _end_offset = accumulate(token_lengths, initial=self._text_lengths[piece.choice])
        self._text_lengths[piece.choice] += len(text)
        return [*echo, (text, _format_completion_logprobs(logprobs, token_offsets))]

    def _pop_echo(self, choice: int) -> list[_CompletionPart]:
        """Return a choice's echoed prompt as one part, or no part if it was already sent or not requested."""
        prompt = self._unsent_echoes.pop(choice, None)
        if prompt is None:
            return []
        scored_tokens = self._prompt_logprobs.pop(choice, [])  # The text and logprob of each token of the prompt.
        client_wants_logprobs = self._body.logprobs is not None
        if client_wants_logprobs or not isinstance(prompt, str):  # A prompt of token IDs needs the tokens' text.
            require_prompt_logprobs(scored_tokens)  # Raises UsageError if the list is empty.
        text = prompt if isinstance(prompt, str) else decode_prompt(scored_tokens)
        self._text_lengths[choice] += len(text)  # The offsets of the generated tokens start after the echo.
        return [(text, _format_prompt_logprobs(text, scored_tokens) if client_wants_logprobs else None)]

    def _encode_chunk(self, choice: int, text: str, logprobs: JsonObject | None, reason: str | None) -> bytes:
        return self._encode_choices([_format_completion_choice(choice, text, logprobs, reason)])


def _format_completion_choice(choice: int, text: str, logprobs: JsonObject | None, reason: str | None) -> JsonObject:
    return {"index": choice, "text": text, "logprobs": logprobs, "finish_reason": reason}


def _join_parts(parts: Sequence[_CompletionPart]) -> _CompletionPart:
    """Concatenate the texts of the parts, and each of their parallel lists of logprobs."""
    logprob_lists = defaultdict[str, list[object]](list)
    for _, logprobs in parts:
        for name, values in (logprobs or {}).items():
            logprob_lists[name] += values
    full_text = "".join(text for text, _ in parts)
    return full_text, dict(logprob_lists) or None


def _format_completion_logprobs(logprobs: Sequence[rpc.Logprob], offsets: list[int]) -> JsonObject | None:
    """Convert logprobs and the character offsets of their tokens to the completions API's parallel lists."""
    if not logprobs:
        return None
    return {
        "tokens": [entry["token"] for entry in logprobs],
        "token_logprobs": [entry["logprob"] for entry in logprobs],
        "top_logprobs": [_map_top_logprobs(entry) for entry in logprobs],
        "text_offset": offsets,
    }


def _format_prompt_logprobs(prompt: str, logprobs: Sequence[rpc.Logprob]) -> JsonObject:
    """Convert the logprobs of an echoed prompt to the completions API's parallel lists."""
    logprob_lists = _format_completion_logprobs(logprobs, offsets=locate_tokens(prompt, logprobs))
    assert logprob_lists is not None, "the caller has checked that `logprobs` is not empty"
    for field in ("token_logprobs", "top_logprobs"):
        logprob_lists[field][0] = None  # Nothing predicts the first token.
    return logprob_lists


def _map_top_logprobs(entry: rpc.Logprob) -> dict[str, float]:
    """Map the candidates and the sampled token to their logprobs. Of candidates with the same text, keep the best."""
    top = dict[str, float]()
    for candidate in (*entry["top_logprobs"], entry):
        top.setdefault(candidate["token"], candidate["logprob"])
    return top


class ImageRequest(GenerationRequest):
    """Request body of `POST /v1/images/generations`. The node validates `size` against its engine."""

    event_name: ClassVar[str] = "image_generation"

    prompt: str = Field(min_length=1, max_length=32_000)
    n: int = Field(default=1, ge=1, le=10)
    size: str | None = None
    steps: int | None = Field(default=None, ge=1, le=200)
    guidance: float | None = Field(default=None, ge=0, le=30)
    seed: Seed = None
    stream: bool = False
    # Unsupported: only the no-op values are accepted.
    response_format: Literal["b64_json"] | None = None
    output_format: Literal["png"] | None = None
    quality: Literal["auto", "standard"] | None = None
    background: Literal["auto"] | None = None
    # Ignored: the engine decides how many partial images to send.
    partial_images: int | None = Field(default=None, ge=0, le=3)
    user: str | None = None

    def to_node_request(self, model: str | None) -> NodeRequest:
        return NodeRequest(rpc.image, [self._build_params(model)])

    def _build_params(self, model: str | None) -> JsonObject:
        return image_params(
            model=model,
            prompt=self.prompt,
            n=self.n,
            size=self.size,
            seed=self.seed,
            steps=self.steps,
            guidance=self.guidance,
        )


MAX_EDIT_IMAGE_BYTES = 6 << 20
"""The node's limit, which the node would report in base64 characters."""


def _as_base64(value: object) -> object:
    """Encode an uploaded file as base64, and pass other values through. Raises ValueError if it is too large."""
    if not isinstance(value, bytes):
        return value
    if len(value) > MAX_EDIT_IMAGE_BYTES:
        raise ValueError(f"the file is larger than {MAX_EDIT_IMAGE_BYTES >> 20} MiB")
    return base64.b64encode(value).decode()


class ImageEditRequest(ImageRequest):
    """Multipart form of `POST /v1/images/edits`, with the image as a file upload."""

    media_type: ClassVar[str] = "multipart/form-data"
    event_name: ClassVar[str] = "image_edit"

    image: Annotated[
        str, BeforeValidator(_as_base64), Field(min_length=1), WithJsonSchema({"type": "string", "format": "binary"})
    ]

    def to_node_request(self, model: str | None) -> NodeRequest:
        return NodeRequest(rpc.image, [self._build_params(model) | image_params(image=self.image)])


class ImageSerializer(ResponseSerializer):
    """Serializes partial and completed images in the OpenAI format."""

    def __init__(self, _generation_id: str, body: ImageRequest) -> None:
        self._event_name = body.event_name
        self._n_partial = 0

    def serialize_delta(self, piece: ChoiceDelta) -> bytes:
        fields: JsonObject = {"b64_json": piece.event["data"], "created_at": now_seconds(), "output_format": "png"}
        fields |= dict.fromkeys(("background", "quality", "size"), "auto")
        if not piece.event["partial"]:
            usage: JsonObject = dict.fromkeys(("input_tokens", "output_tokens", "total_tokens"), 0)  # None are counted.
            usage["input_tokens_details"] = {"image_tokens": 0, "text_tokens": 0}
            return encode_sse({"type": f"{self._event_name}.completed", **fields, "usage": usage})
        index = self._n_partial
        self._n_partial += 1
        return encode_sse({"type": f"{self._event_name}.partial_image", "partial_image_index": index, **fields})

    def serialize_done(self) -> bytes:
        return DONE

    def serialize_error(self, error: ExoError) -> bytes:
        return encode_stream_error(error)

    def build_response(self, pieces: Sequence[ChoiceDelta], _ends: Sequence[ChoiceResult]) -> JsonObject:
        images = {piece.event["number"]: piece.event["data"] for piece in pieces if not piece.event["partial"]}
        return {"created": now_seconds(), "data": [{"b64_json": images[index]} for index in sorted(images)]}
