"""When llama.cpp speculates by default, and what that adds to its memory besides the file of a draft model.

tests/engine/inference/llamacpp/test_draft_heads.py compares the sizes with what llama.cpp reports.
"""

from dataclasses import replace
from typing import TYPE_CHECKING

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.fallbacks import FallbackKind
from exo_cli.engine.core.instance import Draft
from exo_cli.engine.core.models.layout import DraftHead, GgufLayer, GgufLayout
from exo_cli.engine.core.placement.gguf_memory import GgufMemory
from exo_cli.engine.core.placement.runtime_memory import FLOAT32_BYTES

if TYPE_CHECKING:  # A runner imports this module, and needs no commands.
    from exo_cli.engine.core.protocol.commands import PlaceInstance

LOOKUP_DRAFT_TOKENS = 12
"""Also the length of the match that starts a draft, which llama.cpp does not allow to be the longer one.

Its drafts cannot pause for concurrent streams, where a wrong token costs nearly as much as a right one. Shorter matches
are mostly chance: five tokens waste three to seven times as many drafts on new text, and speed up an edit no more.
"""
MODEL_DRAFT_TOKENS, _BLOCK_DRAFT_TOKENS = 3, 7
_MAX_HEAD_BATCH_TOKENS = 512
"""A model's larger batches save copies of its experts from RAM. Its own head keeps them on the GPU, and needs none."""
_HEAD_INPUT_COPIES = 3
"""The hidden states that a head reads are in the model's output, in the drafter and in the head's batch."""


def defaults_to_lookup(command: PlaceInstance, layout: GgufLayout, *, is_split: bool) -> bool:
    """Return whether prompt lookup drafts without `--draft`. A runner measures it, and recovery ends a loss."""
    if command.draft is not None or layout.pooling:  # A model with pooling embeds or reranks, and generates no tokens.
        return False
    if command.dropped_drafts and command.dropped_drafts.kind is FallbackKind.DRAFTS:
        return False
    # Before each draft, llama.cpp copies the recurrent states to rank 0: tens of megabytes from every other rank.
    return not (is_split and any(spec.state_size for spec in layout.specs))


def find_draft_head(target: ModelCard, draft: Draft | None) -> DraftHead | None:
    """Return the draft head that `draft` selects, or None if it selects none.

    `draft` is either the name of a drafting method, such as "mtp", or the card of a separate GGUF file.
    """
    if draft == "mtp":  # The head must be part of the target's file, beside the model itself.
        head = target.gguf_layout.draft_head if target.gguf_layout else None
        return head if head and not head.is_whole_file else None
    if isinstance(draft, ModelCard):  # The file must hold only a head. If it also holds a model, that model drafts.
        head = draft.gguf_layout.draft_head if draft.gguf_layout else None
        return head if head and head.is_whole_file else None
    return None


def count_draft_tokens(head: DraftHead | None) -> int:
    """Return the longest draft of a head or, with None, of a draft model. Some heads draft a block in one pass."""
    return _BLOCK_DRAFT_TOKENS if head and head.kind in {"dflash", "dspark"} else MODEL_DRAFT_TOKENS


def count_head_batch_tokens(head: DraftHead | None, batch_tokens: int) -> int:
    """Return the batch of a draft head or, with None, of a draft model, beside a model with `batch_tokens`."""
    if head is None or head.is_whole_file:
        return batch_tokens
    return min(batch_tokens, _MAX_HEAD_BATCH_TOKENS)


def count_head_bytes(memory: GgufMemory, head: DraftHead) -> int:
    """Return a draft head's bytes on its device: its KV cache, its inputs and, if it is built in, a compute buffer."""
    unquantized = GgufMemory(memory.card, memory.cache_tokens, memory.n_slots, memory.batch_tokens)
    size = unquantized.cache_bytes(GgufLayer(dense_bytes=0, kv_size=head.kv_size)) + _count_input_bytes(memory, head)
    return size if head.is_whole_file else size + _size_head(memory, head).compute_bytes(has_head=True)


def count_verification_bytes(memory: GgufMemory, head: DraftHead | None) -> int:
    """Return the RAM for verifying drafts: their logits, a recurrent state to roll back to, and any head's buffers."""
    state_bytes = FLOAT32_BYTES * sum(layer.state_size for layer in memory.layout.layers)
    max_draft_tokens = LOOKUP_DRAFT_TOKENS  # No drafting method proposes more tokens than prompt lookup does.
    logits_bytes = FLOAT32_BYTES * max_draft_tokens * memory.card.vocab_size
    size = memory.n_slots * (logits_bytes + state_bytes)
    if head is not None:
        # The draft head's inputs are hidden states of the model, of which llama.cpp keeps several copies.
        size += _HEAD_INPUT_COPIES * _count_input_bytes(memory, head)
        # Add a compute buffer without logits. `has_head` refers to the model's output head, not to the draft head.
        size += _size_head(memory, head).compute_bytes(has_head=False)
    return size


def _size_head(memory: GgufMemory, head: DraftHead) -> GgufMemory:
    return replace(memory, batch_tokens=count_head_batch_tokens(head, memory.batch_tokens))


def _count_input_bytes(memory: GgufMemory, head: DraftHead) -> int:
    return FLOAT32_BYTES * memory.batch_tokens * head.n_inputs * head.hidden_size
