"""Tensor parallelism. Summation order differs from a single rank, so results match only up to rounding."""

import queue
from contextlib import ExitStack
from types import SimpleNamespace

import mlx.core as mx
import numpy as np
import pytest

from exo_cli.engine.core.strategies.tensor import architectures
from exo_cli.engine.inference import EngineError, GroupLostError
from exo_cli.engine.inference.mlx.parallel import tensor
from exo_cli.engine.inference.mlx.parallel.ring import FrameHeader, Op
from exo_cli.engine.inference.mlx_lm_imports import build_model
from exo_cli.engine.runner.protocol import Memory
from tests.engine.inference.fake_ring import FakeRing, FakeStage
from tests.engine.inference.rank_groups import RunnerGroup, compute_sharded_logits, generate_single_rank
from tests.engine.inference.rank_worker import compute_single_rank_logits
from tests.engine.inference.tiny_models import CONFIGS, write_model

QUANTIZED = ("llama", "qwen3_moe")
MODEL_NAMES = [*sorted(architectures & CONFIGS.keys()), *(f"{name}-quantized" for name in QUANTIZED)]
DIMENSIONS = {"hidden_size": 64, "head_dim": 16, "intermediate_size": 128, "moe_intermediate_size": 64}
"""Large enough to give each of two ranks whole quantization groups."""


@pytest.fixture(scope="module")
def folders(tmp_path_factory):
    root = tmp_path_factory.mktemp("models")
    return [
        write_model(root / name, name.removesuffix("-quantized"), quantized=name.endswith("-quantized"), **DIMENSIONS)
        for name in MODEL_NAMES
    ]


@pytest.fixture(scope="module")
def two_rank_logits(folders):
    return compute_sharded_logits(2, folders, "tensor")


@pytest.mark.long
@pytest.mark.parametrize("name", MODEL_NAMES)
def test_two_rank_logits_match_single_rank(folders, two_rank_logits, name):
    expected = compute_single_rank_logits(folders[MODEL_NAMES.index(name)])
    assert np.ptp(expected) > 0.1
    assert np.allclose(two_rank_logits[name], expected, rtol=0, atol=1e-4)


@pytest.mark.long
def test_tensor_parallel_runners_match_single_runner(folders):
    """Covers concurrent greedy and sampled requests, and a cancellation."""
    folder = folders[MODEL_NAMES.index("llama")]
    prompts = {"t-1": "many words " * 20, "t-2": "short", "t-3": "neither"}
    sampling = {"t-1": {"temperature": 0}, "t-2": {"temperature": 1, "seed": 5}, "t-3": {"temperature": 0}}
    expected = [generate_single_rank(folder, prompts[name], max_tokens=12, **sampling[name]) for name in prompts]
    with ExitStack() as stack:
        group = RunnerGroup(stack, folder, 2, strategy="tensor")
        group.submit("t-0", "endless", temperature=1, seed=1)
        for task_id, text in prompts.items():
            group.submit(task_id, text, max_tokens=12, **sampling[task_id])
        group.children[0].wait_for_tokens(40)
        group.cancel("t-0")
        assert group.done("t-0")[0].reason == "cancelled"
        assert [group.done(name)[0].reason for name in prompts] == ["length"] * 3
        assert list(map(group.text, prompts)) == expected
        group.stop()


@pytest.mark.long
def test_ranks_negotiate_common_precision(tmp_path):
    """An all-reduce over mismatched dtypes would silently produce garbage."""
    folder = write_model(tmp_path / "m", "qwen3", dtype="float16")
    with ExitStack() as stack:
        group = RunnerGroup(stack, folder, 2, strategy="tensor", precisions=("float32", "stored"))
        notes = [
            next(report.note for report in child.reports if isinstance(report, Memory)) for child in group.children
        ]
        assert notes == ["weights as stored: to match another rank", "weights as stored: requested"]
        group.submit("t", temperature=0, max_tokens=4)
        assert group.done("t")[0].reason in ("length", "stop")
        group.stop()


def test_sharding_rejects_indivisible_head_count():
    with pytest.raises(EngineError, match="cannot split the attention heads evenly across 4 ranks"):
        tensor.shard_model(build_model(CONFIGS["llama"]), SimpleNamespace(size=4))


@pytest.mark.gpu_path
@pytest.mark.parametrize(("seconds", "chunk_tokens"), [(0.1, 2048), (0.7, 256), (1.5, 128), (60, 64)])
def test_gpu_prefill_follows_a_barrier_and_shrinks_on_a_slow_link(monkeypatch, seconds, chunk_tokens):
    ring = FakeRing(0, 2, None, queue.SimpleQueue())
    leader = tensor.Leader(FakeStage(), ring)
    monkeypatch.setattr(tensor, "time", SimpleNamespace(perf_counter=iter((0, seconds)).__next__))
    leader.fork(1, 0, 0)
    leader.prefill(1, mx.zeros((1, leader.max_chunk_tokens)), False)
    assert (ring.sent[-1], leader.max_chunk_tokens) == ("barrier", chunk_tokens)


@pytest.mark.parametrize("rank", [1, 2])
def test_follower_forwards_frames_before_computing_and_fails_group_on_error(rank):
    incoming, outgoing = queue.SimpleQueue(), queue.SimpleQueue()
    follower = tensor.Follower(FakeStage(fails_at=[2]), FakeRing(rank, 3, incoming, outgoing))
    compute, hidden = FrameHeader(Op.COMPUTE, 1, positions=2), mx.zeros((1, 2, 1))
    for frame in ((FrameHeader(Op.FORK, 1), None), (compute, hidden), (compute, hidden)):
        incoming.put(frame)
    with pytest.raises(GroupLostError, match=f"rank {rank} failed to run its shard: out of memory"):
        follower.follow()
    forwarded = [outgoing.get_nowait()[0].op for _ in range(outgoing.qsize())]
    assert forwarded == ([Op.FORK, Op.COMPUTE, Op.COMPUTE] if rank == 1 else [])
