"""Size and depth limits for requests and input files, and the checks that enforce them.

The node checks every request, whichever client sent it. Ranges of single fields are on the request models in `tasks`.
"""

import json
import math
from typing import TYPE_CHECKING

from exo_cli.engine.core.errors import UsageError
from exo_cli.engine.core.lib.schema_refs import max_ref_depth
from exo_cli.engine.core.lib.units import format_bytes

if TYPE_CHECKING:
    from exo_cli.engine.core.tasks import GenerationParams

MAX_REQUEST_BYTES = 16 << 20
MAX_INPUT_IMAGE_BYTES = 10 << 20
MAX_INPUT_IMAGE_PIXELS = 50_000_000
MAX_INPUT_IMAGES = 256
MAX_DEPTH = 128
"""Nested arrays and objects. Pydantic parses 200 levels, including the envelope around a request."""
MAX_VALUES = 500_000
"""Values in one request or file. Validation runs on the event loop that also sends heartbeats."""
MAX_INTEGER_DIGITS = 100
MAX_SCHEMA_REF_DEPTH = 1024
"""See `max_ref_depth`. llguidance follows `$ref` recursively, and a native stack overflow cannot be caught."""
MAX_LLAMACPP_ARRAY_ITEMS = 1 << 16
"""Sum of the array bounds in a JSON schema. The llguidance inside llama.cpp allocates a grammar rule per item."""
LONG_PROMPT_CHARACTERS = 1 << 18
"""A longer prompt is compared with the context before it is tokenized, which can take minutes and gigabytes."""
MAX_ERROR_CHARACTERS = 1 << 16
"""Error messages may quote the request."""
MIN_SAMPLING_VALUE = 1e-6
"""Smaller values leave the range of float32 in a sampler. Below it, temperature means greedy decoding; top_p and
repetition_penalty are raised to it."""

UNKNOWN_CONTEXT_TOKENS = (1 << 20) - 1
"""The context of a hosted server that has yet to report its own. It rules out no request."""
MAX_FILE_BYTES = 4 << 20
"""A JSON or TOML input file, including config.toml."""
MAX_TOML_KEY_PARTS = 16
"""tomllib takes quadratic time and memory in the parts of a dotted key."""
MAX_TOML_ITEMS = 100_000

TOO_DEEP = f"is nested more than {MAX_DEPTH} levels deep"
TOO_LARGE = f"is larger than {format_bytes(MAX_REQUEST_BYTES)}"
TOO_MANY_DIGITS = f"contains an integer of more than {MAX_INTEGER_DIGITS} digits"
_INTEGER_BOUND = 10**MAX_INTEGER_DIGITS


def find_violation(document: object, *, allow_nan: bool = False) -> str | None:
    """Return the limit that parsed JSON or TOML exceeds, as a phrase such as `contains NaN`, or None.

    The document is walked breadth first, one nesting level at a time.
    """
    level = [document]
    depth = 0
    n_values = 1
    while level:
        children: list[object] = []
        for value in level:
            if isinstance(value, dict | list | tuple):
                n_values += len(value)
                if depth == MAX_DEPTH:
                    return TOO_DEEP
                if n_values > MAX_VALUES:
                    return f"contains more than {MAX_VALUES} values"
                children.extend(value.values() if isinstance(value, dict) else value)
            elif isinstance(value, int) and abs(value) >= _INTEGER_BOUND:
                return TOO_MANY_DIGITS
            elif isinstance(value, float) and math.isnan(value) and not allow_nan:
                return "contains NaN"
        level = children
        depth += 1
    return None


def limit_error(violation: str, subject: str = "the request") -> UsageError:
    """Build the error for a request that exceeds a limit."""
    return UsageError(f"{subject} {violation}", "exo chat --help", code="bad_request")


def check_structure(document: object, subject: str = "the request") -> None:
    """Raise UsageError if parsed JSON exceeds a limit."""
    if violation := find_violation(document):
        raise limit_error(violation, subject)


def check_size(size_bytes: int) -> None:
    """Raise UsageError if an encoded request is too large."""
    if size_bytes > MAX_REQUEST_BYTES:
        raise limit_error(TOO_LARGE)


def check_generation(params: GenerationParams) -> None:
    """Raise UsageError if a validated chat or image request, or the JSON schema in it, exceeds a limit.

    Checking the raw request is not enough: validation converts strings to numbers, and presets add messages.
    """
    fields = params.model_dump(exclude_defaults=True)
    check_structure(fields)
    check_size(len(params.model_dump_json(exclude_defaults=True).encode()))
    n_images = sum(len(message.get("images", ())) for message in fields.get("messages", ()))
    if n_images > MAX_INPUT_IMAGES:
        raise limit_error(f"has more than {MAX_INPUT_IMAGES} images")
    if "json_schema" in fields:
        check_schema(fields["json_schema"])


def check_schema(text: str) -> None:
    """Raise UsageError if a JSON schema is too complex to compile safely."""
    subject = "the JSON schema"
    try:
        schema = json.loads(text)
    except json.JSONDecodeError:
        return  # The engine reports syntax errors.
    except ValueError:  # Python refuses to parse a very long integer.
        raise limit_error(TOO_MANY_DIGITS, subject) from None
    except RecursionError:
        raise limit_error(TOO_DEEP, subject) from None
    check_structure(schema, subject)
    if max_ref_depth(schema) > MAX_SCHEMA_REF_DEPTH:
        raise limit_error(f"has a $ref chain that could nest over {MAX_SCHEMA_REF_DEPTH} levels", subject)


REASONING_CUT_WARNING = "the reasoning was cut short to leave room for an answer; raise the token limit or the context"
"""`exo batch` recognizes this text, also from other nodes, as the sign that a result depends on its token limit."""
