"""What a request asks, judged at the door: one object with the fields that its API has, no other.

A field that we have no answer to is refused by name rather than passed over, unless it holds what does nothing anyway.

Forms with files (multipart/form-data), as browsers and clients of image APIs send them.
"""

import re
from collections.abc import Mapping, Sequence
from email.message import Message
from email.parser import BytesParser
from email.policy import HTTP
from typing import Annotated, Any, ClassVar, Literal, TypeVar, cast

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, ValidationError, WithJsonSchema

from exo_cli.api import UsageError


def fields_of(data: bytes, content_type: str) -> dict[str, str | bytes]:
    """The fields of a form: text, or bytes where they are a file.

    Raises:
        UsageError: it is no such form.
    """
    if not content_type.lower().startswith("multipart/form-data"):
        raise UsageError("the body has to be a form (multipart/form-data)")
    head = f"Content-Type: {content_type}\r\n\r\n".encode("latin-1", "replace")
    form = BytesParser(policy=HTTP).parsebytes(head + data)
    if not form.is_multipart() or form.defects:
        raise UsageError("the form cannot be read: its parts do not end where they should")
    return dict(_field(part) for part in cast("list[Message]", form.get_payload()))


def _field(part: Message) -> tuple[str, str | bytes]:
    name = part.get_param("name", header="content-disposition")
    data = part.get_payload(decode=True)
    if not isinstance(name, str) or not isinstance(data, bytes):
        raise UsageError("the form cannot be read: a part has no name")
    try:
        return name, data if part.get_filename() is not None else data.decode()
    except UnicodeDecodeError:
        raise UsageError(f"{name}: no UTF-8") from None


Body = TypeVar("Body", bound="Asking")
CHOICES_AT_MOST = 8
# What stands in the place of a fault besides names: which of several kinds was tried.
_IS_KIND = re.compile(r"str$|constrained-str$|list\[")
SEEDS = 1 << 32
"""Seeds are below."""


class Asking(BaseModel):
    """The body of a request."""

    model_config = ConfigDict(extra="forbid", frozen=True, strict=True)
    media_type: ClassVar[str] = "application/json"


class TextPart(Asking):
    """A part of a message that is text."""

    type: Literal["text", "input_text", "output_text"]
    text: str


def _is_off(value: bool) -> bool:
    if value:
        raise ValueError("should be false")
    return value


Off = Annotated[bool, AfterValidator(_is_off), WithJsonSchema({"const": False})]
Zero = Annotated[float, Field(ge=0, le=0)]
Content = str | list[TextPart]
Penalty = Annotated[float, Field(ge=-2, le=2)]
Temperature = Annotated[float, Field(ge=0, le=10)]
Share = Annotated[float, Field(ge=0, le=1)]
Seed = Annotated[int, Field(ge=0, lt=SEEDS)]
Count = Annotated[int, Field(ge=1)]
Stop = Annotated[str, Field(min_length=1, max_length=256)]
Stops = Stop | Annotated[list[Stop], Field(max_length=16)]


def read(data: bytes, kind: type[Body], content_type: str = "") -> Body:
    """What a request asks.

    Raises:
        UsageError: it is none of that kind; `details["param"]` is the field at fault.
    """
    try:
        if kind.media_type == "application/json":
            return kind.model_validate_json(data)
        return kind.model_validate(fields_of(data, content_type), strict=False)
    except ValidationError as error:
        raise _refusal(error) from None


def read_query(query: Mapping[str, str], kind: type[Body]) -> Body:
    """What the end of a URL asks. Raises UsageError as `read` does."""
    try:
        return kind.model_validate(query, strict=False)
    except ValidationError as error:
        raise _refusal(error) from None


def _refusal(error: ValidationError) -> UsageError:
    faults = error.errors(include_url=False, include_input=False)
    # Where a text or a list will do, a list is no text: that is not what is wrong with it.
    first = next((fault for fault in faults if fault["type"] != "string_type"), faults[0])
    param = ".".join(str(part) for part in first["loc"] if not _IS_KIND.match(str(part)))
    what = "not known here" if first["type"] == "extra_forbidden" else _sentence(first["msg"])
    return UsageError(f"{param or 'the body'}: {what}", details={"param": param or None})


def text_of(content: str | Sequence[TextPart] | None) -> str:
    """A message's content as one text."""
    if content is None or isinstance(content, str):
        return content or ""
    return "".join(part.text for part in content)


def stops_of(stops: Stops | None) -> list[str]:
    """One or several texts to stop at, as a list."""
    return [stops] if isinstance(stops, str) else stops or []


def without_none(**fields: Any) -> dict[str, Any]:
    """The fields that were given: the others are the node's to choose."""
    return {name: value for name, value in fields.items() if value is not None}


def choosing(temperature: float | None, top_p: float | None) -> dict[str, Any]:
    """How tokens are drawn. `top_p` 0 leaves the likeliest alone: for the node, that is a temperature of 0."""
    return {"temperature": 0.0} if top_p == 0 else without_none(temperature=temperature, top_p=top_p)


def _sentence(message: str) -> str:
    message = message.removeprefix("Value error, ").replace("Input should", "should")
    return message[:1].lower() + message[1:]
