"""Turn a row into a node request and its outcome into a record, with the request models of `exo serve`."""

import hashlib
import json
import re
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from dataclasses import dataclass
from functools import cache
from typing import ClassVar, NamedTuple, cast

from exo_cli.api import (
    BadStateError,
    ExoError,
    Hint,
    JsonObject,
    UsageError,
    catalog_name,
    chat_options,
    normalize_model_name,
    quote,
    rpc,
    short_schemas,
)
from exo_serve.apis import anthropic, openai
from exo_serve.apis.embeddings import EmbeddingBody, EmbeddingRequest, RerankRequest, merge_results
from exo_serve.apis.openai_responses import ResponseRequest, ResponsesApiSerializer
from exo_serve.batch.rows import UNNAMED_PREFIX, Row, row_error
from exo_serve.generation import ChoiceDelta, ChoiceResult, NodeRequest
from exo_serve.validation import SEED_LIMIT, drop_none, field_error, parse_body


class _ImageEditRequest(openai.ImageEditRequest):
    """In a batch, an edit is JSON and not a form."""

    media_type: ClassVar[str] = "application/json"


CHAT_URL, EMBEDDING_URL, RESPONSES_URL = "/v1/chat/completions", "/v1/embeddings", "/v1/responses"
MESSAGES_URL = "/v1/messages"
Body = (
    openai.ChatRequest
    | openai.CompletionRequest
    | openai.ImageRequest
    | EmbeddingBody
    | ResponseRequest
    | anthropic.MessagesRequest
)
_ENDPOINTS: Mapping[str, tuple[type[Body], str]] = {
    CHAT_URL: (openai.ChatRequest, "completion"),
    "/v1/completions": (openai.CompletionRequest, "completion"),
    RESPONSES_URL: (ResponseRequest, "completion"),
    MESSAGES_URL: (anthropic.MessagesRequest, "completion"),
    EMBEDDING_URL: (EmbeddingRequest, "embedding"),
    "/v1/rerank": (RerankRequest, "rerank"),
    "/v1/images/generations": (openai.ImageRequest, "image"),
    "/v1/images/edits": (_ImageEditRequest, "image_edit"),
}
"""The body type of each URL, and the capability that it needs."""
_SURROGATE = re.compile("[\ud800-\udfff]")
_CONVERSATION_KEYS = (
    "messages", "model", "tools", "tool_choice", "response_format", "reasoning_effort", "stop", "logit_bias",
    "max_completion_tokens", *chat_options.SAMPLING_OPTIONS,
)  # fmt: skip
"""The keys of a row of `messages` that belong to its request. The others are the user's data."""


def suggest_more_room(model: str, context_tokens: int | None, *, is_adopted: bool) -> Hint:
    """Return the remedy for answers that a context of this length cut off, or with None, the token limit."""
    if context_tokens is None:
        return Hint.advice("run it again with a higher --max-tokens; a job with --out repeats only those rows")
    if is_adopted:
        return Hint.advice(f"adopt {model} again with a longer context; a job with --out then repeats only those rows")
    command = f"exo place {quote(model)} --context {2 * context_tokens}"
    return Hint(command, "if the model allows it; a job with --out then repeats only those rows")


def identify_source(source: rpc.AnswerSource) -> str:
    """Return the part of a result's ID that stands for its adopted model, or else for its cache precision."""
    if name := source["adopted_model"]:
        return f"via{hashlib.sha256(name.encode()).hexdigest()[:8]}"
    return f"kv{source['kv_bits'] or 16}"


def select_pinned(weights: Iterable[str]) -> list[str]:
    """Return the weights that a digest or commit identifies. The others have only a name, and may equal any of them."""
    return [each for each in weights if not re.search(r"@(\+|$)", each)]


class ServedModel(NamedTuple):
    """What a model's name stands for during a job. `preset` is empty unless it names one."""

    name: str
    weights: list[str]
    preset: JsonObject
    sources: Sequence[rpc.AnswerSource] = ()
    adopted_digests: Sequence[str] = ()

    @property
    def has_known_weights(self) -> bool:
        if self.adopted_digests and len(self.adopted_digests) == len(self.sources):
            return True
        return bool(select_pinned(self.weights))

    @property
    def identifying_weights(self) -> list[str]:
        """The weights that are part of a row's key."""
        return select_pinned(self.weights) or self.weights

    @property
    def tags(self) -> set[str]:
        """The parts of a result's ID that stand for what its Ollama tags point to."""
        return {f"tag{hashlib.sha256(ascii(digest).encode()).hexdigest()[:8]}" for digest in self.adopted_digests}

    @property
    def target(self) -> str:
        """The name to route to. The job applies a preset itself, so that editing it cannot affect running rows."""
        return self.preset.get("adapter") or self.preset.get("from") or self.name


class RowRequest(NamedTuple):
    """A row's request.

    Attributes:
        defaults: The node parameters from the command's options, for what `body` leaves open.
        custom_id: Set for a batch API's request, whose record has OpenAI's format.
    """

    url: str
    body: JsonObject
    defaults: JsonObject
    custom_id: str | None
    row: Row

    @property
    def capability(self) -> str:
        _, capability = _ENDPOINTS[self.url]
        return "vision" if self.row.image_digest else capability

    @property
    def route(self) -> tuple[str, str]:
        """The model, and the capability that it needs."""
        return self.body["model"], self.capability

    @property
    def sort_key(self) -> str:
        """The prompt's parts as text, in prompt order, so that sorting puts rows with a shared prefix together."""
        names = ("instructions", "input") if self.url == RESPONSES_URL else ("messages", "prompt")
        return json.dumps([self.body.get(name) for name in ("tools", *names)])

    def parse(self) -> Body:
        """Validate the body. Raises UsageError."""
        body_type, _ = _ENDPOINTS[self.url]
        body = parse_body(json.dumps(self.body).encode(), body_type)
        if isinstance(body, ResponseRequest) and (
            body.previous_response_id or any(item.type == "item_reference" for item in body.items)
        ):
            raise field_error("input", "must have the whole conversation, because a batch stores no responses")
        return body

    def to_node_request(self, preset: JsonObject, body: Body | None = None) -> NodeRequest:
        """Convert the body. What it leaves open comes from the options, then the preset. Raises UsageError."""
        if self.row.prompt and self.url == CHAT_URL:  # Parsing would take most of the time before a large job starts.
            messages = [
                {**message, "content": _SURROGATE.sub("\ufffd", message["content"])}
                for message in self.body["messages"]
            ]
            request = NodeRequest(rpc.chat, [{"messages": messages}])
        else:
            request = (body or self.parse()).to_node_request(self.body["model"])
        if request.method != rpc.chat:
            return NodeRequest(request.method, [{**self.defaults, **choice} for choice in request.choices])
        limit_names = ("max_tokens", "max_completion_tokens", "max_output_tokens")
        has_own_limit = any(self.body.get(name) is not None for name in limit_names)
        command_sampling = self.defaults["sampling"]
        choices = list[JsonObject]()
        for index, choice in enumerate(request.choices):
            params: JsonObject = {}
            for source in ({name: preset.get(name) for name in ("stop", "logit_bias")}, self.defaults, choice):
                params |= {name: value for name, value in source.items() if value not in (None, [])}
            sampling = (preset.get("sampling") or {}) | command_sampling | params["sampling"]
            if not has_own_limit and "max_tokens" in command_sampling:  # The option overrides an API's default.
                sampling["max_tokens"] = command_sampling["max_tokens"]
            if "seed" in sampling and self.body.get("seed") is None:  # With one seed, all choices would be equal.
                sampling["seed"] = (sampling["seed"] + index) % SEED_LIMIT
            if not params.get("raw"):
                params["messages"] = short_schemas.add_instruction(params["messages"], params)
                params["messages"] = _insert_preset_messages(params["messages"], preset)
            choices.append(params | {"sampling": sampling})
        return NodeRequest(request.method, choices)

    def identify(self, request: NodeRequest, weights: list[str]) -> str:
        """Return what determines the result, apart from the token limit. Nested keys keep the order the model sees."""
        is_chat = request.method == rpc.chat
        choices = []
        defaults = {name: value for name, value in self.defaults.items() if name != "truncate"}  # It only mends rows.
        for choice in request.choices if is_chat else [defaults | self.body]:
            params = {**choice, **cast("JsonObject", choice.get("sampling", {}))}
            for name in ("model", "user", "user_id", "sampling", "max_tokens"):
                params.pop(name, None)
            choices.append(sorted(params.items()))
        response_options = [self.body.get(name) for name in ("echo", "include", "thinking")]
        if self.row.image_digest:
            choices.append([("image", self.row.image_digest)])
        return json.dumps([weights, self.url, self.custom_id is None, choices, response_options])

    def identify_as_legacy(self) -> str:
        """Return what exo 0.5.0 hashed. It dropped the columns without a name."""
        fields = None
        if self.custom_id is None:
            fields = {name: value for name, value in self.row.fields.items() if not name.startswith(UNNAMED_PREFIX)}
        return json.dumps([self.url, self.body, self.defaults, self.custom_id, fields], sort_keys=True)

    def describe(self, result: JsonObject) -> list[tuple[str, object]]:
        """Return the labeled parts of the prompt and its result, for a person to read."""
        parts = list[tuple[str, object]]()
        if not self.row.problem:
            parts += [(name, self.body.get(name)) for name in ("instructions", "query", "prompt", "input")]
            if self.url in (CHAT_URL, MESSAGES_URL):
                messages = cast("list[JsonObject]", self.to_node_request({}).choices[0]["messages"])
                parts += [(message["role"], message.get("content")) for message in messages]
        if self.row.image_digest:
            parts.append(("image", self.row.file))
        match result:
            case {"error": {"message": message}}:
                parts.append(("error", message))
            case {"response": {"body": {"choices": [{"message": {"content": str(answer)}}]}} | {"body": answer}}:
                parts.append(("answer", answer))
            case _:
                parts.append(("reasoning", result.get("reasoning")))
                parts.append(("answer", result.get("tool_calls") or result["output"]))
        return [(label, value) for label, value in parts if value is not None]

    def format_result(self, key: str, body: Body, deltas: list[ChoiceDelta], ends: list[ChoiceResult]) -> JsonObject:
        """Build the result of a finished row: in OpenAI's batch format if it has a `custom_id`, else flat.

        Raises BadStateError if an answer is missing or was cut for a loop, or a flat result's answer was truncated and
        is unusable.
        """
        if any(end.item.get("cut_by") == "loop" for end in ends):
            hint = Hint.advice("give these rows a job of their own, with another --seed or --repetition-penalty 1.1")
            raise BadStateError("the answer fell into a repetition loop", hint, code="truncated")
        for end in ends:
            if end.item.get("is_empty"):
                raise self._explain_empty_answer(end.item)
        response = _build_response(key, body, deltas, ends)
        if self.custom_id is not None:
            return {"id": key, "response": {"status_code": 200, "request_id": key, "body": response}, "error": None}
        if isinstance(body, EmbeddingRequest):
            # Nine digits identify a float32; the json module would print 17.
            vector = [float(f"{value:.9g}") for value in response["data"][0]["embedding"]]
            reason = "length" if "truncated" in response else "stop"
            return {"id": key, "output": vector, "finish_reason": reason, "error": None}
        message = response["choices"][0]["message"]
        reason = response["choices"][0]["finish_reason"]
        is_structured = {"json_schema", "response_format", "tools"} & {*self.defaults, *self.body}
        # Truncated prose is still usable, unlike truncated JSON, a truncated tool call or no text at all.
        if reason == "length" and (is_structured or not message["content"]):
            raise self._explain_truncation(ends[0].item)
        details = drop_none(reasoning=message.get("reasoning_content"), tool_calls=message.get("tool_calls"))
        answer = {"output": message["content"], **details, "finish_reason": reason, "usage": response["usage"]}
        return {"id": key, **answer, "error": None}

    def _explain_empty_answer(self, item: rpc.Generation) -> BadStateError:
        if item["finish_reason"] == "length":
            return self._explain_truncation(item)
        hint = Hint.advice("reword these rows, and run the same command again")
        return BadStateError(item["usage"]["warning"], hint, code="no_answer")

    def _explain_truncation(self, item: rpc.Generation) -> BadStateError:
        context_tokens = item["source"]["context_tokens"] if item.get("cut_by") == "context" else None
        cause = "context" if context_tokens else "token limit"
        is_adopted = bool(context_tokens and item["source"]["adopted_model"])
        hint = suggest_more_room(self.body["model"], context_tokens, is_adopted=is_adopted)
        return BadStateError(f"the {cause} cut off the answer", hint, code="truncated")

    def fill_echoed_fields(self, result: JsonObject) -> JsonObject:
        """Return a result with this row's values of the fields that a response repeats. They are not in the key."""
        if not result.get("response"):
            return result
        response = result["response"]["body"]
        if self.url == RESPONSES_URL:
            serializer = ResponsesApiSerializer(result["id"], cast("ResponseRequest", self.parse()))
            response = serializer.rebuild_response(response)
        elif "model" in response:
            response = response | {"model": self.body["model"]}
        return result | {"response": result["response"] | {"body": response}}

    def format_failure(self, key: str, error: ExoError) -> JsonObject:
        failure = {"code": error.code, "message": error.message}
        if self.custom_id is not None:
            return {"id": key, "response": None, "error": failure}
        return {"id": key, "output": None, "finish_reason": "error", "error": failure}


def get_token_limit(request: NodeRequest) -> int:
    """Return the most tokens that a choice may generate, or 0 for no limit."""
    match request.choices:
        case [{"sampling": {"max_tokens": int(limit)}}, *_]:
            return min(limit, chat_options.WHOLE_CONTEXT)
        case _:
            return 0


def _insert_preset_messages(messages: list[JsonObject], preset: JsonObject) -> list[JsonObject]:
    """Insert a preset's messages as a node does: after the row's own system prompt, which replaces the preset's."""
    inserted = [{"role": "system", "content": preset["system"]}] if preset.get("system") else []
    inserted += preset.get("messages", ())
    is_system = [message["role"] in ("system", "developer") for message in messages]
    if any(is_system):
        inserted = [message for message in inserted if message["role"] != "system"]
    start = [*is_system, False].index(False)
    return [*messages[:start], *inserted, *messages[start:]]


def _build_response(key: str, body: Body, deltas: list[ChoiceDelta], ends: list[ChoiceResult]) -> JsonObject:
    """Build the API's response, without the time and the cache hits, which differ between runs."""
    match body:
        case EmbeddingBody():
            merged = merge_results(key, ends, seconds=0)
            return body.build_response(merged) | drop_none(truncated=merged.truncated or None)
        case ResponseRequest():
            response = ResponsesApiSerializer(key, body).build_response(deltas, ends)
            response["usage"]["input_tokens_details"]["cached_tokens"] = 0  # OpenAI's clients require the key.
            return response | {"created_at": 0, "completed_at": 0 if response["completed_at"] else None}
        case anthropic.MessagesRequest():
            response = anthropic.MessageSerializer(key, body).build_response(deltas, ends)
            response["usage"]["input_tokens"] += response["usage"].pop("cache_read_input_tokens")
            return response
        case openai.ImageRequest():
            return openai.ImageSerializer(key, body).build_response(deltas, ends) | {"created": 0}
        case openai.ChatRequest():
            response = openai.ChatSerializer(key, body).build_response(deltas, ends)
        case openai.CompletionRequest():
            response = openai.CompletionSerializer(key, body).build_response(deltas, ends)
    del response["usage"]["prompt_tokens_details"]
    return response | {"created": 0}


@cache
def _shorten_model_name(name: str) -> str:
    return catalog_name(normalize_model_name(name))


def _omit_options(params: JsonObject, keys: Set[str]) -> JsonObject:
    sampling = {key: value for key, value in params["sampling"].items() if key not in keys}
    return {key: value for key, value in params.items() if key not in keys} | {"sampling": sampling}


@dataclass(frozen=True, slots=True)
class RequestBuilder:
    """Builds each row's request from the command's options that affect the results."""

    model: str | None
    find_default_model: Callable[[], str]
    embeds: bool
    system: str | None
    chat_defaults: JsonObject
    embedding_defaults: JsonObject
    list_overridden: Callable[[str], Set[str]] = lambda _model: frozenset()
    """Returns the options from the config that a model's preset overrides."""

    def list_properties(self) -> list[str]:
        """Return the top-level properties of the schema."""
        match json.loads(self.chat_defaults.get("json_schema", "{}")):
            case {"properties": dict(properties)} if not self.embeds:
                return list(properties)
            case _:
                return []

    def build(self, row: Row) -> RowRequest:
        """Build a row's request. Raises BadDataError if it is invalid, and UsageError if no model is named."""
        if self.embeds and row.image_digest:
            row = row._replace(problem="a picture cannot be embedded")
        if row.problem:
            return RowRequest(CHAT_URL, {"model": ""}, {}, None, row)
        url, body, custom_id = self._unpack(row)
        name = self.model or body.get("model")
        model = _shorten_model_name(name) if name and isinstance(name, str) else self.find_default_model()
        overridden = self.list_overridden(model)
        body = {**body, "model": model}
        if "system" not in overridden:
            body |= self._build_system_override(url, body)
        body.pop("stream", None)
        _, capability = _ENDPOINTS[url]
        chat_defaults = _omit_options(self.chat_defaults, overridden) if overridden else self.chat_defaults
        defaults = {"completion": chat_defaults, "embedding": self.embedding_defaults}.get(capability, {})
        request = RowRequest(url, body, defaults, custom_id, row)
        if row.prompt is None:  # A body that was built from a prompt is always valid.
            try:
                request.to_node_request({})
            except UsageError as error:
                raise row_error(row.file, row.line, error.message) from None
        return request

    def _unpack(self, row: Row) -> tuple[str, JsonObject, str | None]:
        """Return a row's URL, body and custom ID. Raises BadDataError."""
        url = EMBEDDING_URL if self.embeds else CHAT_URL
        if row.prompt:
            body: JsonObject = {"messages": [{"role": "user", "content": row.prompt}]}
            return url, {"input": row.prompt} if self.embeds else body, None
        match row.fields:
            case {"body": dict(body)}:  # Azure's URLs have no version.
                url = "/v1/" + str(row.fields.get("url", url)).strip("/").removeprefix("v1/")
            case {"messages": list()}:
                return url, drop_none(**{name: row.fields.get(name) for name in _CONVERSATION_KEYS}), None
            case _:
                url, body = MESSAGES_URL, row.fields["params"]
        if not isinstance(row.fields.get("custom_id"), str):
            raise row_error(row.file, row.line, "custom_id: a string is required")
        if url not in _ENDPOINTS:
            raise row_error(row.file, row.line, f"url: expected one of {', '.join(_ENDPOINTS)}")
        match body:
            case {"images": [{"image_url": str(image_url)}]} if image_url.startswith("data:"):
                body = {key: value for key, value in body.items() if key != "images"}
                body["image"] = image_url.partition(",")[2]
        return url, body, row.fields["custom_id"]

    def _build_system_override(self, url: str, body: JsonObject) -> JsonObject:
        """Return the field that gives a conversation `--system`, or {} if it has its own system prompt."""
        turns = body.get("input" if url == RESPONSES_URL else "messages")
        match turns:
            case [{"role": "system" | "developer"}, *_]:
                return {}
            case _ if self.system and url == RESPONSES_URL:
                return {"instructions": body.get("instructions") or self.system}
            case _ if self.system and url == MESSAGES_URL:
                return {"system": body.get("system") or self.system}
            case [_, *_] if self.system:
                return {"messages": [{"role": "system", "content": self.system}, *cast("list[object]", turns)]}
            case _:
                return {}
