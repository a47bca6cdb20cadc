"""Tell whether one of Ollama's Go templates, which exo cannot render, says more than a chat template would."""

import re

_ACTION = re.compile(r"\{\{-?\s*(.*?)\}\}", re.DOTALL)
_OPTIONAL_FEATURE = re.compile(r"tool|think|suffix", re.IGNORECASE)
_IMPLIED_WORDS = "system user assistant model bos eos begin endoftext sentence"
"""A Jinja template has these words of roles and special tokens in variables."""
_SPECIAL_TOKEN = re.compile(r"<+[^<>\s]+>+|\[/?[A-Z_]+\]")


def adds_words(template: str, jinja: str) -> bool:
    """Return whether a Go template writes words into a plain chat that the Jinja template `jinja` lacks."""
    known_text = f"{jinja} {_IMPLIED_WORDS}".lower()
    words = re.findall(r"[^\W\d_]+", _select_plain_text(template).lower())
    return any(word not in known_text for word in words)


def check_ignorable(template: str) -> None:
    """Raise ValueError unless a preset's TEMPLATE writes only roles and special tokens, as any chat template does."""
    if adds_words(_SPECIAL_TOKEN.sub(" ", template), jinja=""):
        raise ValueError("exo renders only the model's own chat template; remove this one, or move its text to SYSTEM")


def _select_plain_text(template: str) -> str:
    """Return a Go template's literal text, except in the branches for tools, reasoning and infilling."""
    first_text, *parts = _ACTION.split(template)
    texts = [first_text]
    conditions = list[str]()
    for action, text in zip(parts[::2], parts[1::2], strict=True):
        if re.match(r"(else|end)\b", action) and conditions:
            conditions.pop()
        if re.match(r"(if|else|range|with)\b", action):
            conditions.append(action)
        if not any(map(_OPTIONAL_FEATURE.search, conditions)):
            texts.append(text)
    return " ".join(texts)
