"""A runner whose float16 KV cache overflows fails before any wrong result leaves it."""

import sys
from contextlib import ExitStack
from functools import partial

import mlx.core as mx
import pytest
from tokenizers import Tokenizer

from exo_cli.engine.core.failure_causes import KV_OVERFLOW
from exo_cli.engine.inference import GroupLostError
from exo_cli.engine.runner.blas import blas_environment
from exo_cli.engine.runner.protocol import Stop
from exo_cli.engine.system.node_options import emulates_gpu
from exo_kernels.codegen.saturation import has_saturated
from tests.engine.inference.mlx.test_checkpoints import Server, write_model
from tests.engine.inference.mlx.test_disk_cache import LONG
from tests.engine.inference.rank_groups import ENCRYPTED, RunnerGroup
from tests.engine.runner.child_harness import RunnerProcess, count_tokens
from tests.support.tiny_architectures import write_tiny_model

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(sys.platform != "linux" or emulates_gpu(), reason="needs the CPU kernels"),
]


def write_overflowing_model(folder):
    """Write a model in which only the token "~" has a huge value: in the last KV head of the last layer."""
    weights = mx.load(str(file := write_tiny_model(folder, "llama") / "model.safetensors"))
    for name, weight in weights.items():  # No layer writes to the first feature, and only "~" has it.
        if name.endswith(("o_proj.weight", "down_proj.weight")):
            weight[0] = 0
    weights["model.embed_tokens.weight"][:, 0] = 0
    tilde = Tokenizer.from_file(str(folder / "tokenizer.json")).encode("~").ids[-1]
    weights["model.embed_tokens.weight"][tilde, 0] = 1000
    weights["model.layers.5.input_layernorm.weight"][0] = 1
    weights["model.layers.5.self_attn.v_proj.weight"][-1, 0] = 12_000  # Normalized, the feature is 8 in "~".
    mx.eval(weights)
    mx.save_safetensors(str(file), weights)
    return folder


@pytest.mark.parametrize(
    ("size", "options"),
    [(1, {}), (2, ENCRYPTED), (2, {"strategy": "tensor"}), (2, {"strategy": "tensor", **ENCRYPTED})],
    ids=["alone", "pipeline", "tensor", "encrypted tensor"],
)
def test_overflow_on_the_last_rank_yields_no_token(tmp_path, size, options):
    model = write_overflowing_model(tmp_path / "m")
    child = partial(RunnerProcess, env=blas_environment(tmp_path / "cache", 1))
    with ExitStack() as stack:
        group = RunnerGroup(stack, model, size, child=child, **options)
        group.submit("t-1", "~", max_tokens=1, seed=0)
        assert group.children[-1].wait_for_status("RunnerFailed").cause == "kv_overflow"
        if options is ENCRYPTED:  # A pipeline waits for a lost rank until its node intervenes.
            group.children[0].send(Stop())
        assert group.children[0].wait_for_done("t-1").code == "group_lost"
        assert sum(map(count_tokens, group.children[0].reports)) == 0


def test_clamped_cache_is_not_saved(monkeypatch, tmp_path):
    server = Server(write_model(tmp_path / "m", "llama"), disk=tmp_path / "saved")
    monkeypatch.setattr(has_saturated, "value", 1)
    with pytest.raises(GroupLostError, match=KV_OVERFLOW):
        server.run(LONG)
    server.runner.rank_cache.flush()
    assert not list(tmp_path.glob("saved/**/block-*"))
