"""Explain why a GGUF file in Ollama's own format cannot run, and find the same model in a format that can."""

from collections.abc import Sequence
from contextlib import suppress
from difflib import SequenceMatcher
from pathlib import Path
from typing import NamedTuple

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.errors import PERMANENT, AuthError, BadDataError, InfeasibleError
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.models.families.record import Family
from exo_cli.engine.core.models.gguf_header import Header
from exo_cli.engine.core.models.gguf_ollama import detect_ollama_file, may_be_ollama_file
from exo_cli.engine.store.catalogue import load_catalog
from exo_cli.engine.store.inventory import read_gguf

_HEAD_BYTES = 1 << 16


class _Refusal(NamedTuple):
    predicate: str
    hint: str


def check_gguf_format(card: ModelCard, headers: Sequence[Header]) -> None:
    """Raise InfeasibleError, with an alternative, if only Ollama can run a model."""
    if headers and (refusal := _explain(card, headers)):
        message = f"{card.model_id} {refusal.predicate}"
        raise InfeasibleError(message, refusal.hint, code="unsupported_model", details=PERMANENT)


def read_format_warning(name: str, path: Path) -> str | None:
    """Return the warning for a stored model that only Ollama can run. It follows the model's name."""
    with suppress(OSError, AuthError, BadDataError):
        if not path.is_file():
            return None
        with path.open("rb") as stream:
            if not may_be_ollama_file(stream.read(_HEAD_BYTES)):
                return None
        card, headers = read_gguf(path, name)
        if refusal := _explain(card, headers):
            return f"{refusal.predicate}; instead: {refusal.hint}"
    return None


def _explain(card: ModelCard, headers: Sequence[Header]) -> _Refusal | None:
    """Return why a file in Ollama's own format cannot run and what to place instead, or None for standard GGUF."""
    if (found := detect_ollama_file(headers)) is None:
        return None
    predicate = f"is in Ollama's own GGUF format ({found.difference}), which neither MLX nor llama.cpp supports"
    if found.family and (name := _find_catalog_name(card, found.family)):
        return _Refusal(predicate, f"exo place {name}")
    if found.family and found.family.ollama:
        return _Refusal(predicate, Hint(f"exo place {found.family.ollama.example}", "or another size"))
    return _Refusal(predicate, Hint("exo place ORG/NAME-GGUF", "the same model from Hugging Face"))


def _find_catalog_name(card: ModelCard, family: Family) -> str | None:
    """Return the catalog model with the card's family and dimensions whose name is most similar."""
    names = [
        entry.name
        for entry in load_catalog().values()
        if entry.config["model_type"] in family.model_types
        and (entry.card.n_layers, entry.card.hidden_size) == (card.n_layers, card.hidden_size)
    ]
    own_name = card.model_id.rpartition("/")[2].lower()
    return max(names, key=lambda name: SequenceMatcher(None, name, own_name).ratio(), default=None)
