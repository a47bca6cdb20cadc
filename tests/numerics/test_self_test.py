"""`exo doctor --self-test` passes with each of its models, on each code path and on lavapipe."""

from contextlib import closing

import pytest

from tests.e2e.self_tests import (
    SELF_TEST_SECONDS,
    SelfTestCluster,
    assert_passes_in_every_layout,
    inject_faults,
    list_model_files,
    run_self_test,
)
from tests.engine.inference.llamacpp_env import require_lavapipe_env

pytestmark = [pytest.mark.numerics, pytest.mark.timeout(2 * SELF_TEST_SECONDS)]
MODELS = ("full", "quantized", "window", "recurrent", "latent")


@pytest.fixture
def start(new_home):
    with closing(SelfTestCluster(new_home)) as cluster:
        yield cluster.start


def test_every_model_passes_in_every_layout(start):
    assert_passes_in_every_layout(start(), start(), MODELS)


@pytest.mark.gpu_path
@pytest.mark.parametrize("model", MODELS)
def test_gpu_code_path_passes(new_home, model):
    """The workload is short, because MLX's CPU is slow in bfloat16."""
    home = inject_faults(new_home(), "one-model", "short")
    home.environment["EXO_TEST_MODEL"] = model
    result, report = run_self_test(home)
    result.ok()
    assert [(trial["model"], trial["limit"]) for trial in report["trials"]] == [(model, 0.3)]


def test_peer_without_mlx_compares_its_lavapipe_devices_with_its_cpu(start):
    desk, pc = start("one-model", "short"), start("no-mlx", environment=require_lavapipe_env())
    result, report = run_self_test(desk)
    trials = [trial for trial in report["trials"] if trial["nodes"] == [pc.label]]
    result.ok()
    assert [(trial["device"], trial["status"]) for trial in trials] == 2 * [
        ("cpu", "ok"), ("vulkan0", "ok"), ("vulkan1", "ok"),
    ]  # fmt: skip
    assert list_model_files(pc) == []
