"""Answers that are JSON of a schema: which tokens may come next, and when the value is complete.

The only file that knows llguidance, which is imported when somebody asks for it. Laws: what ends by itself is valid; an
answer may end exactly where its value is complete; blanks between the parts of a value are few, so that a model which
likes them does not write them forever. A keyword that cannot be held to is refused, and so is a schema of nothing.

Requests whose answers need something made first: they join the others when it is there, and those write on.

It knows when that is, and not what is made. One thread makes them, one after another.

What each token of a vocabulary is made of, for who has to follow a text byte by byte.

Most vocabularies write each byte as a letter; those of others are told as their tokenizer.json. Reading that takes
three times as long, and no other thread runs meanwhile.

Formats of a JSON schema, held to more closely than a grammar library does, which lets through what looks like one.

There is a 29 February in leap years alone, a minute has 60 seconds (but for one in some years, which is not known
beforehand), what stands before the @ of an address has 64 characters at most (RFC 5321), and a part of a host's name
that has hyphens in the third and fourth place begins with "xn" (RFC 5891).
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
"""Others say nothing of a value: those of pydantic and OpenAPI, for instance, such as "password"."""
_VALUES = frozenset({"const", "default", "enum", "examples"})
_NAMED = frozenset({"$defs", "definitions", "dependentSchemas", "patternProperties", "properties"})


def exact(schema: str) -> str:
    """The same schema, with patterns for its formats beside all else that it says.

    Raises:
        ValueError: it is no JSON.
        RecursionError: too much of it is inside one another.
    """
    return json.dumps(_exact(json.loads(schema)))


def _exact(schema: Any) -> Any:
    if isinstance(schema, list):
        return [_exact(each) for each in schema]
    if not isinstance(schema, Mapping):
        return schema
    made = {name: _inside(name, part) for name, part in schema.items()}
    kind = schema.get("format")
    if isinstance(kind, str) and kind not in _STANDARD:
        del made["format"]
    pattern, others = _PATTERNS.get(str(kind)), made.get("allOf", [])
    if pattern and isinstance(others, list):  # What is no list is refused by others.
        made["allOf"] = [*others, {"pattern": pattern}]
    return made


def _inside(name: str, part: Any) -> Any:
    if name in _VALUES:
        return part
    if name in _NAMED and isinstance(part, Mapping):
        return {each: _exact(inner) for each, inner in part.items()}
    return _exact(part)


_AS_THEY_ARE = (*range(0x21, 0x7F), *range(0xA1, 0xAD), *range(0xAE, 0x100))
_OTHERS = [byte for byte in range(256) if byte not in _AS_THEY_ARE]
_BYTES = {**{byte: byte for byte in _AS_THEY_ARE}, **{256 + at: byte for at, byte in enumerate(_OTHERS)}}
"""By the letter that stands for each."""
_NO_TEXT = b"\xff"
"""Stands before a token that no text has, and is in no text itself."""


class Letters:
    """The tokens of one vocabulary as bytes, under the names that llguidance has for them."""

    bos_token_id = None

    def __init__(self, tokenizer: Any, end: int) -> None:
        """`tokenizer` is one of the library tokenizers, `end` a token that ends a text."""
        self._tokenizer, self.eos_token_id = tokenizer, end
        added = tokenizer.get_added_tokens_decoder()
        # Not every file says of its marks that they are special.
        is_mark = {number: token.special or re.fullmatch("<.*>", token.content) for number, token in added.items()}
        self.special_token_ids = [number for number, is_one in is_mark.items() if is_one]
        numbers = tokenizer.get_vocab(with_added_tokens=True)
        self.tokens = [b""] * (max(numbers.values()) + 1)
        for word, number in numbers.items():
            if number in added:
                self.tokens[number] = (_NO_TEXT if is_mark[number] else b"") + word.encode()
            else:
                self.tokens[number] = word.translate(_BYTES).encode("latin-1")

    def __call__(self, text: str) -> list[int]:
        """A text as tokens."""
        return list(self._tokenizer.encode(text, add_special_tokens=False).ids)


def letters_of(tokenizer: Any, end: int) -> Letters | str:
    """The tokens, or the tokenizer.json of one whose tokens are written otherwise."""
    from tokenizers import decoders

    is_known = isinstance(tokenizer.decoder, decoders.ByteLevel)
    return Letters(tokenizer, end) if is_known else str(tokenizer.to_str())


_WAIT_SECONDS = 0.005
"""How soon a request that has just come is taken up, and a cancel noticed, where nobody else is at work."""


@dataclass(slots=True)
class Waiting:
    """One request. `is_made`: what it needs is there, or `failure` says why it never will be."""

    params: ChatParams
    cancelled: Cancelled
    is_made: threading.Event = field(default_factory=threading.Event)
    failure: Exception | None = None


class Joining:
    """Those that wait, in order."""

    def __init__(self, make: Callable[[ChatParams], object]) -> None:
        """`make` is called in a thread of its own."""
        self._make, self._is_making = make, threading.Lock()
        self._waiting: dict[str, Waiting] = {}

    @property
    def count(self) -> int:
        """How many wait."""
        return len(self._waiting)

    def add(self, task_id: str, params: ChatParams, cancelled: Cancelled) -> None:
        """Begin to make what this one needs."""
        self._waiting[task_id] = Waiting(params, cancelled)
        threading.Thread(target=self._prepare, args=(task_id,), daemon=True).start()

    def due(self, *, is_idle: bool) -> Iterator[tuple[str, Waiting]]:
        """Those that wait no longer: what they need is made, or nobody wants it. Who `is_idle` waits a moment."""
        for task_id, waiting in list(self._waiting.items()):
            if waiting.is_made.wait(_WAIT_SECONDS if is_idle else 0) or waiting.cancelled():
                del self._waiting[task_id]
                yield task_id, waiting

    def _prepare(self, task_id: str) -> None:
        with self._is_making:
            # One that was called off may be gone by now, and then nobody knows any more that it was.
            waiting = self._waiting.get(task_id)
            if waiting is None or waiting.cancelled():
                return
            try:
                with convert_panics():
                    self._make(waiting.params)
            except Exception as error:  # Whatever it is, it is this request's alone.
                waiting.failure = error
        waiting.is_made.set()


_NEVER = -float("inf")
_KEPT = 16
"""As many as an engine has at work: all that are made during one of its steps are there when it lets them in."""
# They count before what a schema says of itself under "x-guidance".
_OPTIONS: "JsonCompileOptions" = {
    "whitespace_flexible": True,
    "whitespace_pattern": r" |\n {0,20}",
    "lenient": False,
    "coerce_one_of": False,
}


class Grammar:
    """What one answer has to be. It reads `written`, which grows."""

    def __init__(self, matcher: "LLMatcher", written: Sequence[int]) -> None:
        """Nothing of it is read yet."""
        self._matcher, self._written, self._read = matcher, written, 0

    @property
    def is_over(self) -> bool:
        """Whether the value is complete, and nothing may follow.

        Raises:
            EngineError: it became too much to follow.
        """
        self._follow()
        return self._matcher.is_stopped()

    def __call__(self, logits: "mx.array") -> "mx.array":
        """Only the tokens that may come next: the last axis of `logits` [1, vocabulary] may be longer than theirs.

        Raises:
            EngineError: as `is_over`.
        """
        import mlx.core as mx  # Another engine has grammars too, and no mlx.

        self._follow()
        if not (told := _allowed(self._matcher)):
            raise self._lost()
        allowed = mx.array(cast("Any", memoryview(told)))[: logits.shape[-1]]  # its stub knows no buffers
        rest = mx.zeros(logits.shape[-1] - allowed.size, allowed.dtype)
        return mx.where(mx.concatenate([allowed, rest])[None] > 0, logits, _NEVER)

    def _follow(self) -> None:
        self._matcher.consume_tokens(list(self._written[self._read :]))
        self._read = len(self._written)
        if self._matcher.is_error():
            raise self._lost()

    def _lost(self) -> EngineError:
        return EngineError(f"the answer can no longer be held to its JSON schema: {_fault(self._matcher)}")


class Grammars:
    """Grammars over one vocabulary."""

    def __init__(self, letters: Callable[[], Letters | str], ends: Iterable[int]) -> None:
        """`letters` tells what tokens are made of, `ends` are those that end an answer."""
        self._letters, self._ends = letters, sorted(ends)
        self._kept = lru_cache(_KEPT)(self._made)

    @cached_property
    def _tokenizer(self) -> "LLTokenizer":
        """Made once, where somebody asks for a schema: no other thread runs for twice a tenth of a second."""
        from llguidance import LLTokenizer, TokenizerWrapper

        letters = self._letters()
        source = letters if isinstance(letters, str) else TokenizerWrapper(letters)
        made = LLTokenizer(source, eos_token=self._ends or None, slices=[])
        # They make each token five times cheaper. Apart from the rest, so that others get a turn between.
        return made.with_slices(LLTokenizer.json_slices())

    def of(self, schema: str, written: Sequence[int]) -> Grammar:
        """JSON of a schema. Raises as `make`."""
        return Grammar(self.make(schema).deep_copy(), written)

    def make(self, schema: str) -> "LLMatcher":
        """Do beforehand what takes long, in any thread; the last few are kept.

        Raises:
            EngineError: the schema is refused.
        """
        return self._kept(schema)[0]

    def as_made(self, schema: str) -> str:
        """What was made of a schema, as a schema. Raises as `make`."""
        return self._kept(schema)[1]

    def _made(self, schema: str) -> "tuple[LLMatcher, str]":
        """Its formats are held to closely, unless that is too much with what else it says."""
        try:
            closer = exact(schema)
            return self._matcher(closer), closer
        except (EngineError, ValueError, RecursionError):
            return self._matcher(schema), schema

    def _matcher(self, schema: str) -> "LLMatcher":
        from llguidance import LLMatcher, LLParserLimits

        try:
            grammar = LLMatcher.grammar_from_json_schema(schema, overrides=_OPTIONS)
        except ValueError as error:
            raise _refused(str(error)) from None
        # More than a sentence would hold the whole schema, and the answer so far.
        matcher = LLMatcher(self._tokenizer, grammar, log_level=0, limits=LLParserLimits(verbose_errors=False))
        if not _allowed(matcher):
            raise _refused(_fault(matcher))
        return matcher


def of_letters(schema: str, written: Sequence[int]) -> Grammar:
    """The same over bytes, for an answer that is written elsewhere and only read here. Raises as `Grammars.of`."""
    return _over_letters().of(schema, written)


@cache
def _over_letters() -> Grammars:
    return Grammars(lambda: "byte", ())


def as_text(schema: str) -> str:
    """A schema that is not refused, as llama.cpp takes it: another release of the same library is inside."""
    from llguidance import LLMatcher

    made = LLMatcher.grammar_from_json_schema(_over_letters().as_made(schema), overrides=_OPTIONS)
    [found] = json.loads(made)["grammars"]
    if _sum_array_bounds(found["json_schema"]) > MAX_LLAMACPP_ARRAY_ITEMS:
        reason = f"minItems and maxItems in the JSON schema add up to more than {MAX_LLAMACPP_ARRAY_ITEMS}"
        raise EngineError(f"{reason}, the limit of the llamacpp engine", "unsupported")
    # It lets a model write blanks forever, unless their places are fixed.
    blanks = {"whitespace_flexible": False, "item_separator": ", ", "key_separator": ": "}
    options = {name: value for name, value in _OPTIONS.items() if name != "whitespace_pattern"} | blanks
    written = {**found["json_schema"], "x-guidance": options}
    return f"%llguidance {{}}\nstart: %json {json.dumps(written)}"


def _sum_array_bounds(schema: object) -> float:
    if isinstance(schema, list):
        return sum(map(_sum_array_bounds, schema))
    if not isinstance(schema, dict):
        return 0
    bounds = [bound for key in ("minItems", "maxItems") if isinstance(bound := schema.get(key), int | float)]
    return max([0, *bounds]) + sum(map(_sum_array_bounds, schema.values()))


def _refused(why: str) -> EngineError:
    return EngineError(f"the JSON schema is refused: {' '.join(why.split())}", "bad_request")


def _allowed(matcher: "LLMatcher") -> bytes:
    """A byte a token, 0 where it may not come next; nothing when none may."""
    allowed = b"" if matcher.is_error() else matcher.compute_logit_bias()
    return b"" if matcher.is_error() or allowed.count(0) == len(allowed) else allowed


def _fault(matcher: "LLMatcher") -> str:
    said = matcher.get_error().partition("<non-verbose/>")[0].strip()
    return "it allows no value" if not said or said.startswith("NoExtension") else said
