"""Match a name that is not a model's to the catalog. Versions and sizes are never treated as misspellings."""

import re
from collections.abc import Iterable
from difflib import get_close_matches

from exo_cli.engine.core.errors import PERMANENT, NotFoundError
from exo_cli.engine.core.hints import Hint, quote
from exo_cli.engine.store.catalogue import load_catalog, resolve_short_name

_SIZE = r"e?\d[\d.]*[bm]\b"
_PRECISION_SUFFIXES = ("-8bit", "-bf16")


def resolve_tagged_name(name: str) -> str | None:
    """Return the catalog's name for one of Ollama's: `qwen3:4b` is `qwen3-4b`, and `qwen3:30b` is `qwen3-30b-a3b`."""
    if "/" in name:
        return None
    dashed = name.removesuffix(":latest").replace(":", "-")
    if resolve_short_name(dashed) != dashed:
        return dashed
    family, _, size = name.partition(":")
    entry = load_catalog().get(family)  # A name without a size, such as smollm2, has one in its repository.
    if entry and re.fullmatch(_SIZE, size) and size in entry.repository.lower().split("-"):
        return family
    pattern = re.compile(rf"{re.escape(dashed)}-a\d+b")
    return next(filter(pattern.fullmatch, load_catalog()), None)


def unknown_model_error(name: str, known: Iterable[str]) -> NotFoundError:
    """Build the error for a name without an owner. It suggests a known name, else lists the family in the catalog."""
    message = f"unknown model {name!a}"
    typed = name.lower().removesuffix(":latest")
    family = re.split(rf":|-(?={_SIZE})", typed)[0]
    members = [each for each in load_catalog() if f"{each}-".startswith(f"{family}-")]
    members = [each for each in members if not each.endswith(_PRECISION_SUFFIXES)]
    candidates = sorted(set(known) - {name})
    suggestions = [] if typed == family and len(members) > 1 else _match_words(typed, candidates)
    size = re.search(_SIZE, typed.removeprefix(family))
    if size and not suggestions and (same_size := resolve_tagged_name(f"{family}:{size[0]}")):
        suggestions = [same_size]  # The rest of the tag names a variant, as in 7b-instruct-q4_0.
    if members and not suggestions:
        hints: list[str] = [Hint(f"exo models fit {quote(family)}", "which of these fit")]
        if size:
            # The hub's names have a dash before the version, as in gemma-3-270m.
            word = re.split(r"[\d-]", family)[0]
            hints.append(Hint(f"exo models search {quote(word)} {quote(size[0])}", "look on Hugging Face"))
        listing = "".join(f"\n  {member}" for member in members)
        return NotFoundError(f"{message}; the catalog has:{listing}", *hints, details=PERMANENT)
    suggestions = suggestions or _match_spelling(typed, candidates)
    hints = [f"exo place {quote(each)}" for each in suggestions] or [f"exo models search {quote(family)}"]
    return NotFoundError(message, *hints, details={**PERMANENT, "suggestions": suggestions})


def _match_words(name: str, candidates: Iterable[str]) -> list[str]:
    """Return the shortest candidate that has all words of `name`, counting those of its repository."""

    def split_words(text: str) -> set[str]:
        return set(re.split(r"[-:/_ ]", text.lower())) - {""}

    words = split_words(name)
    matches = [each for each in candidates if words and words <= split_words(f"{each} {resolve_short_name(each)}")]
    return [min(matches, key=len)] if matches else []


def _match_spelling(name: str, candidates: Iterable[str]) -> list[str]:
    """Return the candidates that are spelled like `name` and have the same numbers."""
    numbers = re.findall(r"\d+", name)
    alike = [each for each in candidates if re.findall(r"\d+", each) == numbers]
    return get_close_matches(name.replace(":", "-"), alike, n=2)
