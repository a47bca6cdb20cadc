"""Chunked prefill for the gated delta rule, which mlx-lm runs one token at a time where it has no Metal kernel.

Each token decays a state S [Dv, Dk] by its gate g, then adds `u k^T`, where `u = beta * (v - S k)`. Within a chunk, the
updates u solve a unit lower triangular system, so only the state between chunks is sequential (Yang et al., "Gated
Delta Networks", 2024; for per-channel gates, "Kimi Linear", 2025).

Gates are only ever multiplied, because strong decay underflows to zero, which has no logarithm or reciprocal. MLX has
no triangular solver on a GPU, so the inverse is built from matrix products.
"""

import sys
from collections.abc import Callable, Iterator
from functools import partial

import mlx.core as mx

from exo_cli.engine.inference import patches
from exo_cli.engine.inference.mlx.device import on_gpu

_CHUNK_TOKENS = 64
_MIN_TOKENS = 16
"""Fewer tokens take fewer operations one at a time."""
_MODULES = ("mlx_lm.models.gated_delta", "mlx_vlm.models.gated_delta")


def install_chunked_gated_delta() -> None:
    """Replace `gated_delta_ops` for this process, in the libraries whose models have imported it."""
    for module in filter(None, map(sys.modules.get, _MODULES)):
        sequential = patches.get_original(module, "gated_delta_ops")
        patches.replace_function(module, "gated_delta_ops", partial(_gated_delta_ops, sequential))


def _gated_delta_ops(
    sequential: Callable[..., tuple[mx.array, ...]],
    q: mx.array,
    k: mx.array,
    v: mx.array,
    g: mx.array,
    beta: mx.array,
    state: mx.array | None = None,
    mask: mx.array | None = None,
    state_steps: int | None = None,
) -> tuple[mx.array, ...]:
    """Run the chunked form, or the library's `sequential` one for few tokens or for per-token states."""
    if state_steps is not None:  # mlx-vlm asks for the states after single tokens.
        return sequential(q, k, v, g, beta, state, mask, state_steps)
    if q.shape[1] < _MIN_TOKENS:
        return sequential(q, k, v, g, beta, state, mask)
    out, state = chunked_gated_delta(q, k, v, g, beta, state, mask)
    if on_gpu():
        # End the CUDA graph here. mlx-vlm reports that its own chunked form fails in `cudaGraphAddDependencies` if not.
        mx.async_eval(out, state)  # type: ignore[no-untyped-call]  # its stub has no types
    return out, state


def chunked_gated_delta(
    q: mx.array,
    k: mx.array,
    v: mx.array,
    g: mx.array,
    beta: mx.array,
    state: mx.array | None = None,
    mask: mx.array | None = None,
) -> tuple[mx.array, mx.array]:
    """Compute mlx-lm's `gated_delta_ops` in float32. Return the output [B, L, H, Dv] and the state [B, H, Dv, Dk].

    q and k are [B, L, Hk, Dk], v is [B, L, H, Dv], g is [B, L, H] or [B, L, H, Dk], and beta is [B, L, H]. Consecutive
    heads share a query and key. Positions outside `mask` [B, L] leave the state unchanged. C is the chunk size.
    """
    batch_size, length, n_heads, value_dim = v.shape
    key_dim = k.shape[-1]
    dtype = q.dtype
    next_power_of_two = 1 << (length - 1).bit_length()
    chunk_size = min(_CHUNK_TOKENS, next_power_of_two)
    n_padding = -length % chunk_size

    def to_chunks(x: mx.array, neutral: int = 0) -> mx.array:
        """Convert [B, L, heads, D] to [chunks, B, H, C, D]. Masked and added positions get the `neutral` value."""
        if mask is not None:
            x = mx.where(mask[..., None, None], x, neutral)
        if n_padding:
            x = mx.pad(x, [(0, 0), (0, n_padding), (0, 0), (0, 0)], constant_values=neutral)
        x = x.reshape(batch_size, -1, chunk_size, *x.shape[2:])  # [B, chunks, C, heads, D]
        x = x.transpose(1, 0, 3, 2, 4)  # [chunks, B, heads, C, D]
        x = mx.repeat(x, n_heads // x.shape[2], axis=2)  # Queries and keys may have fewer heads than H.
        return mx.contiguous(x).astype(mx.float32)

    q, k, v, beta = map(to_chunks, (q, k, v, beta[..., None]))
    g = to_chunks(g if g.ndim == 4 else g[..., None], neutral=1)
    # Everything that does not depend on the state is computed for all chunks at once.
    qk, kk = _decayed_scores(q, k, g)  # Both are [chunks, B, H, C, C].
    # If a chunk starts with the state S, its updates are `solver @ (v - S k)`.
    solver = _invert_unit_lower(beta * kk) * _transpose(beta)  # This is inverse(I + diag(beta) @ kk) @ diag(beta).
    decay_since_start, decay_until_end = _cumulative_decays(g, chunk_size)
    # S decays from the chunk's start until a token reads S. A token's update decays from there until the chunk's end.
    read_q, read_k, write_k = q * decay_since_start, k * decay_since_start, k * decay_until_end
    chunk_decay = decay_since_start[..., -1:, :]
    operands = read_q, read_k, write_k, v, qk, solver, chunk_decay

    state = mx.zeros((batch_size, n_heads, value_dim, key_dim)) if state is None else state.astype(mx.float32)
    outputs = []
    for read_q_i, read_k_i, write_k_i, v_i, qk_i, solver_i, chunk_decay_i in zip(*operands, strict=True):
        updates = solver_i @ (v_i - read_k_i @ _transpose(state))
        outputs.append((read_q_i @ _transpose(state) + qk_i @ updates).astype(dtype))
        state = state * chunk_decay_i + _transpose(updates) @ write_k_i
    return mx.concatenate([out.swapaxes(1, 2) for out in outputs], axis=1)[:, :length], state


def _decayed_scores(q: mx.array, k: mx.array, g: mx.array) -> tuple[mx.array, mx.array]:
    """Return the query-key scores qk and the key-key scores kk, both [..., C, C], for chunks of C tokens.

    q and k are [..., C, D], and the gates g are [..., C, 1] or [..., C, D]. With decay = g[j + 1] * ... * g[i]:
        qk[i, j] = sum(q[i] * decay * k[j]) for j <= i
        kk[i, j] = sum(k[i] * decay * k[j]) for j < i
    The scores above the diagonal are 0. The diagonal of kk is unspecified.
    """
    chunk_size = g.shape[-2]
    if g.shape[-1] == 1:  # One gate per head, which can be applied after the matmul.
        below_diagonal = mx.tri(chunk_size, chunk_size, -1, dtype=mx.bool_)
        factors = mx.where(below_diagonal, g, 1)  # Column j is [1, ..., 1, g[j + 1], g[j + 2], ...].
        decay = mx.tril(mx.cumprod(factors, axis=-2))  # Multiplying down column j gives g[j + 1] * ... * g[i] in row i.
        return (q @ _transpose(k)) * decay, (k @ _transpose(k)) * decay

    # Per-channel gates must be applied before the matmul, so each decay is split into a factor for i and one for j.
    # The loop cuts the chunk into blocks of 1, 2, 4, ... tokens. Each pass fills scores for which j lies in the block
    # just before the block of i, so that the decay can be split at the boundary between the two blocks.
    qk = (q @ _transpose(k)) * mx.eye(chunk_size)  # On the diagonal, there is no decay.
    kk = mx.zeros((chunk_size, chunk_size))
    for block_size, scores_to_fill in _block_sizes_and_masks(chunk_size):
        # decay = since_block_start[i] * until_block_end[j]. Both factors are at most 1, so neither can overflow.
        since_block_start, until_block_end = _cumulative_decays(g, block_size)
        decayed_keys = _transpose(k * until_block_end)
        qk = mx.where(scores_to_fill, (q * since_block_start) @ decayed_keys, qk)
        kk = mx.where(scores_to_fill, (k * since_block_start) @ decayed_keys, kk)
    return qk, kk


def _cumulative_decays(g: mx.array, size: int) -> tuple[mx.array, mx.array]:
    """Multiply the gates [..., C, D] in blocks of `size` positions: those up to each position, and those after it."""
    if size == 1:
        return g, mx.array(1.0)
    blocks = g.reshape(-1, size, g.shape[-1])
    since_start = mx.cumprod(blocks, axis=1)
    until_end = mx.cumprod(blocks, axis=1, reverse=True, inclusive=False)
    return since_start.reshape(g.shape), until_end.reshape(g.shape)


def _invert_unit_lower(matrix: mx.array) -> mx.array:
    """Invert lower triangular matrices [..., n, n], taking the diagonal as 1 and the upper triangle as 0.

    Each step doubles the size of the inverted diagonal blocks: [[A, 0], [X, B]] has the inverse
    [[A^-1, 0], [-B^-1 X A^-1, B^-1]]. A Neumann series is avoided because its terms can grow exponentially.
    """
    inverse = mx.eye(matrix.shape[-1])
    for block_size, lower_left_mask in _block_sizes_and_masks(matrix.shape[-1]):
        lower_left = mx.where(lower_left_mask, matrix, 0)  # The block X of every pair A, B.
        # For blocks of size 1, `inverse` is still the identity, so the matmuls can be skipped.
        inverse = inverse - (lower_left if block_size == 1 else inverse @ lower_left @ inverse)
    return inverse


def _block_sizes_and_masks(n: int) -> Iterator[tuple[int, mx.array]]:
    """Tile the strict lower triangle of an n x n matrix with square blocks. Yield each size 1, 2, 4, ... and its mask.

    For n = 4, the mask of size 1 selects the entries [1, 0] and [3, 2], and the mask of size 2 selects [2:4, 0:2].
    """
    for size in (1 << level for level in range(n.bit_length() - 1)):
        block = mx.arange(n) // size
        yield size, (block[:, None] == block + 1) & (block % 2 == 0)


def _transpose(matrices: mx.array) -> mx.array:
    return matrices.swapaxes(-1, -2)
