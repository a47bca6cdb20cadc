"""Tensor parallelism. Summation order differs from a single rank, so results match only up to rounding."""

import json
import queue
import socket
import threading
from contextlib import ExitStack, suppress
from types import SimpleNamespace

import mlx.core as mx
import pytest

from exo_cli.engine.core.cards import card_from_config
from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.inference import EngineError, GroupLostError, patches
from exo_cli.engine.inference.mlx.parallel import tensor
from exo_cli.engine.inference.mlx.parallel.channels import split_ring_address
from exo_cli.engine.inference.mlx.parallel.ring import FrameHeader, Op
from exo_cli.engine.inference.mlx.parallel.tensor_slicing import slice_layer
from exo_cli.engine.inference.mlx_lm_imports import build_model
from exo_cli.engine.runner.protocol import Assign, Connect, Memory
from tests.e2e.cluster import wait_until
from tests.engine.core.placement.test_tensor_shares import make_cluster, make_node, plan
from tests.engine.inference import engine_worker
from tests.engine.inference.fake_ring import FakeRing, FakeStage
from tests.engine.inference.rank_groups import (
    KEY,
    RunnerGroup,
    compute_sharded_logits,
    find_free_addresses,
    generate_single_rank,
)
from tests.engine.inference.reference_logits import TOLERANCE, compare_logits, compute_reference_logits, find_mismatches
from tests.engine.inference.tensor_splits import SPLITS, measure_split_errors
from tests.engine.inference.tiny_models import CONFIGS, LAYERS
from tests.engine.runner.child_harness import GatedRunner, RunnerProcess, make_instance
from tests.support.tiny_architectures import write_tiny_model

DIMENSIONS = {"hidden_size": 64, "head_dim": 16, "intermediate_size": 128}


@pytest.mark.long
def test_tensor_parallel_runners_match_single_runner(tmp_path):
    """Covers concurrent greedy and sampled requests, and a cancellation."""
    folder = write_tiny_model(tmp_path / "m", "llama", narrow=True, **DIMENSIONS)
    prompts = {"t-1": "many words " * 20, "t-2": "short", "t-3": "neither"}
    sampling = {"t-1": {"temperature": 0}, "t-2": {"temperature": 1, "seed": 5}, "t-3": {"temperature": 0}}
    expected = [generate_single_rank(folder, prompts[name], max_tokens=12, **sampling[name]) for name in prompts]
    with ExitStack() as stack:
        group = RunnerGroup(stack, folder, 2, child=GatedRunner, strategy="tensor")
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
    folder = write_tiny_model(tmp_path / "m", "qwen3", narrow=True, dtype="float16")
    with ExitStack() as stack:
        group = RunnerGroup(stack, folder, 2, strategy="tensor", precisions=("float32", "stored"))
        notes = [
            next(report.note for report in child.reports if isinstance(report, Memory)) for child in group.children
        ]
        assert notes == ["weights as stored: to match another rank", "weights as stored: requested"]
        group.submit("t", temperature=0, max_tokens=4)
        assert group.done("t")[0].reason in ("length", "stop")
        group.stop()


@pytest.mark.long
@pytest.mark.parametrize(("split", "names"), [("three-ranks", ["qwen3_5_moe"]), ("3-to-1", ["deepseek_v3"])])
def test_uneven_split_matches_single_rank(tmp_path, split, names):
    """tests/numerics/test_tensor.py runs every architecture."""
    assert find_mismatches(measure_split_errors(tmp_path, names, SPLITS[split], quantized=True)) == {}


@pytest.mark.long
@pytest.mark.gpu_path
def test_aligned_shares_give_aligned_slices_that_match_a_single_rank(tmp_path):
    """The gated delta layers are sliced too, and prefill in chunks."""
    heads = {"num_attention_heads": 8, "num_key_value_heads": 4, "linear_num_key_heads": 4, "linear_num_value_heads": 8}
    folder = write_tiny_model(tmp_path / "m", "qwen3_5", quantized=True, intermediate_size=640, **heads)
    config = json.loads((folder / "config.json").read_text())
    state = make_cluster(*(make_node(speed=speed, backends=("mlx_cuda",)) for speed in (13, 10)))
    shares = plan(state, card_from_config("m", config, 1 << 20), context_tokens=256).shares
    for rank, width in enumerate((384, 256)):
        layer = build_model(config).layers[0]
        slice_layer(layer, rank, shares, None)
        assert layer.mlp.down_proj.weight.shape[1] == width
    with patches.using_originals():
        expected = compute_reference_logits({"m": folder})
    environment = {"SHARES": json.dumps(shares), "MLX_DISABLE_COMPILE": "1"}  # On a CPU, it runs a C++ compiler.
    actual = compute_sharded_logits(2, [folder], "tensor", engine_worker.__name__, env=environment)
    assert compare_logits(expected, actual)["m"] < TOLERANCE


@pytest.mark.long
def test_unencrypted_group_refuses_a_rank_with_another_key():
    instance = make_instance("mlx", layers=LAYERS, ranks=2, strategy="tensor", transport="tcp")
    ring = tuple(find_free_addresses(2))
    with RunnerProcess() as first, RunnerProcess() as second:
        for rank, child in enumerate((first, second)):
            child.send(Assign(instance=instance, runner_id=f"i-1-{rank}", threads=1, precision="auto"))
            child.send(Connect(ring=ring, key=Secret(bytes([rank]) * 32).text))
        first.read_to_eof()
        assert "rank 1 did not prove that it holds the ring's key" in str(first.reports[-1])


@pytest.mark.long
def test_unencrypted_group_refuses_a_local_relay():
    """Whoever relays a connection passes on the ranks' proofs, and would then see the activations."""

    def forward(source, sink):
        with suppress(OSError):
            while data := source.recv(1 << 16):
                sink.sendall(data)

    def dial_second_rank():
        with suppress(ConnectionRefusedError):
            return socket.create_connection(split_ring_address(ring[1]))

    instance = make_instance("mlx", layers=LAYERS, ranks=2, strategy="tensor", transport="tcp")
    ring = tuple(find_free_addresses(2))
    with socket.create_server(("127.0.0.1", 0)) as relay, RunnerProcess() as first, RunnerProcess() as second:
        relayed_ring = (ring[0], f"127.0.0.1:{relay.getsockname()[1]}")
        for rank, child in enumerate((first, second)):
            child.send(Assign(instance=instance, runner_id=f"i-1-{rank}", threads=1, precision="auto"))
            child.send(Connect(ring=ring if rank else relayed_ring, key=KEY))
        relay.settimeout(100)
        with relay.accept()[0] as upstream, wait_until(dial_second_rank, "rank 1") as downstream:
            for ends in ((upstream, downstream), (downstream, upstream)):
                threading.Thread(target=forward, args=ends, daemon=True).start()
            assert "relays the connection to rank 1" in second.wait_for_status("RunnerFailed", 60).error_message


@pytest.mark.long
def test_rank_holds_only_its_share():
    layer = build_model(CONFIGS["llama"] | DIMENSIONS | {"num_attention_heads": 8, "num_key_value_heads": 4}).layers[0]
    slice_layer(layer, 1, (3, 1), None)
    assert (layer.self_attn.k_proj.weight.shape, layer.mlp.down_proj.weight.shape) == ((16, 64), (64, 32))


def test_slicing_rejects_more_ranks_than_heads():
    with pytest.raises(EngineError, match="Attention has too few heads or quantization groups for 5 ranks"):
        slice_layer(build_model(CONFIGS["llama"]).layers[0], 0, [1] * 5, None)


def test_slicing_rejects_a_member_with_an_unknown_role():
    layer = build_model(CONFIGS["llama"]).layers[0]
    layer.self_attn.head_scales = mx.ones(4)
    with pytest.raises(EngineError, match=r"cannot divide Attention\.head_scales"):
        slice_layer(layer, 0, (1, 1), None)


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
