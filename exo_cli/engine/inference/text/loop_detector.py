"""Detect a repetition loop in generated tokens, including one whose cycles differ a little.

Each token ends a *phrase*: the last few words in prose, but a long run of tokens in code, or where there is a number.
So prose may vary and still repeat, while one new value in a table or a log makes a long stretch new. The *evidence* is
a cumulative sum (CUSUM), which rises with each phrase that has recently occurred several times, and falls with each new
one. Taking up another part of the prompt clears it, since a model may work through a list with one formula.
It depends only on the prompt and the tokens, so a resumed response gets the same verdict at the same token.
"""

import math
import re
from collections import Counter, deque
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class LoopRule:
    """How much repetition makes a loop.

    Attributes:
        window_tokens: How far back the occurrences of a phrase are counted.
        min_occurrences: From which occurrence on a phrase is repeated. Models write a draft out several times.
        limit_tokens: The evidence that makes a loop. Each repeated phrase adds one.
        novelty_cost: The evidence that a new phrase cancels.
        request_factor: Multiplies the limit if the cycle is a few words, or is in the prompt, which may ask for it.
        data_factor: Multiplies the limit if the cycle is a few numbers or symbols, like an array of zeros.
        ignores_list_numbers: Whether the items of a list count as equal if only their numbers differ.
    """

    window_tokens: int
    min_occurrences: int
    limit_tokens: int
    novelty_cost: int
    request_factor: float
    data_factor: float
    ignores_list_numbers: bool = False


QUICK_RULE = LoopRule(
    window_tokens=1024,
    min_occurrences=4,
    limit_tokens=150,
    novelty_cost=1,
    request_factor=1,
    data_factor=math.inf,
    ignores_list_numbers=True,
)
"""Only for reasoning, where a false verdict makes the model answer early, but loses no answer."""
STRICT_RULE = LoopRule(
    window_tokens=16_384, min_occurrences=8, limit_tokens=4096, novelty_cost=16, request_factor=4, data_factor=8
)

_PHRASE_WORDS, _MAX_PHRASE_TOKENS = 6, 128
_SHINGLE_LETTERS, _MIN_SHINGLES = 8, 16
_MAX_LIST_DIGITS = 3
_FILLER_TOKENS, _FILLER_SHARE = 3, 0.75
_WORD = re.compile(r" [a-z]+| ?[^\W\x00-\x7f]+")
"""A token of running text. Some scripts have no spaces or lower case."""
_DIGIT = re.compile(r"\d")
_NON_LETTERS = re.compile(r"[\W\d_]+")


class LoopDetector:
    """Applies a rule to a stream of tokens. `tolerance` multiplies its limit."""

    def __init__(self, rule: LoopRule, prompt: str = "", tolerance: float = 1) -> None:
        self._rule = rule
        self._prompt = prompt
        self._limit = rule.limit_tokens * tolerance
        self._held_digits = ""  # They begin the line, and the next token shows whether they number a list.
        self._position = 0
        self._tokens: tuple[str, ...] = ()  # The longest phrase that ends at the last token.
        self._word_positions = deque[int](maxlen=_PHRASE_WORDS)  # Only of words after the last digit.
        self._window = deque[int]()  # The hashes of recent phrases.
        self._counts = Counter[int]()
        self._seen_terms = set[str]()  # Every token so far, and every pair of tokens.
        self._evidence = 0
        self._factor: float | None = None  # Chosen when the evidence reaches the limit, and kept until it is gone.

    def feed(self, text: str) -> bool:
        """Take the text of the next token, and return whether the output is in a loop."""
        if self._rule.ignores_list_numbers:
            text = self._drop_list_number(text)
        if not text:
            return False
        n_occurrences = self._count_phrase(hash(self._extend_phrase(text)))
        new_terms = self._add_terms()
        if self._evidence and any(term in self._prompt for term in new_terms):
            self._evidence = 0
        elif n_occurrences >= self._rule.min_occurrences:
            self._evidence += 1
        elif n_occurrences == 1:
            self._evidence = max(0, self._evidence - self._rule.novelty_cost)
        if not self._evidence:
            self._factor = None
        if self._evidence < self._limit:
            return False
        if self._factor is None:
            self._factor = self._choose_factor()
        return self._evidence >= self._limit * self._factor

    def _drop_list_number(self, text: str) -> str:
        """Return a token's text with any digits that were held back, or "" to hold it back too."""
        digits = self._held_digits
        is_line_start = bool(self._tokens) and self._tokens[-1].rstrip(" ").endswith("\n")
        if is_line_start and text.isdigit() and len(digits + text) <= _MAX_LIST_DIGITS:
            self._held_digits += text
            return ""
        self._held_digits = ""
        return text if text in (".", ")") else digits + text

    def _extend_phrase(self, text: str) -> tuple[str, ...]:
        """Append a token, and return the phrase that it ends."""
        self._position += 1
        self._tokens = (*self._tokens[1 - _MAX_PHRASE_TOKENS :], text)
        if _DIGIT.search(text):
            self._word_positions.clear()
        elif _WORD.fullmatch(text):
            self._word_positions.append(self._position)
        if len(self._word_positions) < _PHRASE_WORDS:
            return self._tokens
        n_phrase_tokens = self._position - self._word_positions[0] + 1
        return self._tokens[-n_phrase_tokens:]

    def _count_phrase(self, phrase_hash: int) -> int:
        """Add a phrase to the window, and return how often it occurs there."""
        if len(self._window) == self._rule.window_tokens:
            oldest = self._window.popleft()
            self._counts[oldest] -= 1
            if not self._counts[oldest]:
                del self._counts[oldest]
        self._window.append(phrase_hash)
        self._counts[phrase_hash] += 1
        return self._counts[phrase_hash]

    def _add_terms(self) -> set[str]:
        """Record the last token and the last pair of tokens. Return those that are new."""
        new_terms = {"".join(self._tokens[-n_tokens:]).strip() for n_tokens in (1, 2)} - self._seen_terms
        self._seen_terms |= new_terms
        return new_terms

    def _choose_factor(self) -> float:
        """Classify the latest text. Only its letters are compared, since a copy may be numbered, quoted or escaped."""
        text = "".join(self._tokens)
        if text.isspace():
            return 1
        letters = _extract_letters(text)
        shingles = {letters[end - _SHINGLE_LETTERS : end] for end in range(_SHINGLE_LETTERS, len(letters) + 1)}
        n_commonest = sum(count for _, count in Counter(self._tokens).most_common(_FILLER_TOKENS))
        is_monotonous = len(shingles) < _MIN_SHINGLES or n_commonest >= _FILLER_SHARE * len(self._tokens)
        if is_monotonous:
            is_data = _DIGIT.search(text) or 2 * len(letters) < len("".join(text.split()))
            return self._rule.data_factor if is_data else self._rule.request_factor
        prompt_letters = _extract_letters(self._prompt)
        n_copied = sum(shingle in prompt_letters for shingle in shingles)
        return self._rule.request_factor if 2 * n_copied >= len(shingles) else 1


def _extract_letters(text: str) -> str:
    return _NON_LETTERS.sub("", text).casefold()
