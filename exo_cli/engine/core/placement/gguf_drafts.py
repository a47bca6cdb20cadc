"""When llama.cpp speculates by default, and what that adds to its memory besides the file of a draft model.

tests/engine/inference/llamacpp/test_draft_heads.py compares the sizes with what llama.cpp reports.
"""

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.instance import Draft
from exo_cli.engine.core.models.layout import DraftHead, GgufLayer
from exo_cli.engine.core.placement.gguf_memory import GgufMemory

LOOKUP_DRAFT_TOKENS = 7
_MODEL_DRAFT_TOKENS = 3
_FLOAT32_BYTES = 4
_FEATURE_COPIES = 3
"""The hidden states that a head reads are in the model's output, in the drafter and in the head's batch."""


def is_lookup_cheap(card: ModelCard, *, has_experts_in_ram: bool) -> bool:
    """Return whether prompt lookup is safe as a default, because a rejected draft costs this model little.

    llama.cpp never backs off, and cannot skip drafts for a request. That rules out a recurrent model, whose state is
    copied before each draft and restored and recomputed after a rejection, and experts in RAM, which are read for each
    draft token. With an image projector, recent builds mistake lookup for a missing draft model.
    """
    layout = card.gguf_layout
    if layout is None or layout.pooling or card.projector_bytes or has_experts_in_ram:
        return False
    return not any(spec.state_size for spec in layout.specs)


def find_draft_head(target: ModelCard, draft: Draft | None) -> DraftHead | None:
    """Return the model's built-in head for `mtp`, the head in the file for a draft card, or None if there is none."""
    source = target if draft == "mtp" else draft
    if not isinstance(source, ModelCard) or source.gguf_layout is None:
        return None
    head = source.gguf_layout.draft_head
    expects_whole_file = draft != "mtp"  # A draft file with a built-in head is an ordinary draft model.
    return head if head and head.is_whole_file == expects_whole_file else None


def count_draft_tokens(head: DraftHead | None) -> int:
    """Return the longest draft of a head or, with None, of a draft model. Some heads draft a block in one pass."""
    return LOOKUP_DRAFT_TOKENS if head and head.kind in {"dflash", "dspark"} else _MODEL_DRAFT_TOKENS


def count_head_bytes(memory: GgufMemory, head: DraftHead) -> int:
    """Return a draft head's bytes on its device: its KV cache, its inputs and, if it is built in, a compute buffer."""
    unquantized = GgufMemory(memory.card, memory.cache_tokens, memory.n_slots, memory.batch_tokens)
    size = unquantized.cache_bytes(GgufLayer(dense_bytes=0, kv_size=head.kv_size)) + _count_input_bytes(memory, head)
    return size if head.is_whole_file else size + memory.compute_bytes(has_head=True)


def count_verification_bytes(memory: GgufMemory, head: DraftHead | None) -> int:
    """Return the RAM for verifying drafts: their logits, a recurrent state to roll back to, and a head's inputs."""
    state_bytes = _FLOAT32_BYTES * sum(layer.state_size for layer in memory.layout.layers)
    logits_bytes = _FLOAT32_BYTES * LOOKUP_DRAFT_TOKENS * memory.card.vocab_size  # No draft is longer than a lookup's.
    size = memory.n_slots * (logits_bytes + state_bytes)
    if head is not None:
        size += _FEATURE_COPIES * _count_input_bytes(memory, head) + memory.compute_bytes(has_head=False)
    return size


def _count_input_bytes(memory: GgufMemory, head: DraftHead) -> int:
    return _FLOAT32_BYTES * memory.batch_tokens * head.n_inputs * head.hidden_size
