"""Parse and validate request bodies and query strings.

Clients add fields with every release, so unknown fields are ignored and null means absent. An unsupported field that
would constrain the answer is rejected by name.
"""

import logging
import re
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, cast, get_args

from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    GetCoreSchemaHandler,
    GetJsonSchemaHandler,
    ValidationError,
    create_model,
    model_validator,
)
from pydantic.json_schema import JsonSchemaValue
from pydantic_core import ErrorDetails, core_schema

from exo_cli.api import JsonObject, UsageError, chat_options, quote, rpc
from exo_serve.multipart import parse_multipart_form

MAX_CHOICES = 128
# Matches the union branch labels that pydantic puts between field names in an error location.
_UNION_BRANCH_PATTERN = re.compile(r"(constrained-)?(str|int|float|bool)$|[a-z-]+\[|[A-Z]")
SEED_LIMIT = 1 << 32
"""Exclusive upper bound for seeds."""
MAX_WARNINGS = 1024
_LOG = logging.getLogger(__name__)
_warned = set[tuple[str, str]]()

RESEND_HISTORY = "conversations are not stored; resend the full history with each request"
_SURROGATE = re.compile(rb"\\u[dD][89a-fA-F]")
_ESCAPE = re.compile(rb"\\(?:\\|ud[89ab][0-9a-f]{2}\\ud[c-f][0-9a-f]{2}|(ud[89a-f][0-9a-f]{2}))", re.IGNORECASE)
"""Matches an escaped backslash or surrogate pair, and captures a lone surrogate."""
_UNSUPPORTED_CONSTRAINTS = {
    **dict.fromkeys(("previous_response_id", "conversation"), RESEND_HISTORY),
    **dict.fromkeys(
        ("web_search_options", "search_parameters", "enable_search", "mcp_servers", "data_sources"),
        "hosted tools are not supported; define a function that the client runs",
    ),
    "documents": "not supported; put them in a message, or in chat_template_kwargs if the template reads them",
    "prompt_logprobs": "not supported; use echo with logprobs on /v1/completions",
    "lora": "not supported; ask for a model that was placed with its adapter",
    **dict.fromkeys(("functions", "function_call"), "not supported; use tools and tool_choice"),
    **dict.fromkeys(
        (
            *("response_format", "output_format", "json_schema", "structured_outputs", "grammar", "regex", "ebnf"),
            *("guided_json", "guided_regex", "guided_choice", "guided_grammar", "format"),
        ),
        "not supported; use this API's own field for a JSON schema",
    ),
    **dict.fromkeys(
        (
            *("stop", "stop_sequences", "stop_token_ids", "ignore_eos", "min_tokens"),
            *("max_tokens", "max_completion_tokens", "max_output_tokens", "max_new_tokens", "n_predict"),
            *("logit_bias", "allowed_token_ids", "bad_words", "logprobs", "top_logprobs"),
            *("messages", "prompt", "system", "instructions", "suffix", "chat_template", "tools", "images"),
            *("audio", "background", "mask", "prompt_embeds", "input_prefix", "input_suffix"),
        ),
        "not supported on this endpoint",
    ),
}
"""Maps each field that would constrain the answer to the error for an endpoint that does not declare it."""


def warn_ignored(kind: str, name: str) -> None:
    """Log once that part of a request was ignored. Names come from clients, so their size and number are bounded."""
    key = (kind, name[:64])
    if key not in _warned and len(_warned) < MAX_WARNINGS:
        _warned.add(key)
        _LOG.warning("warning: ignoring %s %a", *key)


def field_error(param: str, reason: str) -> UsageError:
    """Build the error for an invalid or unsupported field."""
    return UsageError(f"{param or 'request body'}: {reason}", details={"param": param or None})


def quote_model(name: str) -> str:
    """Quote a request's model for a hint. No model's name starts with a dash, which would read as an option."""
    return quote(name) if name and not name.startswith("-") else "MODEL"


def _allow_null(schema: dict[str, Any]) -> None:
    null = {"type": "null"}
    for name, field in schema["properties"].items():
        is_optional = name not in schema.get("required", ())
        accepts_null = null in field.get("anyOf", ())
        if is_optional and not accepts_null:
            schema["properties"][name] = {"anyOf": [field, null]}


def _stop_at_first_error(schema: object) -> None:
    """Make each list and dict in a core schema fail fast. An error per item takes far more memory than the body."""
    if isinstance(schema, dict):
        if schema.get("type") in ("list", "dict"):
            schema["fail_fast"] = True
        schema = list(schema.values())
    if isinstance(schema, list | tuple):
        for child in schema:
            _stop_at_first_error(child)


class RequestModel(BaseModel):
    """Base class for request models: types are strict, null means absent, and unknown fields are logged."""

    model_config = ConfigDict(extra="allow", frozen=True, strict=True, json_schema_extra=_allow_null)
    media_type: ClassVar[str] = "application/json"

    @classmethod
    def __get_pydantic_core_schema__(cls, source: Any, handler: GetCoreSchemaHandler, /) -> core_schema.CoreSchema:
        schema = handler(source)
        _stop_at_first_error(handler.resolve_ref_schema(schema))
        return schema

    @model_validator(mode="before")
    @classmethod
    def _drop_nulls(cls, data: object) -> object:
        return drop_none(**data) if isinstance(data, dict) else data

    def model_post_init(self, _context: object, /) -> None:
        for name in self.model_extra or ():
            warn_ignored("unknown field", name)


def _takes_effect(name: str, value: object) -> bool:
    """Return whether a field's value asks for something, as opposed to being empty, zero, false or the default."""
    if name == "web_search_options" and isinstance(value, dict):  # Even {} turns search on.
        return True
    if name == "prompt_logprobs" and value == 0:  # Even 0 asks for log probabilities, but False also equals 0.
        return value is not False
    return bool(value) and value != -1  # -1 selects the default.


class GenerationRequest(RequestModel):
    """Base class for the body of an inference request."""

    model: str

    def model_post_init(self, context: object, /) -> None:
        """Raise UsageError for an unknown field that would constrain the answer."""
        for name, value in (self.model_extra or {}).items():
            if name in _UNSUPPORTED_CONSTRAINTS and _takes_effect(name, value):
                raise field_error(name, _UNSUPPORTED_CONSTRAINTS[name])
            match name, value:
                # A JSON format, nested as in the Responses or Anthropic API.
                case "text" | "output_config", {"format": {"type": "json_object" | "json_schema"}}:
                    raise field_error(f"{name}.format", _UNSUPPORTED_CONSTRAINTS["format"])
                case _:
                    pass
        super().model_post_init(context)


class OpaqueItem(RequestModel):
    """A content part, input item or tool of any other type."""

    type: str

    def model_post_init(self, _context: object, /) -> None:
        """Log nothing: a skipped item is reported by its type."""


class ByType:
    """Annotates a union of request models that is discriminated by `type`.

    Unlike with pydantic's discriminator, a missing type selects the first member and an unknown type the last.
    """

    def __get_pydantic_core_schema__(self, union: Any, handler: GetCoreSchemaHandler) -> core_schema.CoreSchema:
        """Build a tagged union, so that validation errors come only from the member that `type` selects."""
        members = get_args(union)
        # Each union lists first the member for a missing `type`, and last the member for an unknown `type`.
        default_member, catch_all_member = members[0], members[-1]
        names_by_tag = dict[str, str]()
        for member in members:
            for tag in get_args(member.model_fields["type"].annotation):
                names_by_tag[tag] = member.__name__

        def select_member(value: object) -> str:
            tag = value.get("type") if isinstance(value, dict) else getattr(value, "type", None)
            if not isinstance(tag, str):
                return str(default_member.__name__)
            return names_by_tag.get(tag, str(catch_all_member.__name__))

        schemas = {member.__name__: handler.generate_schema(member) for member in members}
        return core_schema.tagged_union_schema(schemas, select_member)

    def __get_pydantic_json_schema__(
        self, schema: core_schema.CoreSchema, handler: GetJsonSchemaHandler
    ) -> JsonSchemaValue:
        """Use `anyOf`, because the last member may overlap the others."""
        return {"anyOf": handler(schema)["oneOf"]}


_WHOLE_FLOATS = BeforeValidator(lambda value: int(value) if isinstance(value, float) and value.is_integer() else value)
Integer = Annotated[int, _WHOLE_FLOATS]
Limit = Annotated[
    Annotated[int, Field(ge=-1), _WHOLE_FLOATS] | None, AfterValidator(lambda value: None if value == -1 else value)
]
"""A count, where -1 selects the default."""
Seed = Annotated[Integer | None, AfterValidator(lambda seed: None if seed in {None, -1} else seed % SEED_LIMIT)]
"""Any integer, reduced to the node's range. -1 selects a random seed."""
Penalty = Annotated[float, Field(ge=-2, le=2)]
Temperature = Annotated[float, Field(ge=0, le=10)]
Probability = Annotated[float, Field(ge=0, le=1)]
Stop = Annotated[str, Field(max_length=1024)]
Stops = Stop | Annotated[list[Stop], Field(max_length=256)]

_COMMON_SAMPLING: dict[str, Any] = {
    key: (option.value_type | None, Field(None, ge=option.minimum, gt=option.exclusive_minimum, le=option.maximum))
    for key, option in chat_options.SAMPLING_OPTIONS.items()
    if option.ollama_name is None
}
if TYPE_CHECKING:  # mypy cannot subclass a computed class.
    _DeclaredSampling = RequestModel
else:
    _DeclaredSampling = create_model("DeclaredSampling", __base__=RequestModel, **_COMMON_SAMPLING)


class CommonSampling(_DeclaredSampling):
    """The sampling options that OpenAI's and Ollama's APIs both name as exo does. Some take special values."""

    temperature: Temperature | None = None
    top_p: Probability | None = None
    top_k: Limit = None
    seed: Seed = None

    def build_common_sampling(self) -> JsonObject:
        """Return the node's sampling parameters for the fields that are set."""
        sampling = drop_none(**{key: getattr(self, key) for key in _COMMON_SAMPLING if key != "top_p"})
        return sampling | build_sampling_params(self.temperature, self.top_p)


def parse_body[Body: RequestModel](data: bytes, body_type: type[Body], content_type: str = "") -> Body:
    """Parse and validate a request body.

    Raises:
        UsageError: the body is invalid; `details["param"]` names the offending field.
    """
    try:
        if body_type.media_type == "application/json":
            return body_type.model_validate_json(_replace_lone_surrogates(data))
        return body_type.model_validate(parse_multipart_form(data, content_type), strict=False)
    except ValidationError as error:
        raise _to_usage_error(error) from None


def _replace_lone_surrogates(data: bytes) -> bytes:
    """Replace unpaired surrogates with U+FFFD. JavaScript clients send them when they cut a string inside an emoji."""
    if not _SURROGATE.search(data):
        return data
    repaired = bytearray(data)  # `re.sub` would allocate an object per escape.
    for match in _ESCAPE.finditer(data):
        if match[1]:
            repaired[match.start() : match.end()] = rb"\ufffd"
    return bytes(repaired)


def parse_query[Body: RequestModel](query: Sequence[tuple[str, str]], query_type: type[Body]) -> Body:
    """Parse a query string. A repeated parameter takes its last value, but all must be valid. Raises UsageError."""
    last_values = dict(query)
    try:
        parsed = query_type.model_validate(last_values, strict=False)
        for name, value in query:
            if value != last_values[name]:  # An overridden value is validated in place of the last one.
                query_type.model_validate(last_values | {name: value}, strict=False)
    except ValidationError as error:
        raise _to_usage_error(error) from None
    return parsed


def _to_usage_error(error: ValidationError) -> UsageError:
    """Convert pydantic's errors to one message about the first invalid top-level field."""
    errors = error.errors(include_url=False, include_input=False)
    first_field = errors[0]["loc"][:1]  # Empty if the error is about the whole body.
    field_errors = [detail for detail in errors if detail["loc"][:1] == first_field]
    best_match = max(field_errors, key=_rank_specificity)  # A union has one error per branch.
    location = [str(part) for part in best_match["loc"]]
    param = ".".join(part for part in location if not _UNION_BRANCH_PATTERN.match(part))
    message = best_match["msg"].removeprefix("Value error, ").replace("Input should", "should")
    return field_error(param, message[:1].lower() + message[1:])


def _rank_specificity(error: ErrorDetails) -> tuple[int, bool]:
    """Rank a deeper error higher, and on a tie a bad value above a wrong type."""
    is_wrong_type = error["type"].endswith("_type")
    return len(error["loc"]), not is_wrong_type


def normalize_stops(stops: Stops | None) -> list[str]:
    """Return the non-empty stop sequences as a list."""
    if isinstance(stops, str):
        stops = [stops]
    return [stop for stop in stops or () if stop]


def drop_none(**fields: Any) -> dict[str, Any]:
    """Return the fields that are not None, so the node applies its defaults to the rest."""
    return {name: value for name, value in fields.items() if value is not None}


def _dropping_none[**Keywords](_keys: Callable[Keywords, object]) -> Callable[Keywords, JsonObject]:
    """Return `drop_none` with the signature of a TypedDict, so that mypy checks the keys."""
    return cast("Callable[Keywords, JsonObject]", drop_none)


chat_params = _dropping_none(rpc.ChatRequest)
embedding_params = _dropping_none(rpc.EmbeddingRequest)
image_params = _dropping_none(rpc.ImageRequest)


def build_sampling_params(temperature: float | None, top_p: float | None) -> dict[str, Any]:
    """Build the node's sampling parameters. `top_p=0` means greedy decoding and maps to temperature 0."""
    return {"temperature": 0.0} if top_p == 0 else drop_none(temperature=temperature, top_p=top_p)
