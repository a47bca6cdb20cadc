"""Strict parsing of JSON bodies, multipart forms and query strings.

An unsupported field is rejected by name instead of ignored, unless its value would have no effect.
"""

import re
from collections.abc import Mapping, Sequence
from email.message import Message
from email.parser import BytesParser
from email.policy import HTTP
from typing import Annotated, Any, ClassVar, Literal, TypeVar, cast

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, ValidationError, WithJsonSchema

from exo_cli.api import UsageError


def parse_multipart_form(data: bytes, content_type: str) -> dict[str, str | bytes]:
    """Parse a multipart form into its fields: bytes for files, strings otherwise.

    Raises:
        UsageError: the body is not valid multipart/form-data.
    """
    if not content_type.lower().startswith("multipart/form-data"):
        raise UsageError("request body must be multipart/form-data")
    head = f"Content-Type: {content_type}\r\n\r\n".encode("latin-1", "replace")
    form = BytesParser(policy=HTTP).parsebytes(head + data)
    if not form.is_multipart() or form.defects:
        raise UsageError("invalid multipart form: missing or malformed boundary")
    return dict(_parse_form_field(part) for part in cast("list[Message]", form.get_payload()))


def _parse_form_field(part: Message) -> tuple[str, str | bytes]:
    name = part.get_param("name", header="content-disposition")
    data = part.get_payload(decode=True)
    if not isinstance(name, str) or not isinstance(data, bytes):
        raise UsageError("invalid multipart form: a part has no name")
    try:
        return name, data if part.get_filename() is not None else data.decode()
    except UnicodeDecodeError:
        raise UsageError(f"{name}: invalid UTF-8") from None


Body = TypeVar("Body", bound="RequestModel")
MAX_CHOICES = 8
# Matches the union branch labels that pydantic puts between field names in an error location.
_UNION_BRANCH_PATTERN = re.compile(r"str$|constrained-str$|list\[")
SEED_LIMIT = 1 << 32
"""Exclusive upper bound for seeds."""


class RequestModel(BaseModel):
    """Base class for request models: strict types and no unknown fields."""

    model_config = ConfigDict(extra="forbid", frozen=True, strict=True)
    media_type: ClassVar[str] = "application/json"


class TextPart(RequestModel):
    """A text part of a message."""

    type: Literal["text", "input_text", "output_text"]
    text: str


def _require_false(value: bool) -> bool:
    if value:
        raise ValueError("should be false")
    return value


AlwaysFalse = Annotated[bool, AfterValidator(_require_false), WithJsonSchema({"const": False})]
Zero = Annotated[float, Field(ge=0, le=0)]
Content = str | list[TextPart]
Penalty = Annotated[float, Field(ge=-2, le=2)]
Temperature = Annotated[float, Field(ge=0, le=10)]
Probability = Annotated[float, Field(ge=0, le=1)]
Seed = Annotated[int, Field(ge=0, lt=SEED_LIMIT)]
Count = Annotated[int, Field(ge=1)]
Stop = Annotated[str, Field(min_length=1, max_length=256)]
Stops = Stop | Annotated[list[Stop], Field(max_length=16)]


def parse_body(data: bytes, body_type: type[Body], content_type: str = "") -> Body:
    """Parse and validate a request body.

    Raises:
        UsageError: the body is invalid; `details["param"]` names the offending field.
    """
    try:
        if body_type.media_type == "application/json":
            return body_type.model_validate_json(data)
        return body_type.model_validate(parse_multipart_form(data, content_type), strict=False)
    except ValidationError as error:
        raise _to_usage_error(error) from None


def parse_query(query: Mapping[str, str], query_type: type[Body]) -> Body:
    """Validate query parameters. Raises UsageError like `parse_body`."""
    try:
        return query_type.model_validate(query, strict=False)
    except ValidationError as error:
        raise _to_usage_error(error) from None


def _to_usage_error(error: ValidationError) -> UsageError:
    errors = error.errors(include_url=False, include_input=False)
    # For a `str | list` field, report the error inside the list instead of "not a string".
    first = next((detail for detail in errors if detail["type"] != "string_type"), errors[0])
    param = ".".join(str(part) for part in first["loc"] if not _UNION_BRANCH_PATTERN.match(str(part)))
    reason = "unknown field" if first["type"] == "extra_forbidden" else _normalize_error_message(first["msg"])
    return UsageError(f"{param or 'request body'}: {reason}", details={"param": param or None})


def flatten_content(content: str | Sequence[TextPart] | None) -> str:
    """Join a message's content parts into one string."""
    if content is None or isinstance(content, str):
        return content or ""
    return "".join(part.text for part in content)


def normalize_stops(stops: Stops | None) -> list[str]:
    """Return the stop sequences as a list."""
    return [stops] if isinstance(stops, str) else stops or []


def drop_none(**fields: Any) -> dict[str, Any]:
    """Return the fields that are not None, so the node applies its defaults to the rest."""
    return {name: value for name, value in fields.items() if value is not None}


def build_sampling_params(temperature: float | None, top_p: float | None) -> dict[str, Any]:
    """Build the node's sampling parameters. `top_p=0` means greedy decoding and maps to temperature 0."""
    return {"temperature": 0.0} if top_p == 0 else drop_none(temperature=temperature, top_p=top_p)


def _normalize_error_message(message: str) -> str:
    message = message.removeprefix("Value error, ").replace("Input should", "should")
    return message[:1].lower() + message[1:]
