"""Rank 0's side of the disk tier: when all ranks save, and which prefix all of them can restore."""

from exo_cli.engine.inference.mlx.disk_cache.keys import BLOCK_TOKENS, PrefixKeys, key_positions
from exo_cli.engine.inference.mlx.model_runner import ModelRunner
from exo_cli.engine.inference.prefixes import MIN_PREFIX_TOKENS

_STATE_INTERVAL_TOKENS = 4096
"""How much of an interrupted prefill a model with sliding windows or recurrent states may lose."""


class DiskCoordinator:
    """Saves and restores the unbatched KV caches of all ranks. Other ranks get hashes, never tokens.

    Full-attention layers are saved in blocks of tokens. Sliding windows and recurrent layers (`_has_state`) are saved
    whole, as the state at one position.
    """

    def __init__(self, model_runner: ModelRunner) -> None:
        self._model_runner = model_runner
        self._has_state = model_runner.kv_caches.needs_checkpoints()

    def save_chunk(self, cache_id: int, tokens: list[int], start: int, end: int) -> None:
        """Save the blocks that prefilling `start:end` completed, and at intervals the state, ahead of decode."""
        has_crossed_interval = start // _STATE_INTERVAL_TOKENS < end // _STATE_INTERVAL_TOKENS
        has_completed_block = start // BLOCK_TOKENS < end // BLOCK_TOKENS
        if self._has_state and has_crossed_interval:
            self.save(cache_id, tokens[:end])
        elif has_completed_block:
            whole_blocks_end = end - end % BLOCK_TOKENS
            keys = self._keys(tokens[:end]).blocks(whole_blocks_end)
            n_saved_blocks = start // BLOCK_TOKENS
            self._model_runner.broadcast("save", cache_id, keys, n_saved_blocks)

    def save(self, cache_id: int, tokens: list[int], prompt_length: int = 0) -> None:
        """Save a cache that holds `tokens`. A model without state also saves the prompt alone, for when it repeats."""
        keys = self._keys(tokens)
        lengths = [len(tokens)]
        if not self._has_state and 0 < prompt_length <= len(tokens):
            lengths.insert(0, prompt_length - 1)  # The last token of a prompt always runs again, for its logits.
        n_saved_blocks = 0  # No block is assumed to be on disk.
        for length in lengths:
            if length >= MIN_PREFIX_TOKENS:
                self._model_runner.broadcast("save", cache_id, keys.prefix(length), n_saved_blocks)

    def find_longest(self, tokens: list[int], min_length: int) -> int:
        """Return the length of the longest prefix of at least `min_length` tokens that all ranks hold, or 0."""
        keys = self._keys(tokens)
        # A length is a candidate if rank 0 has a file that ends there, and whose key matches these tokens.
        available = set(self._model_runner.rank_cache.find())
        ends = {key_positions(key).stop for key in available}
        lengths = [end for end in ends if min_length <= end <= len(tokens) and keys.last(end) in available]
        if not lengths:
            return 0
        # Keep the keys that every rank holds. A failed rank answers None.
        keys_by_length = {length: keys.prefix(length) for length in lengths}
        needed_keys = {key for prefix_keys in keys_by_length.values() for key in prefix_keys}
        for rank_keys in self._model_runner.gather("find", sorted(needed_keys)):
            available.intersection_update(rank_keys or ())
        return max((length for length in lengths if available.issuperset(keys_by_length[length])), default=0)

    def load(self, cache_id: int, tokens: list[int]) -> bool:
        """Load a prefix on all ranks at once. Return False, with its damaged files deleted, if any rank fails."""
        self._model_runner.broadcast("load", cache_id, self._keys(tokens).prefix(len(tokens)), len(tokens))
        is_loaded = all(self._model_runner.gather("holds", cache_id))
        if not is_loaded:
            self._model_runner.drop(cache_id)
        return is_loaded

    def _keys(self, tokens: list[int]) -> PrefixKeys:
        return PrefixKeys(tokens, has_state=self._has_state)
