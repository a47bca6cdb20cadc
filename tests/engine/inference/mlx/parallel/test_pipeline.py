"""A model alone and the same split over ranks: equal to the last bit, on a real ring of processes on 127.0.0.1."""

import queue
import signal
import threading
import time
from contextlib import ExitStack

import mlx.core as mx
import numpy as np
import pytest

from exo_cli.engine.core.models.architectures import ARCHITECTURES
from exo_cli.engine.core.tasks import ImageParams
from exo_cli.engine.inference import EngineError, GroupLostError
from exo_cli.engine.inference.mlx.model_runner import LocalModelRunner
from exo_cli.engine.inference.mlx.parallel.pipeline import Follower, Leader
from exo_cli.engine.inference.mlx.parallel.ring import FrameHeader, Op
from exo_cli.engine.inference.mlx_lm_imports import import_mlx_lm_full
from exo_cli.engine.runner.protocol import Assign, Connect, Done, Generate
from tests.engine.inference.fake_ring import Layers, Link
from tests.engine.inference.rank_groups import Group, answer_alone, logits_of
from tests.engine.inference.rank_worker import CHUNK, PROMPT, load, walk_alone
from tests.engine.inference.tiny_models import CONTEXT, write_model
from tests.engine.runner.child_harness import Child, an_instance

PACKED = ("llama", "qwen3_moe")
FOR_THREE = ("llama", "qwen3", "qwen3_moe", "gemma3_text")
# Of the tiny models one answer in forty ends before its third token. With this seed it has hundreds.
TALKATIVE = {"temperature": 1, "seed": 1}
NAMES = [*ARCHITECTURES, *(f"{family}-packed" for family in PACKED)]


@pytest.fixture(scope="module")
def folders(tmp_path_factory):
    room = tmp_path_factory.mktemp("models")
    return [write_model(room / name, name.removesuffix("-packed"), packed=name.endswith("-packed")) for name in NAMES]


@pytest.fixture(scope="module")
def alone(folders):
    return {folder.name: walk_alone(folder) for folder in folders}


@pytest.fixture(scope="module")
def of_two(folders):
    return logits_of(2, folders)


@pytest.fixture(scope="module")
def of_three(folders):
    return logits_of(3, [folder for folder in folders if folder.name in FOR_THREE])


@pytest.mark.long
@pytest.mark.parametrize("name", NAMES)
def test_two_ranks_compute_what_one_does(alone, of_two, name):
    assert len(set(map(str, alone[name]))) == len(alone[name])
    assert of_two[name] == alone[name]


@pytest.mark.long
@pytest.mark.parametrize("name", FOR_THREE)
def test_three_ranks_compute_what_one_does(alone, of_three, name):
    assert of_three[name] == alone[name]


@pytest.mark.long
@pytest.mark.parametrize("name", NAMES)
def test_one_rank_computes_what_the_model_of_mlx_lm_does(folders, name):
    """The parts put together here are the model as its authors wrote it: norm, head and cache in their places."""
    folder = folders[NAMES.index(name)]
    whole, _ = import_mlx_lm_full("utils").load_model(folder)
    cache = import_mlx_lm_full("models.cache").make_prompt_cache(whole)
    ours = LocalModelRunner(load(folder))
    ours.fork(1, 0, 0)
    for at in range(0, len(PROMPT), CHUNK):
        chunk = mx.array([PROMPT[at : at + CHUNK]])
        theirs = whole(chunk, cache=cache)[:, -1, :]
        logits = ours.prefill(1, chunk, True)
        assert np.allclose(np.array(logits), np.array(theirs), atol=1e-5)


@pytest.mark.long
def test_children_split_a_model_and_answer_as_one_does(folders):
    """Greedy and drawn, short and longer than a chunk; refused, cancelled and stopped ones in between."""
    folder = folders[NAMES.index("gemma3_text")]
    long = "many words " * 20
    greedy = answer_alone(folder, long, temperature=0, max_tokens=12)
    drawn = answer_alone(folder, "short", temperature=1, max_tokens=12, seed=5)
    with ExitStack() as stack:
        group = Group(stack, folder, 2)
        group.ask("t-1", long, temperature=0, max_tokens=12)
        group.done("t-1")
        assert group.text("t-1") == greedy
        group.ask("t-2", "x" * CONTEXT, max_tokens=3)
        assert [done.reason for done in group.done("t-2")] == ["error", "stop"]
        group.give("t-image", ImageParams(prompt="a cat"))
        refused, let_go = group.done("t-image")
        assert (refused.code, refused.error) == ("unsupported", "the engine mlx makes no images")
        assert let_go.reason == "stop"
        group.ask("t-3", "endless", **TALKATIVE)
        group.ask("t-4", "waits", temperature=1)
        group.children[0].until_tokens(3)
        group.cancel("t-4")
        group.cancel("t-3")
        assert group.done("t-3")[0].reason == "cancelled"
        assert group.done("t-4")[0].reason == "cancelled"
        group.ask("t-5", "short", temperature=1, max_tokens=12, seed=5)
        group.done("t-5")
        assert group.text("t-5") == drawn
        group.ask("t-6", long, temperature=0, max_tokens=12)
        group.ask("t-7", "short", temperature=1, max_tokens=12, seed=5)
        group.ask("t-8", "short", temperature=1, max_tokens=12, seed=5)
        assert [each.reason for task_id in ("t-6", "t-7", "t-8") for each in group.done(task_id)] == [
            "length",
            "stop",
        ] * 3
        assert list(map(group.text, ("t-6", "t-7", "t-8"))) == [greedy, drawn, drawn]
        group.stop()


@pytest.mark.long
def test_rank_0_may_say_more_before_it_hears_a_large_answer():
    """Two that send and do not read would wait for each other for ever."""
    assert logits_of(2, [], module="tests.engine.inference.large_batch_worker") == {"heard": [3, [4, 1, 1 << 20]]}


def a_group(*fails_at):
    """Rank 0, and the others each in a thread that follows until the first end; what failed there is in the list."""
    size = len(fails_at) + 1
    wires = [queue.SimpleQueue() for _ in range(size)]
    links = [Link(rank, size, wires[rank - 1], wires[rank]) for rank in range(size)]
    followed = []
    threads = []
    for rank, fails in enumerate(fails_at, 1):
        follower = Follower(Layers(fails), links[rank])
        threads.append(threading.Thread(target=lambda each=follower: followed.append(each.follow())))
        threads[-1].start()
    return Leader(Layers(), links[0]), threads, followed


def let_go(lead, threads, tasks=1):
    lead.finish_tasks(tasks)
    for thread in threads:
        thread.join(10)
    assert not any(thread.is_alive() for thread in threads)


@pytest.mark.parametrize("size", [2, 3])
def test_positions_go_through_all_ranks(size):
    lead, threads, followed = a_group(*[()] * (size - 1))
    lead.fork(1, 0, 0)
    assert lead.prefill(1, mx.array([[5, 6, 7]]), False) is None
    assert lead.prefill(1, mx.array([[8, 9]]), True).tolist() == [[[9 + size - 1]]]
    let_go(lead, threads, 3)
    assert followed == [(3, None)] * (size - 1)


@pytest.mark.parametrize(("fails_at", "rank"), [(((2,), ()), 1), (((), (2,)), 2), (((1,), (2,)), 1)])
def test_a_rank_that_cannot_compute_is_named_and_nobody_waits_for_ever(fails_at, rank):
    lead, threads, followed = a_group(*fails_at)
    lead.fork(1, 0, 0)
    lead.prefill(1, mx.array([[5, 6, 7]]), False)
    for _ in range(2):
        with pytest.raises(EngineError, match=f"rank {rank} cannot compute"):
            lead.prefill(1, mx.array([[8]]), True)
    lead.clear()
    lead.fork(2, 0, 0)
    assert lead.prefill(2, mx.array([[8]]), True).tolist() == [[[10]]]
    let_go(lead, threads)
    assert [str(failure) for _, failure in followed if failure] == ["no room"]


def begin(lead, number, batch, count=1):
    for _ in range(count):
        lead.fork(number, 0, 0)
    lead.prefill(number, mx.zeros((count, 1), mx.int32), True)
    lead.add_to_batch(number, count, batch)


@pytest.mark.parametrize("size", [2, 3])
def test_each_rank_has_a_batch_while_the_others_have_theirs(size):
    lead, threads, _ = a_group(*[()] * (size - 1))
    assert lead.num_microbatches == size
    begin(lead, 1, 0)
    begin(lead, 2, 1, count=2)
    one, two = lead.decode(mx.array([[10]]), 0), lead.decode(mx.array([[20], [30]]), 1)
    begin(lead, 3, 2)
    assert two().reshape(-1).tolist() == [20 + size - 1, 30 + size - 1]
    assert one().tolist() == [[[10 + size - 1]]]
    lead.remove_from_batch(1, 4, 1)
    assert lead.kv_caches.get(4) == []
    assert [lead.kv_caches.batch_size(batch) for batch in range(3)] == [1, 1, 1]
    assert lead.decode(mx.array([[5]]), 1)().tolist() == [[[5 + size - 1]]]
    let_go(lead, threads)


def test_a_batch_that_cannot_be_computed_leaves_none_on_its_way():
    lead, threads, _ = a_group((4,))
    for batch in range(2):
        begin(lead, batch + 1, batch)
    answers = [lead.decode(mx.array([[10]]), batch % 2) for batch in range(3)]
    assert answers[0]().tolist() == [[[11]]]
    with pytest.raises(EngineError, match="rank 1 cannot compute"):
        answers[1]()
    lead.clear()
    begin(lead, 4, 0)
    assert lead.decode(mx.array([[10]]), 0)().tolist() == [[[11]]]
    let_go(lead, threads)


def test_a_rank_that_cannot_keep_its_caches_has_lost_its_group():
    """Its numbers would mean other things than those of the others, and nobody would be told."""
    wires = [queue.SimpleQueue() for _ in range(2)]
    follower = Follower(Layers(), Link(1, 2, *wires))
    Link(0, 2, wires[1], wires[0]).send(FrameHeader(Op.JOIN, 7, rows=1))
    with pytest.raises(GroupLostError, match="rank 1 cannot keep its caches"):
        follower.follow()


def test_a_task_that_is_never_begun_lets_the_others_go():
    lead, threads, _ = a_group((), ())
    let_go(lead, threads)


@pytest.mark.long
def test_ranks_that_have_nothing_to_do_do_not_spin(folders):
    with ExitStack() as stack:
        group = Group(stack, folders[0], 2)
        group.ask("t-1", max_tokens=2)
        group.done("t-1")
        import psutil

        def spent():
            return sum(sum(psutil.Process(child.pid).cpu_times()[:2]) for child in group.children)

        before = spent()
        time.sleep(1)
        assert spent() - before < 0.2


@pytest.mark.long
def test_a_rank_dies_with_its_node_also_while_it_waits_in_the_ring(folders):
    with ExitStack() as stack:
        group = Group(stack, folders[0], 2)
        # Only the follower is told: it waits in a collective for a rank 0 that has no task.
        group.children[1].send(Generate(task_id="t-1"))
        group.children[1].until_status("RunnerRunning")
        began = time.monotonic()
        group.children[1].end_of_file()
        assert group.children[1].wait(5) == 0
        assert time.monotonic() - began < 1


@pytest.mark.long
def test_a_rank_that_is_lost_takes_the_whole_group_with_it(folders, monkeypatch):
    """Also those that have no wire to it: each one that ends closes its own."""
    monkeypatch.setenv("EXO_RING_SECONDS", "10")
    with ExitStack() as stack:
        group = Group(stack, folders[0], 3)
        lead, victim, last = group.children
        group.ask("t-1", **TALKATIVE)
        lead.until_tokens(3)
        victim.signal(signal.SIGKILL)
        for child in (lead, last):
            assert child.wait() == 1
            ends = [(each.reason, each.code) for each in child.rest() if isinstance(each, Done)]
            # mlx does not notice every time: then the process ends by its own patience, which its last words say.
            assert ends == [("error", "group_lost")] or b"for its group" in child.errors


@pytest.mark.long
def test_a_rank_that_waits_too_long_ends(folders, monkeypatch):
    monkeypatch.setenv("EXO_RING_SECONDS", "1")
    with ExitStack() as stack:
        group = Group(stack, folders[0], 2)
        group.children[1].send(Generate(task_id="t-1"))
        assert group.children[1].wait() == 1
        group.children[1].rest()
        assert b"rank 1 waited 1 s for its group" in group.children[1].errors


def test_a_ring_that_does_not_come_about_fails_the_runner():
    with Child() as child:
        child.send(Assign(instance=an_instance("mlx", ranks=2), runner_id="i-1-0", threads=1))
        child.send(Connect(ring=("127.0.0.1:1", "256.0.0.1:1")))
        failed = child.until_status("RunnerFailed", 60)
        assert failed.phase == "RunnerConnecting"
        assert "ring" in (failed.error_message or "")
