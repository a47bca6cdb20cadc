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
    """Return the catalog name for an Ollama name, or None: `qwen3:4b` is `qwen3-4b`, `qwen3:30b` is `qwen3-30b-a3b`."""
    if "/" in name:
        return None
    dashed = name.removesuffix(":latest").replace(":", "-")
    if resolve_short_name(dashed) != dashed:  # The catalog has this name.
        return dashed
    family, _, size = name.partition(":")
    # Some catalog names, such as smollm2, have no size. Look for the size in their repository's name.
    entry = load_catalog().get(family)
    if entry and re.fullmatch(_SIZE, size) and size in entry.repository.lower().split("-"):
        return family
    mixture_of_experts = re.compile(rf"{re.escape(dashed)}-a\d+b")  # The suffix counts the active parameters.
    return next(filter(mixture_of_experts.fullmatch, load_catalog()), None)


def unknown_model_error(name: str, known: Iterable[str]) -> NotFoundError:
    """Build the error for an unknown name that has no `org/` prefix.

    Suggest the `known` name that has the same words, or else the same family and size. Failing that, list the family's
    models in the catalog. If it has none, suggest similar spellings or a search.
    """
    message = f"unknown model {name!a}"
    normalized = name.lower().removesuffix(":latest")
    family = re.split(rf":|-(?={_SIZE})", normalized)[0]  # The part before the tag or size: qwen3 in qwen3-4b.
    family_members = _list_family_members(family)
    candidates = sorted(set(known) - {name})

    names_whole_family = normalized == family and len(family_members) > 1
    if names_whole_family:  # Every member would match equally well, so let the user choose.
        return _family_listing_error(message, family, family_members, size=None)

    size_match = re.search(_SIZE, normalized.removeprefix(family))
    size = size_match[0] if size_match else None  # For example, 7b in qwen2.5:7b-instruct-q4_0.
    close_matches = _match_words(normalized, candidates) or _match_size(family, size)
    if family_members and not close_matches:
        return _family_listing_error(message, family, family_members, size=size)

    suggestions = close_matches or _match_spelling(normalized, candidates)
    hints = [f"exo place {quote(suggestion)}" for suggestion in suggestions] or [f"exo models search {quote(family)}"]
    return NotFoundError(message, *hints, details={**PERMANENT, "suggestions": suggestions})


def _family_listing_error(message: str, family: str, members: Iterable[str], size: str | None) -> NotFoundError:
    hints: list[str] = [Hint(f"exo models fit {quote(family)}", "which of these fit")]
    if size:  # Search without the version, which the hub spells differently: gemma3 is gemma-3.
        unversioned = re.split(r"[\d-]", family)[0]
        hints.append(Hint(f"exo models search {quote(unversioned)} {quote(size)}", "look on Hugging Face"))
    listing = "".join(f"\n  {member}" for member in members)
    return NotFoundError(f"{message}; the catalog has:{listing}", *hints, details=PERMANENT)


def _list_family_members(family: str) -> list[str]:
    """Return the catalog's names in a family, without the variants at higher precision."""
    members = [name for name in load_catalog() if name == family or name.startswith(f"{family}-")]
    return [name for name in members if not name.endswith(_PRECISION_SUFFIXES)]


def _match_words(name: str, candidates: Iterable[str]) -> list[str]:
    """Return, as a list of at most one, the shortest candidate whose name and repository have all words of `name`."""

    def split_words(text: str) -> set[str]:
        return set(re.split(r"[-:/_ ]", text.lower())) - {""}

    words = split_words(name)
    if not words:
        return []
    matches = [known for known in candidates if words <= split_words(f"{known} {resolve_short_name(known)}")]
    return [min(matches, key=len)] if matches else []


def _match_size(family: str, size: str | None) -> list[str]:
    """Return, as a list of at most one, the catalog name that has this family and size."""
    catalog_name = resolve_tagged_name(f"{family}:{size}") if size else None
    return [catalog_name] if catalog_name else []


def _match_spelling(name: str, candidates: Iterable[str]) -> list[str]:
    """Return the candidates that are spelled like `name` and have the same numbers."""
    numbers = re.findall(r"\d+", name)
    alike = [known for known in candidates if re.findall(r"\d+", known) == numbers]
    return get_close_matches(name.replace(":", "-"), alike, n=2)
