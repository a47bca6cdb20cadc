"""Constrain decoding to a JSON schema with llguidance, which is imported on first use.

Output can end only where the value is complete and valid. Whitespace is bounded so that a model cannot emit it forever.
Unsupported keywords and unsatisfiable schemas are rejected.
"""

import json
import re
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache, cached_property, lru_cache
from typing import TYPE_CHECKING, Any, cast

from exo_cli.engine.core.limits import MAX_LLAMACPP_ARRAY_ITEMS
from exo_cli.engine.core.tasks import ChatParams
from exo_cli.engine.inference import Cancelled, EngineError
from exo_cli.engine.inference.panics import convert_panics

if TYPE_CHECKING:
    import mlx.core as mx
    from llguidance import LLMatcher, LLTokenizer
    from llguidance._lib import JsonCompileOptions


_LEAP_YEAR = "(?:[0-9]{2}(?:0[48]|[2468][048]|[13579][26])|(?:[02468][048]|[13579][26])00)"
_DAY = f"(?:[0-9]{{4}}-(?:0[13-9]|1[0-2])-..|[0-9]{{4}}-02-(?:[01].|2[0-8])|{_LEAP_YEAR}-02-29)"
_TIME = "..:..:[0-5]"
_PART = "(?:[^.]{1,3}|[^.]{2}(?:[^-.][^.]|-[^-.])[^.]*|[xX][nN]--[^.]+)"
_PATTERNS = {
    "date": f"^{_DAY}$",
    "date-time": f"^{_DAY}.{_TIME}",
    "time": f"^{_TIME}",
    "email": "^[!-?A-~]{1,64}@",
    "hostname": rf"^{_PART}(?:\.{_PART})*$",
}
_STANDARD = {"date", "date-time", "duration", "email", "hostname", "ipv4", "ipv6", "time", "uri", "uuid"}
_STANDARD |= {"idn-email", "idn-hostname", "iri", "iri-reference", "json-pointer", "regex", "relative-json-pointer"}
_STANDARD |= {"uri-reference", "uri-template"}
"""Other formats, such as "password" from pydantic and OpenAPI, do not constrain the value."""
_VALUES = frozenset({"const", "default", "enum", "examples"})
_NAMED = frozenset({"$defs", "definitions", "dependentSchemas", "patternProperties", "properties"})


def exact(schema: str) -> str:
    """Add patterns that enforce string formats more strictly than llguidance does.

    They allow February 29 only in leap years, exclude leap seconds, limit an email's local part to 64 characters (RFC
    5321), and require "xn" before hyphens in positions 3 and 4 of a host label (RFC 5891).

    Raises:
        ValueError: The schema is not valid JSON.
        RecursionError: The schema is nested too deeply.
    """
    return json.dumps(_exact(json.loads(schema)))


def _exact(schema: Any) -> Any:
    if isinstance(schema, list):
        return [_exact(item) for item in schema]
    if not isinstance(schema, Mapping):
        return schema
    tightened = {name: _inside(name, value) for name, value in schema.items()}
    format_name = schema.get("format")
    if isinstance(format_name, str) and format_name not in _STANDARD:
        del tightened["format"]
    pattern, all_of = _PATTERNS.get(str(format_name)), tightened.get("allOf", [])
    if pattern and isinstance(all_of, list):  # llguidance rejects an allOf that is not a list.
        tightened["allOf"] = [*all_of, {"pattern": pattern}]
    return tightened


def _inside(name: str, part: Any) -> Any:
    if name in _VALUES:
        return part
    if name in _NAMED and isinstance(part, Mapping):
        return {key: _exact(subschema) for key, subschema in part.items()}
    return _exact(part)


_AS_THEY_ARE = (*range(0x21, 0x7F), *range(0xA1, 0xAD), *range(0xAE, 0x100))
_OTHERS = [byte for byte in range(256) if byte not in _AS_THEY_ARE]
_BYTES = {**{byte: byte for byte in _AS_THEY_ARE}, **{256 + i: byte for i, byte in enumerate(_OTHERS)}}
"""The inverse of GPT-2's byte-to-Unicode mapping."""
_NO_TEXT = b"\xff"
"""Marks special tokens for llguidance. This byte never occurs in UTF-8."""


class Letters:
    """The bytes of each token in a byte-level BPE vocabulary, in the form llguidance's `TokenizerWrapper` expects."""

    bos_token_id = None

    def __init__(self, tokenizer: Any, end: int) -> None:
        """Extract token bytes from a `tokenizers.Tokenizer`."""
        self._tokenizer, self.eos_token_id = tokenizer, end
        added = tokenizer.get_added_tokens_decoder()
        # Some tokenizer files do not flag their special tokens.
        special_by_id = {
            token_id: token.special or re.fullmatch("<.*>", token.content) for token_id, token in added.items()
        }
        self.special_token_ids = [token_id for token_id, is_special in special_by_id.items() if is_special]
        vocab = tokenizer.get_vocab(with_added_tokens=True)
        self.tokens = [b""] * (max(vocab.values()) + 1)
        for text, token_id in vocab.items():
            if token_id in added:
                self.tokens[token_id] = (_NO_TEXT if special_by_id[token_id] else b"") + text.encode()
            else:
                self.tokens[token_id] = text.translate(_BYTES).encode("latin-1")

    def __call__(self, text: str) -> list[int]:
        """Encode `text` without adding special tokens."""
        return list(self._tokenizer.encode(text, add_special_tokens=False).ids)


def letters_of(tokenizer: Any, end: int) -> Letters | str:
    """Export token bytes for llguidance, or tokenizer.json if the tokenizer is not byte-level.

    Loading tokenizer.json takes three times as long and holds the GIL.
    """
    from tokenizers import decoders

    is_byte_level = isinstance(tokenizer.decoder, decoders.ByteLevel)
    return Letters(tokenizer, end) if is_byte_level else str(tokenizer.to_str())


_WAIT_SECONDS = 0.005
"""Bounds admission and cancellation latency while the engine is idle."""


@dataclass(slots=True)
class Waiting:
    """A request waiting for its grammar. `done` is set when compilation succeeds or sets `failure`."""

    params: ChatParams
    cancelled: Cancelled
    is_made: threading.Event = field(default_factory=threading.Event)
    failure: Exception | None = None


class Joining:
    """Compiles grammars one at a time in the background, so that running requests keep decoding."""

    def __init__(self, make: Callable[[ChatParams], object]) -> None:
        self._make, self._is_making = make, threading.Lock()
        self._waiting: dict[str, Waiting] = {}

    @property
    def count(self) -> int:
        """Number of waiting requests."""
        return len(self._waiting)

    def add(self, task_id: str, params: ChatParams, cancelled: Cancelled) -> None:
        """Queue a request and start compiling its grammar."""
        self._waiting[task_id] = Waiting(params, cancelled)
        threading.Thread(target=self._prepare, args=(task_id,), daemon=True).start()

    def due(self, *, is_idle: bool) -> Iterator[tuple[str, Waiting]]:
        """Pop requests that finished compiling or were cancelled. Wait briefly if the engine `is_idle`."""
        for task_id, pending in list(self._waiting.items()):
            if pending.is_made.wait(_WAIT_SECONDS if is_idle else 0) or pending.cancelled():
                del self._waiting[task_id]
                yield task_id, pending

    def _prepare(self, task_id: str) -> None:
        with self._is_making:
            # A cancelled request may already have been popped, and its cancellation flag discarded.
            pending = self._waiting.get(task_id)
            if pending is None or pending.cancelled():
                return
            try:
                with convert_panics():
                    self._make(pending.params)
            except Exception as error:  # Fail only this request.
                pending.failure = error
        pending.is_made.set()


_NEVER = -float("inf")
_KEPT = 16
"""Equals the engine's concurrency, so that no grammar is evicted before its request is admitted."""
# These override a schema's own "x-guidance" options.
_OPTIONS: "JsonCompileOptions" = {
    "whitespace_flexible": True,
    "whitespace_pattern": r" |\n {0,20}",
    "lenient": False,
    "coerce_one_of": False,
}


class Grammar:
    """A logits processor that enforces a JSON schema. The caller appends to `output_tokens` while decoding."""

    def __init__(self, matcher: "LLMatcher", written: Sequence[int]) -> None:
        self._matcher, self._written, self._read = matcher, written, 0

    @property
    def is_over(self) -> bool:
        """Whether the value is complete and no token may follow. Raises EngineError if the matcher fails."""
        self._follow()
        return self._matcher.is_stopped()

    def __call__(self, logits: "mx.array") -> "mx.array":
        """Mask disallowed tokens in `logits` [1, V], where V may exceed the tokenizer's vocabulary size.

        Raises:
            EngineError: The matcher failed, for example by exceeding its limits.
        """
        import mlx.core as mx  # The llama.cpp engine uses this class without MLX.

        self._follow()
        if not (mask_bytes := _allowed(self._matcher)):
            raise self._lost()
        allowed = mx.array(cast("Any", memoryview(mask_bytes)))[: logits.shape[-1]]  # the stub omits buffers
        padding = mx.zeros(logits.shape[-1] - allowed.size, allowed.dtype)
        return mx.where(mx.concatenate([allowed, padding])[None] > 0, logits, _NEVER)

    def _follow(self) -> None:
        self._matcher.consume_tokens(list(self._written[self._read :]))
        self._read = len(self._written)
        if self._matcher.is_error():
            raise self._lost()

    def _lost(self) -> EngineError:
        return EngineError(f"cannot enforce the JSON schema: {_fault(self._matcher)}")


class Grammars:
    """Compiles and caches JSON schema grammars for one vocabulary."""

    def __init__(self, letters: Callable[[], Letters | str], ends: Iterable[int]) -> None:
        self._letters, self._ends = letters, sorted(ends)
        self._kept = lru_cache(_KEPT)(self._made)

    @cached_property
    def _tokenizer(self) -> "LLTokenizer":
        """The llguidance tokenizer, built on first use because it holds the GIL twice for about 0.1 s."""
        from llguidance import LLTokenizer, TokenizerWrapper

        vocabulary = self._letters()
        source = vocabulary if isinstance(vocabulary, str) else TokenizerWrapper(vocabulary)
        tokenizer = LLTokenizer(source, eos_token=self._ends or None, slices=[])
        # Slices make masking five times faster. A separate call lets other threads run in between.
        return tokenizer.with_slices(LLTokenizer.json_slices())

    def of(self, schema: str, written: Sequence[int]) -> Grammar:
        """Create one request's grammar. Raises EngineError if the schema is rejected."""
        return Grammar(self.make(schema).deep_copy(), written)

    def make(self, schema: str) -> "LLMatcher":
        """Compile and cache a schema, from any thread. Raises EngineError if the schema is rejected."""
        return self._kept(schema)[0]

    def as_made(self, schema: str) -> str:
        """Return the schema as compiled, with any added format patterns. Raises EngineError if it is rejected."""
        return self._kept(schema)[1]

    def _made(self, schema: str) -> "tuple[LLMatcher, str]":
        """Compile the schema with tightened formats, falling back to the original if that fails."""
        try:
            tightened = exact(schema)
            return self._matcher(tightened), tightened
        except (EngineError, ValueError, RecursionError):
            return self._matcher(schema), schema

    def _matcher(self, schema: str) -> "LLMatcher":
        from llguidance import LLMatcher, LLParserLimits

        try:
            grammar = LLMatcher.grammar_from_json_schema(schema, overrides=_OPTIONS)
        except ValueError as error:
            raise _refused(str(error)) from None
        # Verbose errors would include the whole schema and the output so far.
        matcher = LLMatcher(self._tokenizer, grammar, log_level=0, limits=LLParserLimits(verbose_errors=False))
        if not _allowed(matcher):
            raise _refused(_fault(matcher))
        return matcher


def of_letters(schema: str, written: Sequence[int]) -> Grammar:
    """Create a grammar over bytes, to track output sampled elsewhere. Raises EngineError if the schema is rejected."""
    return _over_letters().of(schema, written)


@cache
def _over_letters() -> Grammars:
    return Grammars(lambda: "byte", ())


def as_text(schema: str) -> str:
    """Validate a schema and convert it for llama.cpp, which bundles a different llguidance version."""
    from llguidance import LLMatcher

    compiled = LLMatcher.grammar_from_json_schema(_over_letters().as_made(schema), overrides=_OPTIONS)
    [grammar] = json.loads(compiled)["grammars"]
    if _sum_array_bounds(grammar["json_schema"]) > MAX_LLAMACPP_ARRAY_ITEMS:
        reason = f"minItems and maxItems in the JSON schema add up to more than {MAX_LLAMACPP_ARRAY_ITEMS}"
        raise EngineError(f"{reason}, the limit of the llamacpp engine", "unsupported")
    # That version allows unbounded whitespace unless the separators are fixed.
    whitespace = {"whitespace_flexible": False, "item_separator": ", ", "key_separator": ": "}
    options = {name: value for name, value in _OPTIONS.items() if name != "whitespace_pattern"} | whitespace
    annotated_schema = {**grammar["json_schema"], "x-guidance": options}
    return f"%llguidance {{}}\nstart: %json {json.dumps(annotated_schema)}"


def _sum_array_bounds(schema: object) -> float:
    if isinstance(schema, list):
        return sum(map(_sum_array_bounds, schema))
    if not isinstance(schema, dict):
        return 0
    bounds = [bound for key in ("minItems", "maxItems") if isinstance(bound := schema.get(key), int | float)]
    return max([0, *bounds]) + sum(map(_sum_array_bounds, schema.values()))


def _refused(why: str) -> EngineError:
    return EngineError(f"invalid or unsupported JSON schema: {' '.join(why.split())}", "bad_request")


def _allowed(matcher: "LLMatcher") -> bytes:
    """Return one byte per token (0 if disallowed), or empty bytes if no token is allowed."""
    allowed = b"" if matcher.is_error() else matcher.compute_logit_bias()
    return b"" if matcher.is_error() or allowed.count(0) == len(allowed) else allowed


def _fault(matcher: "LLMatcher") -> str:
    message = matcher.get_error().partition("<non-verbose/>")[0].strip()
    return "no value satisfies the schema" if not message or message.startswith("NoExtension") else message
