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
    mixture_of_experts = re.compile(rf"{re.escape(dashed)}-a\d+b")  # The suffix counts the active parameters.
    return next(filter(mixture_of_experts.fullmatch, load_catalog()), None)


def unknown_model_error(name: str, known: Iterable[str]) -> NotFoundError:
    """Build the error for a name without an owner. It suggests a known name, else lists the family in the catalog."""
    message = f"unknown model {name!a}"
    typed = name.lower().removesuffix(":latest")
    family = re.split(rf":|-(?={_SIZE})", typed)[0]
    members = _list_family_members(family)
    candidates = sorted(set(known) - {name})
    is_ambiguous = typed == family and len(members) > 1
    suggestions = [] if is_ambiguous else _match_words(typed, candidates)
    size = re.search(_SIZE, typed.removeprefix(family))
    if size and not suggestions and (same_size := resolve_tagged_name(f"{family}:{size[0]}")):
        suggestions = [same_size]  # The rest of the tag names a variant, as in 7b-instruct-q4_0.
    if members and not suggestions:
        hints: list[str] = [Hint(f"exo models fit {quote(family)}", "which of these fit")]
        if size:
            # The hub's names have a dash before the version, as in gemma-3-270m.
            unversioned = re.split(r"[\d-]", family)[0]
            hints.append(Hint(f"exo models search {quote(unversioned)} {quote(size[0])}", "look on Hugging Face"))
        listing = "".join(f"\n  {member}" for member in members)
        return NotFoundError(f"{message}; the catalog has:{listing}", *hints, details=PERMANENT)
    suggestions = suggestions or _match_spelling(typed, candidates)
    hints = [f"exo place {quote(suggestion)}" for suggestion in suggestions] or [f"exo models search {quote(family)}"]
    return NotFoundError(message, *hints, details={**PERMANENT, "suggestions": suggestions})


def _list_family_members(family: str) -> list[str]:
    """Return the catalog's names in a family, without the variants at higher precision."""
    members = [name for name in load_catalog() if name == family or name.startswith(f"{family}-")]
    return [name for name in members if not name.endswith(_PRECISION_SUFFIXES)]


def _match_words(name: str, candidates: Iterable[str]) -> list[str]:
    """Return the shortest candidate that has all words of `name`, counting those of its repository."""

    def split_words(text: str) -> set[str]:
        return set(re.split(r"[-:/_ ]", text.lower())) - {""}

    words = split_words(name)
    if not words:
        return []
    matches = [known for known in candidates if words <= split_words(f"{known} {resolve_short_name(known)}")]
    return [min(matches, key=len)] if matches else []


def _match_spelling(name: str, candidates: Iterable[str]) -> list[str]:
    """Return the candidates that are spelled like `name` and have the same numbers."""
    numbers = re.findall(r"\d+", name)
    alike = [known for known in candidates if re.findall(r"\d+", known) == numbers]
    return get_close_matches(name.replace(":", "-"), alike, n=2)
