"""Draft with a checkpoint's own multi-token prediction (MTP) head, on rank 0, through mlx-vlm's drafters.

The head predicts a token from the one before it and from the hidden state that produced that one. Rank 0 has the hidden
states of the response under every strategy, but not those of the prompt, so the head attends to the response only.
"""

import itertools
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast

import mlx.core as mx

from exo_cli.engine.core.placement.draft import MTP_CONTEXT_TOKENS, MTP_LAYER_FAMILIES
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.mlx import device
from exo_cli.engine.inference.mlx.loading.loader import ModelDirectory
from exo_cli.engine.inference.mlx.spec_decode.hidden_states import HiddenStateLog
from exo_cli.engine.inference.mlx_lm_fixes.experts import use_mlx_lm_experts
from exo_cli.engine.inference.mlx_lm_imports import get_model_parts
from exo_cli.engine.inference.mlx_vlm_imports import import_mlx_vlm
from exo_cli.engine.inference.prefixes import common_prefix_length

_INITIAL_TOKEN_COST = 0.15


def open_mtp_head(folder: ModelDirectory) -> Any:
    """Return a checkpoint's head, with the interface of mlx-vlm's drafters. Its weights may be lazy.

    Raises:
        EngineError: mlx-vlm is not installed, or the MTP weights are missing or do not match the config.
    """
    is_stored_as_layer = folder.config["model_type"] in MTP_LAYER_FAMILIES
    # An mlx-vlm splitter picks the MTP tensors out of a checkpoint. GLM-5's splitter ("glm_moe_dsa") can find any head
    # that is stored as an extra decoder layer. Given None, mlx-vlm chooses a splitter from the config.
    splitter_type = "glm_moe_dsa" if is_stored_as_layer else None
    mtp_split = import_mlx_vlm("speculative.drafters.mtp_split")
    splitter = mtp_split.get_mtp_splitter(splitter_type, source_config=folder.config)
    _check_mtp_files(folder, splitter)  # This also raises if `splitter` is None.
    try:
        if is_stored_as_layer:
            from exo_cli.engine.inference.mlx.spec_decode.mtp_layer import load_mtp_layer

            return load_mtp_layer(folder)
        vlm_head = splitter.load(folder.path, lazy=True, source_config=folder.config)
    except (ValueError, LookupError, TypeError) as error:
        reason = f"the MTP weights of {folder.path.name} do not match its config.json: {str(error)[:300]}"
        raise EngineError(f"--draft mtp: {reason}", "bad_model") from error
    if not device.on_gpu():  # mlx-vlm built this head, but the CPU kernels know only mlx-lm's expert classes.
        use_mlx_lm_experts(vlm_head)
    return vlm_head


def _check_mtp_files(folder: ModelDirectory, splitter: Any) -> None:
    """Raise EngineError unless mlx-vlm's `splitter` finds MTP tensors, and the files that hold them are present."""
    files = []
    if splitter:
        text_config = splitter.read_text_config(folder.config)
        files = [file for file, _ in splitter.iter_selected(folder.path, text_config)]
    if not files:
        reason = f"{folder.path.name} has no MTP weights, which most conversions drop; place it without --draft"
        raise EngineError(f"--draft mtp: {reason}", "bad_model")
    if missing := [file.name for file in files if not file.is_file()]:
        reason = f"rank 0 lacks {', '.join(missing)}; download the whole model on its node"
        raise EngineError(f"--draft mtp: {reason}", "bad_model")


class MtpDrafter:
    """Has the interface of `DraftModel`. It drafts only from tokens whose hidden states are in `hidden_states`.

    The head has a KV cache of its own, which covers the last `_n_cached` emitted tokens. Whenever tokens are added to
    that cache, the head also predicts the next token, and stores it as the first token of the next draft.
    """

    token_cost = _INITIAL_TOKEN_COST

    def __init__(self, head: Any, model: Any, context_tokens: int) -> None:
        """Share the embedding, final norm and LM head of the target `model`."""
        parts = get_model_parts(model)
        embedding = parts.backbone.embed_tokens
        lm_head = parts.language_model.get("lm_head") or embedding.as_linear  # A tied model has no `lm_head`.
        # The head takes these two modules from an object that has the attribute layout of an mlx-vlm model.
        self._target = SimpleNamespace(model=SimpleNamespace(embed_tokens=embedding), lm_head=lm_head)
        self._head = head
        self._norm = parts.backbone.norm
        self.context_tokens = context_tokens
        self.hidden_states = HiddenStateLog()
        self._last_draft: list[int] = []
        self._n_cached = 0

    def propose(
        self, tokens: list[int], length: int, sample: Callable[[mx.array, int], int], _prompt_length: int = 0
    ) -> list[int]:
        """Draft `length` tokens after `tokens`, calling `sample` with logits [1, V] and the offset in the draft.

        Return [] if the target model has produced no new hidden states.
        """
        hidden, is_continuation = self.hidden_states.take()
        if hidden is None:
            return []
        hidden = self._norm(hidden)
        n_new = hidden.shape[1]  # These hidden states produced the last `n_new` tokens.
        fits_context = self._n_cached + n_new + length <= MTP_CONTEXT_TOKENS
        n_reused = self._n_cached if is_continuation and fits_context else 0
        self._n_cached = 0  # If anything below raises, the cache is unusable and the next call must rebuild it.
        sampler = _to_mlx_vlm_sampler(sample)
        if n_reused > 0:
            self._extend_cache(tokens[-n_new:], hidden, sampler)
        else:  # Start a new cache from the new hidden states alone.
            self._head.reset(self._target)
            target_inputs = tokens[-n_new - 1 : -1]  # The target read each of these to produce the token after it.
            self._head.prefill_from_target_hidden(mx.array([target_inputs]), hidden, tokens[-1], sampler)
        # The head has now sampled and stored the first draft token. `draft_block` returns that token and the others.
        block_size = length + 1  # mlx-vlm counts the token before the draft too.
        target_cache = None  # The head uses only its own cache.
        draft = self._head.draft_block(tokens[-1], hidden[:, -1:], target_cache, block_size, sampler)
        mx.eval(self._head.draft_eval_state())  # Evaluate the lazy updates to the head's cache.
        self._last_draft = cast("list[int]", draft[0].tolist())
        self._n_cached = n_reused + n_new
        return list(self._last_draft)

    def _extend_cache(self, tokens: list[int], hidden: mx.array, sampler: Callable[[mx.array], mx.array]) -> None:
        """Add the new `tokens` to the head's cache and sample a draft token. `hidden[:, i]` produced `tokens[i]`.

        The cache still holds the last draft. `_feed_tokens` assumes that all its tokens but the last match that draft,
        so `tokens` is split after the first mismatch. After the draft [a, b], [a, x, y] is fed as [a, x], then [y].
        """
        split = common_prefix_length(self._last_draft, tokens[:-1]) + 1  # The last token need not match.
        if split == len(tokens):
            self._feed_tokens(tokens, hidden, sampler, starts_draft=True)
            return
        self._feed_tokens(tokens[:split], hidden[:, :split], sampler, starts_draft=False)
        self._feed_tokens(tokens[split:], hidden[:, split:], sampler, starts_draft=True)

    def _feed_tokens(
        self, tokens: list[int], hidden: mx.array, sampler: Callable[[mx.array], mx.array], *, starts_draft: bool
    ) -> None:
        """Add `tokens` to the head's cache. With `starts_draft`, the head samples and stores the first draft token."""
        # mlx-vlm can only add the result of a verification. So present all tokens but the last as an accepted draft.
        draft = mx.array([tokens])  # mlx-vlm reads only the first `n_accepted` of these.
        n_accepted = len(tokens) - 1
        skips_sampler = not starts_draft  # With `greedy`, mlx-vlm takes the argmax and never calls `sampler`.
        self._head.accept_verified_tokens(hidden, draft, n_accepted, tokens, sampler, greedy=skips_sampler)


def _to_mlx_vlm_sampler(sample: Callable[[mx.array, int], int]) -> Callable[[mx.array], mx.array]:
    """Adapt `sample(logits, offset)` to mlx-vlm's `sampler(logits)`. Successive calls get the offsets 0, 1, 2, ..."""
    offsets = itertools.count()
    return lambda logits: mx.array([[sample(logits[0], next(offsets))]])
