"""Tell whether one of Ollama's Go templates, which exo cannot render, says more than a model's Jinja template."""

import re
from collections.abc import Iterator

_ACTION = re.compile(r"\{\{-?\s*+(.*?)(\}\}|\Z)", re.DOTALL)
"""An unclosed action matches up to the end. Otherwise every later `{{` would scan the rest again."""
_OPTIONAL_FEATURE = re.compile(r"tool|think|suffix", re.IGNORECASE)
_PHRASE_END = re.compile(r"\n|<[^<>\s]++>|\[/?[A-Z_]++\]|(?i:\b(?:system|user|assistant|model)\b)")
"""A line break, a special token or a role. A Jinja template may have the last two in variables."""
_WORD = re.compile(r"[^\W\d_]+")


def list_phrases(template: str) -> set[str]:
    """Return the phrases that a Go template writes into a plain chat. Raises ValueError if it is malformed."""
    phrases = {_normalize(part) for text in _select_plain_text(template) for part in _PHRASE_END.split(text)}
    return phrases - {""}


def adds_phrases(phrases: set[str], jinja: str) -> bool:
    """Return whether the Jinja template `jinja` lacks any phrase from `list_phrases`."""
    known_text = _normalize(jinja.replace("\\n", " "))
    return any(phrase not in known_text for phrase in phrases)


def _normalize(text: str) -> str:
    return " ".join(_WORD.findall(text.lower()))


def _select_plain_text(template: str) -> Iterator[str]:
    """Yield a Go template's literal text, except in the branches for tools, reasoning and infilling."""
    is_plain = [True]  # One entry for the template, and one for each open branch.
    first_text, *parts = _ACTION.split(template)
    yield first_text
    for action, closing, text in zip(parts[::3], parts[1::3], parts[2::3], strict=True):
        if not closing:
            raise ValueError("unclosed {{")
        if re.match(r"(else|end)\b", action) and len(is_plain) > 1:
            is_plain.pop()
        if re.match(r"(if|else|range|with)\b", action):
            is_plain.append(is_plain[-1] and not _OPTIONAL_FEATURE.search(action))
        if is_plain[-1]:
            yield text
