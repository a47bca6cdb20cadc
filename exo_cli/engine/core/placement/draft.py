"""Compatibility of a draft source with the model and engine that it drafts for."""

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.instance import Draft
from exo_cli.engine.core.models.architectures import ARCHITECTURES

_MAX_VOCABULARY_PADDING = 128
"""Models with one tokenizer may pad their embeddings differently, as the sizes of Qwen2.5 do."""


def validate_draft(target: ModelCard, draft: Draft | None, engine: str) -> str | None:
    """Return why an engine cannot speculate with `draft`, or None. Runners compare the tokens themselves."""
    if draft is None or draft == "none":
        return None
    if engine not in {"mlx", "llamacpp"}:
        return f"the {engine!a} engine does not support speculative decoding"
    return None if isinstance(draft, str) else _validate_draft_model(target, draft, engine)


def _validate_draft_model(target: ModelCard, draft: ModelCard, engine: str) -> str | None:
    if draft.model_id == target.model_id:
        return f"{target.model_id} cannot be its own draft model"
    if abs(draft.vocab_size - target.vocab_size) > _MAX_VOCABULARY_PADDING:
        sizes = f"{draft.vocab_size} and {target.vocab_size} tokens"
        return f"{draft.model_id} and {target.model_id} have different vocabularies ({sizes})"
    if draft.own_code:
        return f"{draft.model_id} requires remote code, which a draft model may not run"
    if engine == "mlx" and draft.source != "gguf" and draft.family not in ARCHITECTURES:
        return f"{draft.model_id} has architecture {draft.family!a}, which is not supported for draft models"
    return None
