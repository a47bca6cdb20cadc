"""A small model on rank 0 that drafts tokens for speculative decoding."""

import copy
from collections.abc import Callable

import mlx.core as mx

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.placement.runtime_memory import FusedPrefill, RuntimeMemory
from exo_cli.engine.inference.mlx import device
from exo_cli.engine.inference.mlx.caches.kv_cache import PromptCache, cache_state, select_checkpointed, trim_cache
from exo_cli.engine.inference.mlx.caches.snapshots import restore_snapshot
from exo_cli.engine.inference.mlx.model_runner import ModelAdapter, release_prefill_buffers
from exo_cli.engine.inference.prefixes import MAX_GENERATION_SUFFIX_TOKENS, common_prefix_length
from exo_cli.engine.inference.text.tokenizer import ModelTokenizer

_CHUNK_TOKENS = 256
_STEP_OVERHEAD = 0.03
_VOCABULARY_SAMPLES = 2000


def has_same_vocabulary(target: ModelTokenizer, draft: ModelTokenizer, vocab_size: int) -> bool:
    """Return whether two tokenizers decode a sample of token IDs to the same text."""
    margin = vocab_size // 20  # Skip both ends, where related models differ in their special tokens.
    tokens = list(range(margin, vocab_size - margin, 1 + vocab_size // _VOCABULARY_SAMPLES))
    return target.decode(tokens) == draft.decode(tokens)


class DraftModel:
    """A draft model with one KV cache. `token_cost` is its time per token, in decode steps of the target.

    The cache must be rewound when a draft is rejected or the prompt changes. Sliding windows and recurrent states
    cannot be trimmed, so those layers return to a snapshot instead. `_snapshots` holds up to two, by position: one from
    the start of the last draft and, for the conversation's next turn, one from near the end of the prompt.
    """

    hidden_states = None
    """Unlike an MTP head, it needs none from the target."""

    def __init__(
        self,
        model: ModelAdapter,
        card: ModelCard,
        target: ModelCard,
        context_tokens: int,
        fused_prefill: FusedPrefill = FusedPrefill.ALWAYS,
    ) -> None:
        self._model = model
        self.context_tokens = context_tokens
        self._vocab_size = card.vocab_size
        self._target_vocab_size = target.vocab_size
        self._memory = RuntimeMemory(card, context_tokens, on_cpu=not device.on_gpu(), fused_prefill=fused_prefill)
        self.token_cost = _STEP_OVERHEAD + card.storage_bytes / max(1, target.storage_bytes)
        self._cache = model.new_cache()
        self._needs_snapshots = bool(select_checkpointed(self._cache))
        self._snapshots: dict[int, PromptCache] = {}
        self._cached_tokens: list[int] = []
        self._cache_salt = ""

    def set_cache_salt(self, salt: str) -> None:
        """Forget the cached sequence if it belongs to another account."""
        if salt != self._cache_salt:
            self._cache_salt = salt
            self._cached_tokens = []

    def propose(
        self, tokens: list[int], length: int, sample: Callable[[mx.array, int], int], prompt_length: int = 0
    ) -> list[int]:
        """Draft `length` tokens after `tokens`, calling `sample` with logits [1, V] and the offset in the draft.

        The first `prompt_length` tokens are the prompt. Each call prefills at most one chunk, so that a long prompt
        does not stall the response. The draft is empty until the cache has caught up with `tokens`.
        """
        cached_tokens = self._cached_tokens
        self._cached_tokens = []  # An error below leaves the cache unusable.
        # The last token is always fed again, because the draft starts from its logits.
        reusable_length = min(common_prefix_length(cached_tokens, tokens), len(tokens) - 1)
        start = self._rewind(len(cached_tokens), reusable_length)
        logits, end = self._prefill_chunk(tokens, start, prompt_length)
        has_caught_up = end == len(tokens)

        draft = list[int]()
        if has_caught_up:
            draft.append(sample(logits, 0))
            for offset in range(1, length):
                draft.append(sample(self._forward(draft[-1:]), offset))
        mx.eval(cache_state(self._cache))
        if not has_caught_up:
            release_prefill_buffers()
        self._cached_tokens = tokens[:end] + draft[:-1]  # The last draft token has not been fed to the model.
        return draft

    def _prefill_chunk(self, tokens: list[int], start: int, prompt_length: int) -> tuple[mx.array, int]:
        """Feed one chunk of `tokens`, from index `start`. Return its last position's logits, and its end index."""
        # A chat template may render the prompt's last tokens differently in the next turn. The tokens before those are
        # stable, so a snapshot at the end of the stable tokens can be reused in the next turn.
        stable_length = prompt_length - MAX_GENERATION_SUFFIX_TOKENS
        must_stop_for_snapshot = self._needs_snapshots and start < stable_length
        max_end = stable_length if must_stop_for_snapshot else len(tokens)
        end = start + self._memory.fit_chunk(min(_CHUNK_TOKENS, max_end - start), position=start)
        logits = self._forward(tokens[start:end])
        if self._needs_snapshots and end in (stable_length, len(tokens)):
            self._take_snapshot(end, stable_length)
        return logits, end

    def _take_snapshot(self, position: int, stable_length: int) -> None:
        """Snapshot the cache at `position`, and keep at most one older snapshot, for the conversation's next turn."""
        # The next turn's prompt will repeat the first `stable_length` tokens, so keep the latest snapshot within those.
        latest_stable = max((older for older in self._snapshots if older <= stable_length), default=None)
        kept = {} if latest_stable is None else {latest_stable: self._snapshots[latest_stable]}
        untrimmable_layers = select_checkpointed(self._cache)
        self._snapshots = kept | {position: copy.deepcopy(untrimmable_layers)}

    def _rewind(self, cached_length: int, max_length: int) -> int:
        """Shorten the cache from `cached_length` positions to at most `max_length`, and return its new length."""
        self._snapshots = {position: saved for position, saved in self._snapshots.items() if position <= max_length}
        new_length = max_length
        if self._needs_snapshots and max_length < cached_length:  # Go further back, to the latest snapshot.
            new_length = max(self._snapshots, default=0)
        if new_length == 0:
            self._cache = self._model.new_cache()
        elif new_length < cached_length:
            trim_cache(self._cache, cached_length - new_length)
            if untrimmable_layers := select_checkpointed(self._cache):  # Restoring consumes a snapshot, so pass a copy.
                restore_snapshot(untrimmable_layers, copy.deepcopy(self._snapshots[new_length]))
        return new_length

    def _forward(self, tokens: list[int]) -> mx.array:
        """Return the last position's logits over the target's vocabulary, which may be padded differently."""
        inputs = mx.array([[min(token, self._vocab_size - 1) for token in tokens]])
        logits = self._model.compute_logits(self._model.forward_tokens(inputs, self._cache))
        padding = self._target_vocab_size - logits.shape[1]
        if padding > 0:
            return mx.pad(logits, [(0, 0), (0, padding)], constant_values=-float("inf"))
        return logits[:, : self._target_vocab_size]
