"""A model whose layers are cut over ranks: sums come in another order, so it is equal but for the last bits."""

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
from tests.engine.inference.fake_ring import Layers, Link
from tests.engine.inference.rank_groups import Group, answer_alone, logits_of
from tests.engine.inference.rank_worker import walk_alone
from tests.engine.inference.tiny_models import CONFIGS, write_model

PACKED = ("llama", "qwen3_moe")
NAMES = [*sorted(architectures), *(f"{family}-packed" for family in PACKED)]
WIDE = {"hidden_size": 64, "head_dim": 16, "intermediate_size": 128, "moe_intermediate_size": 64}
"""Enough for two ranks to have whole groups of packed weights."""


@pytest.fixture(scope="module")
def folders(tmp_path_factory):
    room = tmp_path_factory.mktemp("models")
    return [
        write_model(room / name, name.removesuffix("-packed"), packed=name.endswith("-packed"), **WIDE)
        for name in NAMES
    ]


@pytest.fixture(scope="module")
def of_two(folders):
    return logits_of(2, folders, "tensor")


@pytest.mark.long
@pytest.mark.parametrize("name", NAMES)
def test_two_ranks_compute_what_one_does(folders, of_two, name):
    alone = walk_alone(folders[NAMES.index(name)])
    assert np.ptp(alone) > 0.1
    assert np.allclose(of_two[name], alone, rtol=0, atol=1e-4)


@pytest.mark.long
def test_children_share_the_layers_and_answer_as_one_does(folders):
    """Greedy and drawn ones, alone and several at once; one of them is cancelled."""
    folder = folders[NAMES.index("llama")]
    asked = {"t-1": "many words " * 20, "t-2": "short", "t-3": "neither"}
    sampling = {"t-1": {"temperature": 0}, "t-2": {"temperature": 1, "seed": 5}, "t-3": {"temperature": 0}}
    expected = [answer_alone(folder, asked[each], max_tokens=12, **sampling[each]) for each in asked]
    with ExitStack() as stack:
        group = Group(stack, folder, 2, strategy="tensor")
        group.ask("t-0", "endless", temperature=1, seed=1)
        for task_id, text in asked.items():
            group.ask(task_id, text, max_tokens=12, **sampling[task_id])
        group.children[0].until_tokens(40)
        group.cancel("t-0")
        assert group.done("t-0")[0].reason == "cancelled"
        assert [group.done(each)[0].reason for each in asked] == ["length"] * 3
        assert list(map(group.text, asked)) == expected
        group.stop()


@pytest.mark.long
def test_ranks_that_add_up_hold_their_weights_in_the_same_numbers(tmp_path):
    """One of them could have float32; sums of unlike numbers would be nonsense, without any error."""
    folder = write_model(tmp_path / "m", "qwen3", dtype="float16")
    with ExitStack() as stack:
        group = Group(stack, folder, 2, strategy="tensor", precisions=("float32", "stored"))
        notes = [next(each.note for each in child.reports if isinstance(each, Memory)) for child in group.children]
        assert notes == ["weights as stored: another rank holds them so", "weights as stored: asked for"]
        group.ask("t", temperature=0, max_tokens=4)
        assert group.done("t")[0].reason in ("length", "stop")
        group.stop()


def test_heads_that_cannot_be_shared_are_refused_also_where_placement_did_not_know():
    with pytest.raises(EngineError, match="4 ranks cannot share the heads"):
        tensor.shard_model(build_model(CONFIGS["llama"]), SimpleNamespace(size=4))


@pytest.mark.parametrize("rank", [1, 2])
def test_a_rank_gives_the_next_what_it_needs_before_it_computes_and_is_lost_if_it_cannot(rank):
    incoming, outgoing = queue.SimpleQueue(), queue.SimpleQueue()
    follower = tensor.Follower(Layers(fails_at=[2]), Link(rank, 3, incoming, outgoing))
    compute, hidden = FrameHeader(Op.COMPUTE, 1, positions=2), mx.zeros((1, 2, 1))
    for said in ((FrameHeader(Op.FORK, 1), None), (compute, hidden), (compute, hidden)):
        incoming.put(said)
    with pytest.raises(GroupLostError, match=f"rank {rank} cannot compute its part of the layers: no room"):
        follower.follow()
    passed_on = [outgoing.get_nowait()[0].op for _ in range(outgoing.qsize())]
    assert passed_on == ([Op.FORK, Op.COMPUTE, Op.COMPUTE] if rank == 1 else [])
