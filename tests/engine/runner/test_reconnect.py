"""A rank of a TLS pipeline joins a new group with the weights that it has."""

from contextlib import ExitStack

import pytest

from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.runner.protocol import Assign, Connect, Disconnect, Generate, Load, Warmup
from tests.engine.inference.tiny_models import LAYERS
from tests.engine.runner.child_harness import GatedRunner, make_instance
from tests.support.ports import free_port
from tests.support.tiers import sample
from tests.support.tiny_architectures import write_tiny_model

pytestmark = pytest.mark.long
INSTANCE = make_instance("mlx", layers=LAYERS, ranks=2)


def form_group(runners, model_paths):
    ring = tuple(f"127.0.0.1:{free_port()}" for _ in runners)
    for runner, path in zip(runners, model_paths, strict=True):
        runner.send(Connect(ring=ring, key=Secret(bytes(32)).text), Load(model_path=str(path)), Warmup())
    for runner in runners:
        runner.wait_for_status("RunnerReady")


def submit(runners, task_id, max_tokens):
    runners[0].submit(task_id, "a prompt that is long enough to be cached", max_tokens=max_tokens, temperature=0)
    runners[1].send(Generate(task_id=task_id))


@pytest.mark.parametrize(
    "case", sample([("qwen3_5_moe", 0), ("llama", 1)], ("qwen3_5_moe", 0), rest=pytest.mark.numerics)
)
def test_survivor_answers_alike_after_its_neighbor_dies_in_mid_answer(case, tmp_path):
    family, survivor = case
    model = write_tiny_model(tmp_path / "model", family)
    with ExitStack() as stack:

        def start(rank):
            runner = stack.enter_context(GatedRunner(cache=tmp_path / "cache"))
            runner.send(Assign(instance=INSTANCE, runner_id=f"i-1-{rank}", threads=1))
            return runner

        runners = [start(0), start(1)]
        form_group(runners, [model, model])
        submit(runners, "t-1", 12)
        assert runners[0].wait_for_done("t-1").reason == "length"
        expected = runners[0].generated_text("t-1")
        submit(runners, "t-2", 400)
        runners[0].wait_for_tokens(2)
        runners[1 - survivor].close()
        runners[survivor].send(Disconnect())
        runners[survivor].wait_for_status("RunnerIdle")
        runners[1 - survivor] = start(1 - survivor)
        form_group(runners, [tmp_path / "absent" if rank == survivor else model for rank in (0, 1)])
        submit(runners, "t-3", 12)
        assert runners[0].wait_for_done("t-3").reason == "length"
        assert runners[0].generated_text("t-3") == expected
