"""Answers that are JSON of a schema: which tokens may come next, and when the value is complete.

The only file that knows llguidance, which is imported when somebody asks for it. Laws: what ends by itself is valid; an
answer may end exactly where its value is complete; blanks between the parts of a value are few, so that a model which
likes them does not write them forever. A keyword that cannot be held to is refused, and so is a schema of nothing.
"""

import json
from collections.abc import Callable, Iterable, Sequence
from functools import cache, cached_property, lru_cache
from typing import TYPE_CHECKING, Any, cast

from exo_cli.engine.core.limits import MAX_LLAMACPP_ARRAY_ITEMS
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.formats import exact
from exo_cli.engine.inference.letters import Letters

if TYPE_CHECKING:
    import mlx.core as mx
    from llguidance import LLMatcher, LLTokenizer
    from llguidance._lib import JsonCompileOptions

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
