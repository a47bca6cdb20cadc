"""Pipeline parallelism: bit-identical results over a loopback ring, and rank failure handling."""

import queue
import signal
import threading
import time
from contextlib import ExitStack, suppress

import mlx.core as mx
import numpy as np
import pytest

from exo_cli.engine.core.models.architectures import BASELINE_ARCHITECTURES
from exo_cli.engine.core.tasks import ImageParams
from exo_cli.engine.inference import EngineError, GroupLostError
from exo_cli.engine.inference.mlx.loading.loader import load_with_mlx_lm, open_model_directory
from exo_cli.engine.inference.mlx.model_runner import LocalModelRunner
from exo_cli.engine.inference.mlx.parallel.pipeline import Follower, Leader
from exo_cli.engine.inference.mlx.parallel.ring import FrameHeader, Op
from exo_cli.engine.inference.mlx_lm_imports import import_mlx_lm_full
from exo_cli.engine.runner.protocol import Assign, Connect, Done, Generate
from tests.engine.inference.fake_ring import FakeRing, FakeStage
from tests.engine.inference.rank_groups import RunnerGroup, compute_sharded_logits, generate_single_rank
from tests.engine.inference.rank_worker import CHUNK_TOKENS, PROMPT, compute_single_rank_logits, load_stage
from tests.engine.inference.tiny_models import CONTEXT
from tests.engine.runner.child_harness import GatedRunner, RunnerProcess, make_instance
from tests.support.tiny_architectures import write_tiny_model

QUANTIZED = ("llama", "qwen3_moe")
TWO_RANK_MODELS = ("cohere2", "gemma2", "gpt_oss", "granite", "mistral3", "qwen3_moe-quantized")
THREE_RANK_MODELS = ("llama", "qwen3", "qwen3_moe", "gemma3_text")
# About 1 in 40 tiny-model responses ends before the third token. This seed yields hundreds of tokens.
LONG_OUTPUT_SAMPLING = {"temperature": 1, "seed": 1}
MODEL_NAMES = [*BASELINE_ARCHITECTURES, *(f"{name}-quantized" for name in QUANTIZED)]


@pytest.fixture(scope="module")
def folders(tmp_path_factory):
    root = tmp_path_factory.mktemp("models")
    return [
        write_tiny_model(
            root / name, name.removesuffix("-quantized"), narrow=True, quantized=name.endswith("-quantized")
        )
        for name in MODEL_NAMES
    ]


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    ("size", "names"),
    [(2, TWO_RANK_MODELS), (3, THREE_RANK_MODELS), pytest.param(2, MODEL_NAMES, marks=pytest.mark.numerics)],
    ids=["two-ranks", "three-ranks", "every-model"],
)
def test_split_logits_equal_single_rank(folders, size, names):
    chosen = [folders[MODEL_NAMES.index(name)] for name in names]
    split_logits = compute_sharded_logits(size, chosen)
    for folder in chosen:
        expected = compute_single_rank_logits(folder)
        assert len(set(map(str, expected))) == len(expected), folder.name
        assert split_logits[folder.name] == expected, folder.name


@pytest.mark.long
@pytest.mark.parametrize("name", MODEL_NAMES)
@pytest.mark.sweep(10)
def test_single_rank_logits_match_mlx_lm(folders, name):
    """`Stage` must apply the final norm, LM head and KV cache as the original model does."""
    folder = folders[MODEL_NAMES.index(name)]
    reference, _ = load_with_mlx_lm(open_model_directory(folder, folder))
    cache = import_mlx_lm_full("models.cache").make_prompt_cache(reference)
    runner = LocalModelRunner(load_stage(folder))
    runner.fork(1, 0, 0)
    for offset in range(0, len(PROMPT), CHUNK_TOKENS):
        chunk = mx.array([PROMPT[offset : offset + CHUNK_TOKENS]])
        expected = reference(chunk, cache=cache)[:, -1, :]
        logits = runner.prefill(1, chunk, True)()
        assert np.allclose(np.array(logits), np.array(expected), atol=1e-5)


@pytest.mark.long
def test_pipeline_runners_match_single_runner(folders):
    """Covers greedy and sampled decoding and chunked prefill, interleaved with rejected and cancelled requests."""
    folder = folders[MODEL_NAMES.index("gemma3_text")]
    long_prompt = "many words " * 20
    greedy = generate_single_rank(folder, long_prompt, temperature=0, max_tokens=12)
    sampled = generate_single_rank(folder, "short", temperature=1, max_tokens=12, seed=5)
    with ExitStack() as stack:
        group = RunnerGroup(stack, folder, 2, child=GatedRunner)
        group.submit("t-1", long_prompt, temperature=0, max_tokens=12)
        group.done("t-1")
        assert group.text("t-1") == greedy
        group.submit("t-2", "x" * CONTEXT, max_tokens=3)
        assert [done.reason for done in group.done("t-2")] == ["error", "stop"]
        group.submit_params("t-image", ImageParams(prompt="a cat"))
        leader_done, follower_done = group.done("t-image")
        assert (leader_done.code, leader_done.error) == (
            "unsupported",
            "the mlx engine does not support image generation",
        )
        assert follower_done.reason == "stop"
        group.submit("t-3", "endless", **LONG_OUTPUT_SAMPLING)
        group.submit("t-4", "waits", **LONG_OUTPUT_SAMPLING)
        group.children[0].wait_for_tokens(3)
        group.cancel("t-4")
        group.cancel("t-3")
        assert group.done("t-3")[0].reason == "cancelled"
        assert group.done("t-4")[0].reason == "cancelled"
        group.submit("t-5", "short", temperature=1, max_tokens=12, seed=5)
        group.done("t-5")
        assert group.text("t-5") == sampled
        group.submit("t-6", long_prompt, temperature=0, max_tokens=12)
        group.submit("t-7", "short", temperature=1, max_tokens=12, seed=5)
        group.submit("t-8", "short", temperature=1, max_tokens=12, seed=5)
        assert [report.reason for task_id in ("t-6", "t-7", "t-8") for report in group.done(task_id)] == [
            "length",
            "stop",
        ] * 3
        assert list(map(group.text, ("t-6", "t-7", "t-8"))) == [greedy, sampled, sampled]
        group.stop()


@pytest.mark.long
def test_large_in_flight_batches_do_not_deadlock():
    """Two ranks that both block on send would never read."""
    assert compute_sharded_logits(2, [], module="tests.engine.inference.large_batch_worker") == {
        "received": [3, [4, 1, 1 << 20]]
    }


def start_fake_pipeline(*fails_at):
    """Start one follower thread per argument. Return the leader, the threads and a list for their results."""
    size = len(fails_at) + 1
    queues = [queue.SimpleQueue() for _ in range(size)]
    rings = [FakeRing(rank, size, queues[rank - 1], queues[rank]) for rank in range(size)]
    follower_results = []
    threads = []
    for rank, failing_calls in enumerate(fails_at, 1):
        follower = Follower(FakeStage(failing_calls), rings[rank])
        threads.append(threading.Thread(target=lambda follower=follower: follower_results.append(follower.follow())))
        threads[-1].start()
    return Leader(FakeStage(), rings[0]), threads, follower_results


def release_followers(leader, threads, tasks=1):
    leader.finish_tasks(tasks)
    for thread in threads:
        thread.join(60)
    assert not any(thread.is_alive() for thread in threads)


@pytest.mark.parametrize("size", [2, 3])
def test_hidden_states_pass_through_all_ranks(size):
    leader, threads, follower_results = start_fake_pipeline(*[()] * (size - 1))
    leader.fork(1, 0, 0)
    assert leader.prefill(1, mx.array([[5, 6, 7]]), False) is None
    assert leader.prefill(1, mx.array([[8, 9]]), True)().tolist() == [[[9 + size - 1]]]
    release_followers(leader, threads, 3)
    assert follower_results == [(3, None)] * (size - 1)


@pytest.mark.parametrize(("fails_at", "rank"), [(((2,), ()), 1), (((), (2,)), 2), (((1,), (2,)), 1)])
def test_rank_failure_is_reported_without_hanging(fails_at, rank):
    leader, threads, follower_results = start_fake_pipeline(*fails_at)
    leader.fork(1, 0, 0)
    leader.prefill(1, mx.array([[5, 6, 7]]), False)
    for _ in range(2):
        with pytest.raises(EngineError, match=f"rank {rank} failed to run its layers"):
            leader.prefill(1, mx.array([[8]]), True)()
    leader.clear()
    leader.fork(2, 0, 0)
    assert leader.prefill(2, mx.array([[8]]), True)().tolist() == [[[10]]]
    release_followers(leader, threads)
    assert [str(failure) for _, failure in follower_results if failure] == ["out of memory"]


def prefill_into_batch(leader, cache_id, batch, count=1):
    for _ in range(count):
        leader.fork(cache_id, 0, 0)
    leader.prefill(cache_id, mx.zeros((count, 1), mx.int32), True)()
    leader.add_to_batch(cache_id, count, batch)


@pytest.mark.parametrize("size", [2, 3])
def test_microbatches_are_in_flight_concurrently(size):
    leader, threads, _ = start_fake_pipeline(*[()] * (size - 1))
    assert leader.num_microbatches == size
    prefill_into_batch(leader, 1, 0)
    prefill_into_batch(leader, 2, 1, count=2)
    first, second = leader.decode(mx.array([[10]]), 0), leader.decode(mx.array([[20], [30]]), 1)
    prefill_into_batch(leader, 3, 2)
    assert second().reshape(-1).tolist() == [20 + size - 1, 30 + size - 1]
    assert first().tolist() == [[[10 + size - 1]]]
    leader.remove_from_batch(1, 4, 1)
    assert leader.kv_caches.get(4) == []
    assert [leader.kv_caches.batch_size(batch) for batch in range(3)] == [1, 1, 1]
    assert leader.decode(mx.array([[5]]), 1)().tolist() == [[[5 + size - 1]]]
    release_followers(leader, threads)


def test_clear_drains_in_flight_microbatches_after_failure():
    leader, threads, _ = start_fake_pipeline((4,))
    for batch in range(2):
        prefill_into_batch(leader, batch + 1, batch)
    futures = [leader.decode(mx.array([[10]]), batch % 2) for batch in range(3)]
    assert futures[0]().tolist() == [[[11]]]
    with pytest.raises(EngineError, match="rank 1 failed to run its layers"):
        futures[1]()
    leader.clear()
    prefill_into_batch(leader, 4, 0)
    assert leader.decode(mx.array([[10]]), 0)().tolist() == [[[11]]]
    release_followers(leader, threads)


def test_kv_cache_desync_raises_group_lost():
    """Otherwise cache IDs would silently refer to different caches on different ranks."""
    queues = [queue.SimpleQueue() for _ in range(2)]
    follower = Follower(FakeStage(), FakeRing(1, 2, *queues))
    FakeRing(0, 2, queues[1], queues[0]).send(FrameHeader(Op.JOIN, 7, rows=1))
    with pytest.raises(GroupLostError, match="rank 1 failed to keep its KV caches in sync"):
        follower.follow()


def test_finishing_unstarted_task_releases_followers():
    leader, threads, _ = start_fake_pipeline((), ())
    release_followers(leader, threads)


@pytest.mark.long
def test_idle_ranks_do_not_busy_wait(folders):
    with ExitStack() as stack:
        group = RunnerGroup(stack, folders[0], 2)
        group.submit("t-1", max_tokens=2)
        group.done("t-1")
        import psutil

        def cpu_seconds():
            return sum(sum(psutil.Process(child.pid).cpu_times()[:2]) for child in group.children)

        before = cpu_seconds()
        time.sleep(1)
        assert cpu_seconds() - before < 0.2


@pytest.mark.long
def test_rank_blocked_on_ring_exits_with_its_node(folders):
    with ExitStack() as stack:
        group = RunnerGroup(stack, folders[0], 2)
        # Only the follower gets the task, so it blocks waiting for rank 0.
        group.children[1].send(Generate(task_id="t-1"))
        group.children[1].wait_for_status("RunnerRunning")
        group.children[1].close_stdin()
        assert group.children[1].wait() == 0


@pytest.mark.long
def test_killed_rank_terminates_whole_group(folders, monkeypatch):
    """The failure propagates around the ring as each exiting rank closes its connections."""
    monkeypatch.setenv("EXO_RING_SECONDS", "10")
    with ExitStack() as stack:
        group = RunnerGroup(stack, folders[0], 3, child=GatedRunner)
        leader, victim, last = group.children
        group.submit("t-1", **LONG_OUTPUT_SAMPLING)
        leader.wait_for_tokens(3)
        victim.close()
        with suppress(ProcessLookupError):
            leader.signal(signal.SIGUSR1)  # Open the gate.
        for child in (leader, last):
            assert child.wait() == 1
            outcomes = [(report.reason, report.code) for report in child.read_to_eof() if isinstance(report, Done)]
            # MLX sometimes misses the disconnect. The rank then times out and reports that on stderr.
            assert outcomes == [("error", "group_lost")] or b"for its group" in child.errors


@pytest.mark.long
def test_rank_exits_after_ring_timeout(folders, monkeypatch):
    monkeypatch.setenv("EXO_RING_SECONDS", "1")
    with ExitStack() as stack:
        group = RunnerGroup(stack, folders[0], 2)
        group.children[1].send(Generate(task_id="t-1"))
        failed = group.children[1].wait_for_status("RunnerFailed")
        assert failed.error_message == "rank 1 timed out after 1 s waiting for its group"
        assert (failed.is_network_error, group.children[1].wait()) == (True, 1)


@pytest.mark.long
def test_ring_connection_failure_fails_runner():
    with RunnerProcess() as child:
        child.send(Assign(instance=make_instance("mlx", ranks=2, transport="tcp"), runner_id="i-1-0", threads=1))
        child.send(Connect(ring=("127.0.0.1:1", "256.0.0.1:1")))
        failed = child.wait_for_status("RunnerFailed", 60)
        assert failed.phase == "RunnerConnecting"
        assert failed.is_network_error
