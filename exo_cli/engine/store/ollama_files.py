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
    reason: str  # Completes a sentence that starts with the model's name.
    hint: str


def check_gguf_format(card: ModelCard, headers: Sequence[Header]) -> None:
    """Raise InfeasibleError, with an alternative, if only Ollama can run a model."""
    if headers and (refusal := _find_refusal(card, headers)):
        message = f"{card.model_id} {refusal.reason}"
        raise InfeasibleError(message, refusal.hint, code="unsupported_model", details=PERMANENT)


def read_format_warning(name: str, path: Path) -> str | None:
    """Return a warning, to be printed after the model's name, if only Ollama can run the file; else None."""
    with suppress(OSError, AuthError, BadDataError):
        if not path.is_file():
            return None
        with path.open("rb") as stream:
            if not may_be_ollama_file(stream.read(_HEAD_BYTES)):
                return None
        card, headers = read_gguf(path, name)
        if refusal := _find_refusal(card, headers):
            return f"{refusal.reason}; instead: {refusal.hint}"
    return None


def _find_refusal(card: ModelCard, headers: Sequence[Header]) -> _Refusal | None:
    """Return why a file in Ollama's own format cannot run and what to place instead, or None for standard GGUF."""
    if (ollama_file := detect_ollama_file(headers)) is None:
        return None
    reason = f"is in Ollama's own GGUF format ({ollama_file.difference}), which neither MLX nor llama.cpp supports"
    if ollama_file.family and (name := _find_catalog_name(card, ollama_file.family)):
        return _Refusal(reason, f"exo place {name}")
    if ollama_file.family and ollama_file.family.ollama:
        return _Refusal(reason, Hint(f"exo place {ollama_file.family.ollama.example}", "or another size"))
    return _Refusal(reason, Hint("exo place ORG/NAME-GGUF", "the same model from Hugging Face"))


def _find_catalog_name(card: ModelCard, family: Family) -> str | None:
    """Return the most similar name among the catalog's models with the card's family and dimensions, or None."""
    names = [
        entry.name
        for entry in load_catalog().values()
        if entry.config["model_type"] in family.model_types
        and (entry.card.n_layers, entry.card.hidden_size) == (card.n_layers, card.hidden_size)
    ]
    own_name = card.model_id.rpartition("/")[2].lower()
    return max(names, key=lambda name: SequenceMatcher(None, name, own_name).ratio(), default=None)
