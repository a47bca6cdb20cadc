"""The switch that disables graph capture, and the dump of a captured program."""

import re

import mlx.core as mx
import numpy as np
import pytest

pytest.importorskip("llvmlite", reason="llvmlite is installed only with the Linux CPU backend")
from exo_cli.engine.inference.mlx.cpu import all_reduce
from exo_cli.engine.inference.mlx.cpu.capture import replay
from exo_cli.engine.inference.mlx.cpu.capture.dump import dump_program
from exo_kernels.graph.dump import format_program
from tests.engine.inference.mlx.cpu.test_graph_replay import LAYERS, assert_same, insert, make_adapters, step
from tests.kernels import test_graph_primitives

pytestmark = pytest.mark.long

LISTING = """\
example(t0:float32[2,3,37], t1:int32[]) -> t3:float32[2,3,1]
operations: 2, rounds: 2, Python steps: 0, arena: 1792 bytes

0    RMSNorm eps=0.5
       in      t0:float32[2,3,37], c0:float32[37]
       out     t2:float32[2,3,37]
       rounds  1 task
1    Elementwise Multiply(in0, 2.0) reduce=Add axis=2
       in      t2+5:float32[2,3,32]/[111,37,1]
       out     t3:float32[2,3,1]
       rounds  1 task

buffer       bytes   padding  location
t0             888         0  arena+0
t1               4         0  arena+896
c0             148         0  constant
t2             888         0  arena+896
t3              24         0  arena+0
"""


@pytest.fixture
def program():
    weight = mx.array(np.ones(37, np.float32))

    def function(x):
        return (mx.fast.rms_norm(x, weight, 0.5)[..., 5:] * 2).sum(-1, keepdims=True)

    return test_graph_primitives.replay(function, test_graph_primitives.X)[1]


def test_a_listing_has_the_operations_shapes_rounds_and_buffers(program):
    assert format_program(program, "example") == LISTING


def test_a_dump_that_cannot_be_written_is_logged(program, tmp_path, capsys):
    (file := tmp_path / "file").touch()
    dump_program(program, "example", file)
    assert capsys.readouterr().err == f"note: a program is not dumped to {file}: File exists\n"


def test_each_program_of_a_model_is_dumped_once(monkeypatch, tmp_path):
    monkeypatch.setenv("EXO_GRAPH_DUMP_DIR", str(tmp_path / "graphs"))
    adapter, _ = make_adapters("llama")
    cache = adapter.new_cache()
    for length in (4, 1, 1):
        step(adapter, cache, length)
    files = sorted((tmp_path / "graphs").iterdir())
    assert [file.name.split("-", 2)[2] for file in files] == ["forward_tokens-1x4.txt", "forward_tokens-1x1.txt"]
    listing = files[1].read_text()
    layout = "(float32, panels, float32 input)"
    assert f"0    Lookup 256x64 {layout}" in listing
    assert listing.count(f"Projection 128x64 {layout} + 64x64 {layout} + 64x64 {layout}") == LAYERS
    assert re.findall(r"CachedAttention scale=0.176777 on cache (\d+)", listing) == list(map(str, range(LAYERS)))


def test_the_switch_disables_tracing_and_is_logged(monkeypatch, capsys):
    def prefill_and_decode(adapter, cache):
        return [step(adapter, cache, length) for length in (4, 1)]

    traces = []
    monkeypatch.setenv("EXO_NO_GRAPH_CAPTURE", "1")
    monkeypatch.setattr(replay, "trace", lambda *args: traces.append(args))
    assert_same(prefill_and_decode, "llama", failure="EXO_NO_GRAPH_CAPTURE is set")
    assert traces == []
    assert capsys.readouterr().err == "note: a forward pass runs without graph capture: EXO_NO_GRAPH_CAPTURE is set\n"


def test_a_rank_without_capture_uses_the_all_reduce_of_those_with_it(monkeypatch):
    sums = []
    monkeypatch.setenv("EXO_NO_GRAPH_CAPTURE", "1")
    monkeypatch.setattr(all_reduce, "apply", lambda operation, inputs, _: sums.append(operation.describe()) or inputs)
    adapter, _ = make_adapters("llama", insert(lambda _layer, x, _cache: mx.distributed.all_sum(x, group=None)))
    step(adapter, adapter.new_cache(), 1)
    assert sums == ["AllSum"]
