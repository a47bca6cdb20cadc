"""Settings that depend on the devices, without a server."""

from dataclasses import replace
from pathlib import Path

import pytest

from exo_cli.engine.inference.llamacpp.settings import plan_settings
from tests.engine.runner.child_harness import make_instance


@pytest.mark.parametrize(("gpu_layers", "expected"), [({"a": 2}, 512), ({"a": 1, "b": 1}, 2048), (None, 2048)])
def test_step_has_several_batches_if_there_may_be_several_gpus(gpu_layers, expected):
    instance = make_instance("llamacpp", layers=2)
    settings = plan_settings(instance, instance.shards[0], Path("m.gguf"), has_gpu=True)
    assert replace(settings, gpu_layers=gpu_layers).logical_batch_tokens == expected
