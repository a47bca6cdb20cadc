"""Compatibility of a draft source with the model and engine that it drafts for."""

from collections.abc import Iterable

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.engines import engine_profile
from exo_cli.engine.core.instance import Draft, Precision
from exo_cli.engine.core.models.architectures import ARCHITECTURES
from exo_cli.engine.core.models.vision import LIBRARY_BYTES
from exo_cli.engine.core.placement.gguf_drafts import find_draft_head
from exo_cli.engine.core.placement.memory import bits_per_weight
from exo_cli.engine.core.placement.runtime_memory import CACHE_GROWTH_TOKENS, RuntimeMemory
from exo_cli.engine.core.topology import NodeFacts

_MAX_VOCABULARY_PADDING = 128
"""Models with one tokenizer may pad their embeddings differently, as the sizes of Qwen2.5 do."""
MTP_FAMILIES = tuple(sorted(name for name, architecture in ARCHITECTURES.items() if architecture.mtp))
"""The architectures whose checkpoints can have a multi-token prediction head."""
MTP_LAYER_FAMILIES = tuple(name for name in MTP_FAMILIES if ARCHITECTURES[name].mtp == "layer")
"""Those that store it as one more decoder layer."""
MTP_CONTEXT_TOKENS = 4096
"""The most positions that an MTP head attends to. It then starts again."""


def validate_draft(target: ModelCard, draft: Draft | None, engine: str, nodes: Iterable[NodeFacts] = ()) -> str | None:
    """Return why an engine cannot speculate with `draft`, or None. The tokenizers are compared later, at load time.

    `draft` is a draft model's card, "mtp" (the target's multi-token prediction head), "lookup" (prompt lookup),
    "none" (speculation is off), or None (unspecified). `nodes` have the descriptor of a plugin.
    """
    if draft is None or draft == "none":
        return None
    if "draft" not in engine_profile(engine, nodes).options:
        return f"the {engine!a} engine does not support speculative decoding"
    if not target.supports("completion"):
        return f"{target.model_id} does not generate text"
    if draft == "mtp":
        return _validate_mtp(target, engine)
    if isinstance(draft, str):  # Only "lookup" remains, which works with any model.
        return None
    return _validate_draft_model(target, draft, engine)


def estimate_mtp_bytes(card: ModelCard, *, on_cpu: bool, precision: Precision | None) -> int:
    """Estimate the bytes that an MTP head adds to rank 0: one layer and a projection, unquantized, and a KV cache."""
    memory = RuntimeMemory(card, MTP_CONTEXT_TOKENS, on_cpu=on_cpu)
    layer_specs = memory.layout.specs
    element_bytes = 4 if precision == "float32" else 2
    largest_layer_bits = max(spec.weight_bytes for spec in layer_specs) * 8
    n_layer_weights = largest_layer_bits / bits_per_weight(card)
    n_projection_weights = 2 * card.hidden_size**2  # It maps a hidden state and an embedding to one hidden state.
    cache_bytes = max(memory.cache_bytes(spec, MTP_CONTEXT_TOKENS + CACHE_GROWTH_TOKENS) for spec in layer_specs)
    library_bytes = 0 if card.supports("vision") else LIBRARY_BYTES  # For mlx-vlm, which a vision model already counts.
    return int(element_bytes * (n_layer_weights + n_projection_weights)) + cache_bytes + library_bytes


def _validate_mtp(target: ModelCard, engine: str) -> str | None:
    """Return why an engine cannot draft with the model's own multi-token prediction head, or None."""
    profile = engine_profile(engine)
    if profile.memory == "offload":
        if find_draft_head(target, "mtp"):
            return None
        return f"found no MTP head in {target.model_id}; name a GGUF file that keeps it, or pass the head's own file"
    if profile.architectures != "decoder":
        return f"the {engine!a} engine does not support mtp"
    if target.source == "gguf" or target.own_code:
        return "on the mlx engine, mtp needs a safetensors model without remote code"
    if target.family not in MTP_FAMILIES:
        return f"mtp supports {', '.join(MTP_FAMILIES)}, but {target.model_id} has architecture {target.family!a}"
    return None


def _validate_draft_model(target: ModelCard, draft: ModelCard, engine: str) -> str | None:
    if draft.model_id == target.model_id:
        return f"{target.model_id} cannot be its own draft model"
    if abs(draft.vocab_size - target.vocab_size) > _MAX_VOCABULARY_PADDING:
        sizes = f"{draft.vocab_size} and {target.vocab_size} tokens"
        return f"{draft.model_id} and {target.model_id} have different vocabularies ({sizes})"
    head = find_draft_head(target, draft)
    if head and (head.hidden_size != target.hidden_size or head.last_input_layer > target.n_layers):
        return f"{draft.model_id} is a draft head for a model of other dimensions than {target.model_id}"
    if draft.own_code:
        return f"{draft.model_id} requires remote code, which a draft model may not run"
    needs_known_architecture = engine_profile(engine).architectures == "decoder"
    if needs_known_architecture and draft.source != "gguf" and draft.family not in ARCHITECTURES:
        return f"{draft.model_id} has architecture {draft.family!a}, which is not supported for draft models"
    return None
