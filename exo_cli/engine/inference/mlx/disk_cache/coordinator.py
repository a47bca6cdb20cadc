"""Rank 0's side of the disk tier: when all ranks save, and which prefix all of them can restore."""

from exo_cli.engine.inference.cache_salt import get_history_tag
from exo_cli.engine.inference.mlx.disk_cache.keys import BLOCK_TOKENS, PrefixKeys, key_positions
from exo_cli.engine.inference.mlx.model_runner import ModelRunner
from exo_cli.engine.inference.prefixes import MIN_PREFIX_TOKENS

_STATE_INTERVAL_TOKENS = 4096
"""How much of an interrupted prefill a model with sliding windows or recurrent states may lose."""


class DiskCoordinator:
    """Saves and restores the unbatched KV caches of all ranks. Other ranks get hashes, never tokens.

    Full-attention layers are saved in *blocks* of `BLOCK_TOKENS` tokens. *Stateful layers* (sliding-window and
    recurrent ones) cannot be cut into blocks or rewound, so they are saved whole, as the *state* at one position.
    A *key* names the file of a block or a state, by its end position and a hash of all tokens up to there.
    Restoring a prefix takes all of its blocks and, with stateful layers, the state at its end.
    """

    def __init__(self, model_runner: ModelRunner) -> None:
        self._model_runner = model_runner
        self._has_stateful_layers = model_runner.kv_caches.needs_checkpoints()

    def save_chunk(self, cache_id: int, tokens: list[int], start: int, end: int) -> None:
        """Save the progress of a prefill that has just processed `tokens[start:end]`.

        Newly completed blocks are always saved. Stateful layers are saved only every `_STATE_INTERVAL_TOKENS` tokens.
        """
        has_crossed_interval = start // _STATE_INTERVAL_TOKENS < end // _STATE_INTERVAL_TOKENS
        has_completed_block = start // BLOCK_TOKENS < end // BLOCK_TOKENS
        if self._has_stateful_layers and has_crossed_interval:
            self.save(cache_id, tokens[:end])  # This saves both the blocks and the state.
        elif has_completed_block:
            whole_blocks_end = end - end % BLOCK_TOKENS
            keys = self._keys(tokens[:end]).blocks(whole_blocks_end)
            n_saved_blocks = start // BLOCK_TOKENS
            self._model_runner.broadcast("save", cache_id, keys, n_saved_blocks, get_history_tag(tokens))

    def save(self, cache_id: int, tokens: list[int], prompt_length: int = 0) -> None:
        """Make all ranks save the blocks and any state of a cache that holds `tokens`, unless the cache is too short.

        The prompt is also saved as a prefix of its own, in case the same prompt is sent again. That is impossible with
        stateful layers, because their state has already moved past the prompt.
        """
        keys = self._keys(tokens)
        lengths = [len(tokens)]
        if not self._has_stateful_layers and 0 < prompt_length <= len(tokens):
            lengths.insert(0, prompt_length - 1)  # The last token of a prompt always runs again, for its logits.
        n_keys_to_skip = 0  # Each rank checks every key, and writes the files that are missing.
        for length in lengths:
            if length >= MIN_PREFIX_TOKENS:
                self._model_runner.broadcast(
                    "save", cache_id, keys.prefix(length), n_keys_to_skip, get_history_tag(tokens)
                )

    def find_longest(self, tokens: list[int], min_length: int) -> int:
        """Return the length of the longest prefix of at least `min_length` tokens that all ranks have on disk, or 0."""
        local_keys = set(self._model_runner.rank_cache.find())  # Every key that rank 0 has on disk.
        needed_keys_by_length = self._find_candidates(tokens, min_length, local_keys)
        if not needed_keys_by_length:
            return 0
        all_needed_keys = {key for keys in needed_keys_by_length.values() for key in keys}
        common_keys = local_keys & self._find_on_all_ranks(all_needed_keys)
        restorable_lengths = [length for length, keys in needed_keys_by_length.items() if common_keys.issuperset(keys)]
        return max(restorable_lengths, default=0)

    def _find_candidates(self, tokens: list[int], min_length: int, saved_keys: set[str]) -> dict[int, list[str]]:
        """Map the length of each prefix that may be on disk to all the keys that restoring that prefix takes.

        A prefix may be on disk if its final key, which names its state or its last block, is among `saved_keys`.
        """
        prefix_keys = self._keys(tokens)
        saved_lengths = {key_positions(key).stop for key in saved_keys}
        return {
            length: prefix_keys.prefix(length)
            for length in saved_lengths
            if min_length <= length <= len(tokens) and prefix_keys.last(length) in saved_keys
        }

    def _find_on_all_ranks(self, keys: set[str]) -> set[str]:
        """Return those of `keys` that every rank has on disk."""
        keys_by_rank = self._model_runner.gather("find", sorted(keys))
        return keys.intersection(*(rank_keys or () for rank_keys in keys_by_rank))  # A failed rank answers None.

    def load(self, cache_id: int, tokens: list[int]) -> bool:
        """Load the saved prefix `tokens` into the cache `cache_id` on all ranks. Return False if any rank fails."""
        length = len(tokens)
        file_keys = self._keys(tokens).prefix(length)  # The keys of all blocks, and of the state if there is one.
        self._model_runner.broadcast("load", cache_id, file_keys, length)  # A rank deletes any damaged file it reads.
        is_loaded = all(self._model_runner.gather("holds", cache_id))  # Call `RankCache.holds(cache_id)` on each rank.
        if not is_loaded:
            self._model_runner.drop(cache_id)
        return is_loaded

    def _keys(self, tokens: list[int]) -> PrefixKeys:
        return PrefixKeys(tokens, has_state=self._has_stateful_layers)
