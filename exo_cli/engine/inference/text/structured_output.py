"""Constrain decoding to a JSON schema or a choice of strings with llguidance, which is imported on first use.

A tool call is constrained piece by piece, with one `Step` constraint for the tool's name and one for each argument.
Output can end only where the value is complete and valid. Whitespace is bounded so that a model cannot emit it forever.
Unsupported keywords and unsatisfiable schemas are rejected.
"""

import json
import re
import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache, cached_property, partial
from typing import TYPE_CHECKING, Any, cast

from exo_cli.engine.core.errors import UsageError
from exo_cli.engine.core.limits import MAX_LLAMACPP_ARRAY_ITEMS, check_schema
from exo_cli.engine.core.tasks import MAX_SCHEMA_CHARS, ChatParams
from exo_cli.engine.inference import Cancelled, EngineError
from exo_cli.engine.inference.cache_salt import salted_lru_cache, use_salt
from exo_cli.engine.inference.panics import convert_panics

if TYPE_CHECKING:
    import mlx.core as mx
    from llguidance import LLMatcher, LLTokenizer
    from llguidance._lib import JsonCompileOptions


_LEAP_YEAR = "(?:[0-9]{2}(?:0[48]|[2468][048]|[13579][26])|(?:[02468][048]|[13579][26])00)"
_DATE = f"(?:[0-9]{{4}}-(?:0[13-9]|1[0-2])-..|[0-9]{{4}}-02-(?:[01].|2[0-8])|{_LEAP_YEAR}-02-29)"
_TIME = "..:..:[0-5]"
_HOST_LABEL = "(?:[^.]{1,3}|[^.]{2}(?:[^-.][^.]|-[^-.])[^.]*|[xX][nN]--[^.]+)"
_FORMAT_PATTERNS = {
    "date": f"^{_DATE}$",
    "date-time": f"^{_DATE}.{_TIME}",
    "time": f"^{_TIME}",
    "email": "^[!-?A-~]{1,64}@",
    "hostname": rf"^{_HOST_LABEL}(?:\.{_HOST_LABEL})*$",
}
_STANDARD_FORMATS = {
    "date", "date-time", "duration", "email", "hostname", "idn-email", "idn-hostname", "ipv4", "ipv6", "iri",
    "iri-reference", "json-pointer", "regex", "relative-json-pointer", "time", "uri", "uri-reference", "uri-template",
    "uuid",
}  # fmt: skip
"""Other formats, such as "password" from pydantic and OpenAPI, do not constrain the value."""
_LITERAL_KEYWORDS = frozenset({"const", "default", "enum", "examples"})
_SCHEMA_MAP_KEYWORDS = frozenset({"$defs", "definitions", "dependentSchemas", "patternProperties", "properties"})


def tighten_formats(schema: str) -> str:
    """Add patterns that enforce string formats more strictly than llguidance does.

    They allow February 29 only in leap years, exclude leap seconds, limit an email's local part to 64 characters (RFC
    5321), and require "xn" before hyphens in positions 3 and 4 of a host label (RFC 5891).

    Raises:
        ValueError: The schema is not valid JSON.
        RecursionError: The schema is nested too deeply.
    """
    return json.dumps(_tighten_schema(json.loads(schema)))


def _tighten_schema(schema: Any) -> Any:
    """Return a copy of a schema without its nonstandard formats, and with the patterns of `_FORMAT_PATTERNS`."""
    if isinstance(schema, list):
        return [_tighten_schema(item) for item in schema]
    if not isinstance(schema, Mapping):
        return schema
    tightened = {name: _tighten_keyword(name, value) for name, value in schema.items()}
    format_name = schema.get("format")
    if not isinstance(format_name, str):
        return tightened
    if format_name not in _STANDARD_FORMATS:
        del tightened["format"]
    pattern = _FORMAT_PATTERNS.get(format_name)
    all_of = tightened.get("allOf", [])
    if pattern and isinstance(all_of, list):  # llguidance rejects an allOf that is not a list.
        tightened["allOf"] = [*all_of, {"pattern": pattern}]
    return tightened


def _tighten_keyword(keyword: str, value: Any) -> Any:
    if keyword in _LITERAL_KEYWORDS:
        return value
    if keyword in _SCHEMA_MAP_KEYWORDS and isinstance(value, Mapping):
        return {key: _tighten_schema(subschema) for key, subschema in value.items()}
    return _tighten_schema(value)


_PRINTABLE_BYTES = (*range(0x21, 0x7F), *range(0xA1, 0xAD), *range(0xAE, 0x100))
_UNPRINTABLE_BYTES = [byte for byte in range(256) if byte not in _PRINTABLE_BYTES]
UNICODE_TO_BYTE = {
    **{byte: byte for byte in _PRINTABLE_BYTES},
    **{256 + i: byte for i, byte in enumerate(_UNPRINTABLE_BYTES)},
}
"""The inverse of GPT-2's byte-to-Unicode mapping."""
_SPECIAL_TOKEN_PREFIX = b"\xff"
"""Marks special tokens for llguidance. This byte never occurs in UTF-8."""


@dataclass(slots=True)
class ByteLevelVocabulary:
    """The bytes of each token in a byte-level BPE vocabulary, in the form llguidance's `TokenizerWrapper` expects."""

    tokens: list[bytes]
    special_token_ids: list[int]
    eos_token_id: int
    encode: Callable[[str], list[int]]
    bos_token_id: None = None

    def __call__(self, text: str) -> list[int]:
        """Encode `text` without adding special tokens."""
        return self.encode(text)


def export_vocabulary(tokenizer: Any, eos_token_id: int) -> ByteLevelVocabulary | str:
    """Export a `tokenizers.Tokenizer` for llguidance: its token bytes, or tokenizer.json if it is not byte-level.

    Loading tokenizer.json takes three times as long and holds the GIL.
    """
    from tokenizers import decoders

    if not isinstance(tokenizer.decoder, decoders.ByteLevel):
        return str(tokenizer.to_str())
    added = tokenizer.get_added_tokens_decoder()
    # Some tokenizer files do not flag their special tokens.
    special_ids = {index for index, token in added.items() if token.special or re.fullmatch("<.*>", token.content)}
    vocab = tokenizer.get_vocab(with_added_tokens=True)
    tokens = [b""] * (max(vocab.values()) + 1)
    for text, token_id in vocab.items():
        if token_id in added:
            prefix = _SPECIAL_TOKEN_PREFIX if token_id in special_ids else b""
            tokens[token_id] = prefix + text.encode()
        else:  # Byte-level BPE spells each byte as a printable character. Map it back; Latin-1 keeps the values.
            tokens[token_id] = text.translate(UNICODE_TO_BYTE).encode("latin-1")
    return ByteLevelVocabulary(
        tokens, sorted(special_ids), eos_token_id, lambda text: tokenizer.encode(text, add_special_tokens=False).ids
    )


def export_tiktoken_vocabulary(encoding: Any, eos_token_id: int) -> ByteLevelVocabulary:
    """Export the token bytes of a `tiktoken.Encoding` for llguidance."""
    special_ids = {encoding.encode(token, allowed_special="all")[0] for token in encoding.special_tokens_set}
    tokens = [b""] * encoding.n_vocab
    for token_id in range(len(tokens)):
        with suppress(KeyError):  # IDs can have gaps.
            prefix = _SPECIAL_TOKEN_PREFIX if token_id in special_ids else b""
            tokens[token_id] = prefix + encoding.decode_single_token_bytes(token_id)
    return ByteLevelVocabulary(
        tokens, sorted(special_ids), eos_token_id, partial(encoding.encode, allowed_special="all")
    )


_POLL_SECONDS = 0.005
"""Bounds admission and cancellation latency while the engine is idle."""


@dataclass(slots=True)
class PendingGrammar:
    """A request waiting for its grammar. `done` is set when compilation succeeds or sets `failure`."""

    params: ChatParams
    cancelled: Cancelled
    done: threading.Event = field(default_factory=threading.Event)
    failure: Exception | None = None


class GrammarQueue:
    """Compiles grammars one at a time in the background, so that running requests keep decoding."""

    def __init__(self, compile_grammar: Callable[[ChatParams], object]) -> None:
        self._compile_grammar = compile_grammar
        self._compile_lock = threading.Lock()
        self._waiting: dict[str, PendingGrammar] = {}

    @property
    def count(self) -> int:
        return len(self._waiting)

    def add(self, task_id: str, params: ChatParams, cancelled: Cancelled) -> None:
        self._waiting[task_id] = PendingGrammar(params, cancelled)
        threading.Thread(target=self._compile, args=(task_id,), daemon=True).start()

    def pop_ready(self, *, is_idle: bool) -> Iterator[tuple[str, PendingGrammar]]:
        """Pop requests that finished compiling or were cancelled. Wait briefly if the engine `is_idle`."""
        for task_id, pending in list(self._waiting.items()):
            if pending.done.wait(_POLL_SECONDS if is_idle else 0) or pending.cancelled():
                del self._waiting[task_id]
                yield task_id, pending

    def _compile(self, task_id: str) -> None:
        """Compile the grammar of a waiting request, record any failure, and signal that it is done."""
        with self._compile_lock:
            # A cancelled request may already have been popped, and its cancellation flag discarded.
            pending = self._waiting.get(task_id)
            if pending is None or pending.cancelled():
                return
            try:
                with convert_panics(), use_salt(pending.params.cache_salt):
                    self._compile_grammar(pending.params)
            except Exception as error:  # Fail only this request.
                pending.failure = error
        pending.done.set()


_NEG_INF = -float("inf")
_GRAMMAR_CACHE_SIZE = 128
"""A few grammars (an answer, the steps of a call) for each request that the engine runs concurrently."""
_VALIDATION_CACHE_SIZE = 512
_LARK_HEADER = "%llguidance {}"
# These override a schema's own "x-guidance" options.
_COMPILE_OPTIONS: JsonCompileOptions = {
    "whitespace_flexible": True,
    "whitespace_pattern": r" |\n {0,20}",
    "lenient": False,
    "coerce_one_of": False,
}


@dataclass(frozen=True, slots=True)
class Choice:
    """One of `literals`, which may contain special tokens, or a value that matches `schema`."""

    literals: tuple[str, ...] = ()
    schema: str | None = None


GAP = "\0"
"""Optional whitespace in a literal of a `Step`."""


@dataclass(frozen=True, slots=True)
class OneOf:
    """One of several sequences."""

    branches: tuple[tuple[Part, ...], ...]


Part = str | Choice | OneOf
"""In a sequence, a string is a literal."""


@dataclass(frozen=True, slots=True)
class Step:
    """A sequence followed by any text. The output already has `prefix`, the start of it.

    A step ends within a token, such as `"}}`. Masking those tokens would push the model to continue the value, so
    their remainder is allowed, and becomes the prefix of the next step. The special tokens of `markers` may also
    stand for their text, which a model that quotes one in a string would otherwise have to replace.
    """

    parts: tuple[Part, ...]
    prefix: str = ""
    markers: tuple[str, ...] = ()


Constraint = str | Choice | Step
"""A string is a JSON schema."""


class Grammar:
    """A logits processor that enforces a constraint. The caller appends to `output_tokens` while decoding."""

    def __init__(
        self, matcher: LLMatcher, output_tokens: Sequence[int], spellings: Mapping[int, list[int]] | None = None
    ) -> None:
        """`spellings` maps a special token, such as `<think>`, to the ordinary tokens that spell the same text.

        The special token is allowed at every position where the grammar allows that text.
        """
        self._spelling_by_special_id = spellings or {}
        self._matcher = matcher
        self._output_tokens = output_tokens
        self._num_consumed = len(output_tokens)

    @property
    def is_finished(self) -> bool:
        """Whether the value is complete and no token may follow. Raises EngineError if the matcher fails."""
        self._consume_new_tokens()
        return self._matcher.is_stopped()

    @property
    def is_accepting(self) -> bool:
        """Whether the output may end here. Raises EngineError if the matcher fails."""
        self._consume_new_tokens()
        return self._matcher.is_accepting()

    def __call__(self, logits: mx.array) -> mx.array:
        """Mask disallowed tokens in `logits` [1, V], where V may exceed the tokenizer's vocabulary size.

        Raises:
            EngineError: The matcher failed, for example by exceeding its limits.
        """
        import mlx.core as mx  # The llama.cpp engine uses this class without MLX.

        self._consume_new_tokens()
        if not (mask_bytes := _compute_token_mask(self._matcher)):
            raise _enforcement_error(self._matcher)
        mask = bytearray(mask_bytes)  # One byte per token, which is 0 if the token is disallowed.
        # Also allow a special token, such as `<think>`, if the grammar allows the ordinary tokens that spell its text.
        for special_token, text_tokens in self._spelling_by_special_id.items():
            is_text_allowed = self._matcher.validate_tokens(text_tokens) == len(text_tokens)
            mask[special_token] |= is_text_allowed
        allowed = mx.array(cast("Any", memoryview(mask)))[: logits.shape[-1]]  # the stub omits buffers
        padding = mx.zeros(logits.shape[-1] - allowed.size, allowed.dtype)  # Mask IDs beyond the tokenizer's.
        return mx.where(mx.concatenate([allowed, padding])[None] > 0, logits, _NEG_INF)

    def _consume_new_tokens(self) -> None:
        """Advance the matcher over the new output tokens. Raises EngineError if the matcher fails.

        The model may quote a special token such as `<think>` in a string, where the grammar accepts only ordinary
        tokens. The matcher then receives the ordinary tokens that spell the same text.
        """
        tokens = list(self._output_tokens[self._num_consumed :])
        if self._spelling_by_special_id.keys().isdisjoint(tokens):
            self._matcher.consume_tokens(tokens)
        else:
            for token in tokens:
                is_special = token in self._spelling_by_special_id
                is_rejected_special = is_special and not self._matcher.validate_tokens([token])
                self._matcher.consume_tokens(self._spelling_by_special_id[token] if is_rejected_special else [token])
        self._num_consumed = len(self._output_tokens)
        if self._matcher.is_error():
            raise _enforcement_error(self._matcher)


class GrammarCompiler:
    """Compiles and caches grammars for one vocabulary."""

    def __init__(self, get_vocabulary: Callable[[], ByteLevelVocabulary | str], eos_token_ids: Iterable[int]) -> None:
        self._get_vocabulary = get_vocabulary
        self._eos_token_ids = sorted(eos_token_ids)
        self._compile_schema_cached = salted_lru_cache(_GRAMMAR_CACHE_SIZE)(self._compile_schema)
        self._compile_lark_cached = salted_lru_cache(_GRAMMAR_CACHE_SIZE)(self._compile_lark)

    @cached_property
    def _tokenizer(self) -> LLTokenizer:
        """The llguidance tokenizer, which is slow to build and therefore built on first use."""
        from llguidance import LLTokenizer, TokenizerWrapper

        vocabulary = self._get_vocabulary()
        source = vocabulary if isinstance(vocabulary, str) else TokenizerWrapper(vocabulary)
        # Slices are groups of tokens that llguidance precomputes, which makes masking five times faster.
        # Each call below holds the GIL for about 0.1 s. Adding the slices separately lets other threads run in between.
        tokenizer = LLTokenizer(source, eos_token=self._eos_token_ids or None, slices=[])
        return tokenizer.with_slices(LLTokenizer.json_slices())

    def create_grammar(self, constraint: Constraint, output_tokens: Sequence[int]) -> Grammar:
        """Create a grammar that constrains the tokens that the caller appends to `output_tokens` from now on.

        Raises EngineError if the schema is rejected.
        """
        # A tool call's string argument may quote a marker such as `<think>`, which the model writes as a special token.
        # The grammar needs the marker's spelling in ordinary tokens to accept that special token as text.
        markers = constraint.markers if isinstance(constraint, Step) else ()
        spellings = self._spell_special_tokens(markers)
        return Grammar(self.create_matcher(constraint), output_tokens, spellings)

    def _spell_special_tokens(self, markers: Iterable[str]) -> dict[int, list[int]]:
        """For each marker that is one special token other than EOS, map its ID to ordinary tokens of the same text."""
        spellings = {}
        for marker in markers:
            tokens = self._tokenizer.tokenize_str(marker, parse_special=True)
            is_special_token = len(tokens) == 1 and self._tokenizer.is_special_token(tokens[0])
            if is_special_token and tokens[0] not in self._eos_token_ids:
                spellings[tokens[0]] = self._tokenizer.greedy_tokenize(marker)
        return spellings

    @convert_panics()
    def create_matcher(self, constraint: Constraint) -> LLMatcher:
        """Return a matcher that has consumed the constraint's prefix. Raises like `create_grammar`."""
        matcher = self.compile(constraint).deep_copy()
        prefix = constraint.prefix if isinstance(constraint, Step) else ""
        if prefix and not matcher.consume_tokens(self._tokenizer.greedy_tokenize(prefix)):
            raise _enforcement_error(matcher)
        return matcher

    @convert_panics()
    def compile(self, constraint: Constraint) -> LLMatcher:
        """Compile and cache a constraint, from any thread. Raises EngineError if the schema is rejected."""
        if isinstance(constraint, Choice):
            return self._compile_lark_cached(constraint)
        if isinstance(constraint, Step):
            # Only `parts` defines the grammar. Drop the step's other fields to keep them out of the cache key.
            return self._compile_lark_cached(Step(constraint.parts))
        matcher, _ = self._compile_schema_cached(constraint)
        return matcher

    def get_token_bytes(self, token: int) -> bytes:
        """Return a token's bytes, which may be part of a character. A model's padding tokens have none."""
        return self._tokenizer.decode_bytes([token]) if token < self._tokenizer.vocab_size else b""

    def effective_schema(self, schema: str) -> str:
        """Return the schema as compiled, with any added format patterns. Raises EngineError if it is rejected."""
        return self._compile_schema_cached(schema)[1]

    def _compile_schema(self, schema: str) -> tuple[LLMatcher, str]:
        """Return a matcher and the schema that it enforces: with tightened formats, or the original if that fails."""
        try:
            tightened = tighten_formats(schema)
            return self._build_matcher(_to_json_grammar(tightened)), tightened
        except EngineError, ValueError, RecursionError:
            return self._build_matcher(_to_json_grammar(schema)), schema

    def _compile_lark(self, choice: Choice | Step) -> LLMatcher:
        """Compile a choice or step to a Lark grammar that knows the IDs of the special tokens in its literals."""
        tokens = set(self._tokenizer.tokenize_str(_join_literals(choice), parse_special=True))
        special_token_ids = {
            self._tokenizer.decode_str([token]): token for token in tokens if self._tokenizer.is_special_token(token)
        }
        return self._build_matcher(_to_lark(choice, special_token_ids, _COMPILE_OPTIONS))

    def _build_matcher(self, grammar: str) -> LLMatcher:
        """Create a matcher for a grammar. Raises EngineError if the grammar is invalid or allows no first token."""
        from llguidance import LLMatcher, LLParserLimits

        # Verbose errors would include the whole schema and the output so far.
        matcher = LLMatcher(self._tokenizer, grammar, log_level=0, limits=LLParserLimits(verbose_errors=False))
        if not _compute_token_mask(matcher):
            raise _schema_error(_format_matcher_error(matcher))
        return matcher


class TokenChecker:
    """Checks tokens that were sampled elsewhere against a grammar. Methods raise EngineError if the matcher fails."""

    def __init__(self, matcher: LLMatcher, tokenizer: LLTokenizer) -> None:
        self._matcher = matcher
        self._tokenizer = tokenizer

    @property
    def is_finished(self) -> bool:
        """Whether no token may follow."""
        return self._matcher.is_stopped()

    @property
    def is_accepting(self) -> bool:
        """Whether the output may end here."""
        return self._matcher.is_accepting()

    def accept_token(self, token: int) -> bool:
        """Consume a token if it is allowed, and return whether it was."""
        return self._accept([token])

    def accept_text(self, text: str) -> bool:
        """Consume text if all of it is allowed, and return whether it was."""
        tokens = self._tokenizer.greedy_tokenize(text)
        return self._tokenizer.decode_str(tokens) == text and self._accept(tokens)

    def compute_mask(self) -> bytearray:
        """Return one byte per token, which is 0 if it is disallowed. No token stands for the end of the output."""
        if not (mask := _compute_token_mask(self._matcher)):
            raise _enforcement_error(self._matcher)
        return bytearray(mask[: self._tokenizer.eos_token])

    @convert_panics()
    def _accept(self, tokens: list[int]) -> bool:
        """Consume `tokens` if they have text and the grammar allows all of them, and return whether they were."""
        has_text = bool(self._tokenizer.decode_bytes(tokens))
        is_allowed = has_text and self._matcher.validate_tokens(tokens) == len(tokens)
        if is_allowed and not self._matcher.consume_tokens(tokens):
            raise _enforcement_error(self._matcher)
        if self._matcher.is_error():
            raise _enforcement_error(self._matcher)
        return is_allowed


class TokenCheckerFactory:
    """Compiles the result of `to_llamacpp_grammar` for a vocabulary of which only the token bytes are known."""

    def __init__(self, pieces: Sequence[bytes], special_ids: Collection[int]) -> None:
        """Build a tokenizer from `pieces`, the bytes of each token. llguidance requires an EOS, so one is appended."""
        from llguidance import LLTokenizer, TokenizerWrapper

        token_bytes = [*pieces, _SPECIAL_TOKEN_PREFIX + b"<end of output>"]
        for token_id in special_ids:
            token_bytes[token_id] = _SPECIAL_TOKEN_PREFIX + token_bytes[token_id]
        eos_token_id = len(pieces)
        all_special_ids = [*sorted(special_ids), eos_token_id]
        # `encode` is a stub, because a checker tokenizes text greedily from the token bytes.
        vocabulary = ByteLevelVocabulary(token_bytes, all_special_ids, eos_token_id, encode=lambda _: [])
        self._tokenizer = LLTokenizer(TokenizerWrapper(vocabulary), slices=[])  # Precompute no token masks.

    @convert_panics()
    def create(self, grammar: str) -> TokenChecker:
        """Return a checker for a Lark grammar. Raises EngineError if the grammar is rejected."""
        from llguidance import LLMatcher, LLParserLimits

        # By default llguidance forces the canonical tokens of fixed text, which only the model's tokenizer knows.
        grammar = grammar.replace(_LARK_HEADER, '%llguidance {"no_forcing": true}', 1)
        matcher = LLMatcher(self._tokenizer, grammar, log_level=0, limits=LLParserLimits(verbose_errors=False))
        if matcher.is_error():
            raise _schema_error(_format_matcher_error(matcher))
        return TokenChecker(matcher, self._tokenizer)


def create_byte_grammar(constraint: Constraint, output_tokens: Sequence[int]) -> Grammar:
    """Create a grammar over bytes, to track output sampled elsewhere. Raises EngineError if the schema is rejected."""
    return _get_byte_compiler().create_grammar(constraint, output_tokens)


class TextChecker:
    """Checks text against a constraint, without a model's tokenizer."""

    def __init__(self, constraint: Constraint) -> None:
        """Raise EngineError if the constraint is rejected."""
        self._matcher = _get_byte_compiler().create_matcher(constraint)

    @property
    def is_accepting(self) -> bool:
        """Whether the text may end here."""
        return self._matcher.is_accepting()

    def allows(self, text: str) -> bool:
        """Whether `text` may follow."""
        data = list(text.encode(errors="replace"))
        return not data or self._matcher.validate_tokens(data) == len(data)

    def accept(self, text: str) -> bool:
        """Consume text if all of it is allowed, and return whether it was."""
        return self.allows(text) and self._matcher.consume_tokens(list(text.encode(errors="replace")))


@cache
def _get_byte_compiler() -> GrammarCompiler:
    return GrammarCompiler(lambda: "byte", ())


@salted_lru_cache(_VALIDATION_CACHE_SIZE)
def validate_schema(schema: str) -> None:
    """Raise EngineError unless a schema is within the limits and can be enforced."""
    check_schema_limits(schema)
    _get_byte_compiler().compile(schema)


def check_schema_limits(schema: str) -> None:
    """Raise EngineError if a schema is too large or complex to compile safely."""
    if len(schema) > MAX_SCHEMA_CHARS:
        raise _schema_error(f"longer than {MAX_SCHEMA_CHARS} characters")
    try:
        check_schema(schema)
    except UsageError as error:
        raise EngineError(str(error), "bad_request") from error


def to_llamacpp_grammar(constraint: Constraint, special_token_ids: Mapping[str, int]) -> str:
    """Convert a constraint to a Lark grammar for the llama.cpp engine. Raises EngineError if it is rejected."""
    if isinstance(constraint, Step):  # exo enforces steps itself, so the llama.cpp server's limits do not apply.
        return _to_lark(constraint, special_token_ids, _COMPILE_OPTIONS)
    # A plain string is a JSON schema, which is the same as a `Choice` with that schema as its only alternative.
    choice = constraint if isinstance(constraint, Choice) else Choice(schema=constraint)
    if choice.schema is not None and sum_array_bounds(_load_schema(choice.schema)) > MAX_LLAMACPP_ARRAY_ITEMS:
        reason = f"minItems and maxItems in the JSON schema add up to more than {MAX_LLAMACPP_ARRAY_ITEMS}"
        raise EngineError(f"{reason}, the limit of the llamacpp engine", "unsupported")
    # The server bundles another llguidance version, which allows unbounded whitespace unless the separators are fixed.
    options: dict[str, object] = dict(_COMPILE_OPTIONS)
    options |= {"whitespace_flexible": False, "item_separator": ", ", "key_separator": ": "}
    del options["whitespace_pattern"]
    return _to_lark(choice, special_token_ids, options)


def _to_json_grammar(schema: str) -> str:
    from llguidance import LLMatcher

    try:
        return LLMatcher.grammar_from_json_schema(schema, overrides=_COMPILE_OPTIONS)
    except ValueError as error:
        raise _schema_error(str(error)) from None


def _load_schema(schema: str) -> Any:
    """Validate a schema and return it as llguidance compiles it."""
    [grammar] = json.loads(_to_json_grammar(_get_byte_compiler().effective_schema(schema)))["grammars"]
    return grammar["json_schema"]


def _join_literals(part: Part | Step) -> str:
    """Return all literal text in a constraint, joined by spaces, to search it for special tokens."""
    match part:
        case str():
            return part.replace(GAP, " ")
        case Choice():
            return " ".join(part.literals)
        case OneOf():
            return " ".join(_join_literals(item) for branch in part.branches for item in branch)
        case Step():
            return " ".join(map(_join_literals, part.parts))


def _to_lark(constraint: Choice | Step, special_token_ids: Mapping[str, int], options: Mapping[str, object]) -> str:
    """Write a constraint in llguidance's Lark syntax."""
    text = _join_literals(constraint)
    used_token_ids = {token: token_id for token, token_id in special_token_ids.items() if token and token in text}
    if isinstance(constraint, Choice):
        writer = _LarkWriter(used_token_ids, options)
        return f"{_LARK_HEADER}\nstart: {writer.write_part(constraint)}"
    # Allow every `\uXXXX` escape. Otherwise a model that began `\u00e9` would be forced to end it with other digits.
    writer = _LarkWriter(used_token_ids, {**options, "json_allow_general_unicode_escapes": True})
    any_text = "/(?s:.+)/?"  # The token that completes a step may also contain the start of the next step.
    start_rule = f"start: {writer.write_sequence(constraint.parts)} {any_text}"
    # The writer uses `WS` for the optional whitespace in a step. The bound keeps a model from emitting it forever.
    whitespace_terminal = r"WS: /[ \t\n]{1,20}/"
    terminals = [f"{name}: {definition}" for definition, name in writer.terminal_names.items()]
    return "\n".join([_LARK_HEADER, start_rule, whitespace_terminal, *terminals])


class _LarkWriter:
    """Writes the parts of a constraint as Lark expressions, and collects the terminals that they refer to."""

    def __init__(self, special_token_ids: Mapping[str, int], json_options: Mapping[str, object]) -> None:
        self._special_token_ids = special_token_ids
        self._json_options = json_options
        longest_first = sorted(special_token_ids, key=len, reverse=True)
        any_token = "|".join(map(re.escape, longest_first)) or "(?!)"  # `(?!)` never matches.
        self._special_pattern = re.compile(f"({any_token})")
        self.terminal_names = dict[str, str]()  # by the terminal's definition

    def write_sequence(self, parts: Sequence[Part]) -> str:
        return " ".join(
            self._write_literal(part) if isinstance(part, str) else f"({self.write_part(part)})" for part in parts
        )

    def write_part(self, part: Part) -> str:
        match part:
            case str():
                return self._write_literal(part)
            case Choice():
                alternatives = list(map(self._write_literal, part.literals))
                if part.schema is not None:
                    schema = {**_load_schema(part.schema), "x-guidance": self._json_options}
                    alternatives.append(f"%json {json.dumps(schema)}")
                return " | ".join(alternatives)
            case OneOf():
                return " | ".join(map(self.write_sequence, part.branches))

    def _write_literal(self, literal: str) -> str:
        """Split a literal into special tokens and the text between them, and write each piece."""
        lexemes = []
        for piece in filter(None, self._special_pattern.split(literal)):
            lexeme = self._write_text(piece)
            if piece in self._special_token_ids:  # A Lark string never matches a special token, so accept its ID too.
                lexeme = f"({lexeme} | <[{self._special_token_ids[piece]}]>)"
            lexemes.append(lexeme)
        return " ".join(lexemes) or '""'

    def _write_text(self, text: str) -> str:
        """Write text as quoted strings, with optional whitespace (`WS?`) at each `GAP`."""
        strings = [json.dumps(piece, ensure_ascii=False) if piece else "" for piece in re.split(f"{GAP}+", text)]
        expression = " WS? ".join(strings)
        if len(strings) == 1 or not any(strings):  # It has no gap, or nothing but a gap.
            return expression
        # The lexer does not backtrack, so text with gaps must be one named terminal.
        return self.terminal_names.setdefault(expression, f"T{len(self.terminal_names)}")


def sum_array_bounds(schema: object) -> float:
    """Add up the larger of minItems and maxItems over all arrays in a schema."""
    if isinstance(schema, list):
        return sum(map(sum_array_bounds, schema))
    if not isinstance(schema, dict):
        return 0
    values = (schema.get("minItems"), schema.get("maxItems"))
    bounds = [value for value in values if isinstance(value, int | float)]
    return max([0, *bounds]) + sum(map(sum_array_bounds, schema.values()))


def _schema_error(reason: str) -> EngineError:
    return EngineError(f"invalid or unsupported JSON schema: {' '.join(reason.split())}", "bad_request")


def _enforcement_error(matcher: LLMatcher) -> EngineError:
    return EngineError(f"cannot enforce the JSON schema: {_format_matcher_error(matcher)}")


def _compute_token_mask(matcher: LLMatcher) -> bytes:
    """Return one byte per token (0 if disallowed), or empty bytes if no token is allowed."""
    allowed = b"" if matcher.is_error() else matcher.compute_logit_bias()
    return b"" if matcher.is_error() or allowed.count(0) == len(allowed) else allowed


def _format_matcher_error(matcher: LLMatcher) -> str:
    message = matcher.get_error().partition("<non-verbose/>")[0].strip()
    return "no value satisfies the schema" if not message or message.startswith("NoExtension") else message
