"""How rank 0 protects a split from the faults of its build, whichever release has placed it."""

from pathlib import Path

import pytest

from exo_cli.engine.core.failure_causes import FailureCause
from exo_cli.engine.core.topology import LlamaRpcFacts
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.llamacpp.rpc.engine import require_enough_scratch
from exo_cli.engine.inference.llamacpp.settings import plan_settings
from tests.support.builders import make_state
from tests.support.fake_llama_rpc import write_dated_program
from tests.support.machines import make_card_device, make_machine, plan_real_model


def place(*gpu_names, **options):
    """Return an instance with one rank for each GPU, or for the CPU where the name is None."""
    nodes = {}
    for name, gpu_name in zip("ab", gpu_names, strict=False):
        gpus = [make_card_device(24, llamacpp_name=gpu_name)] if gpu_name else []
        nodes[name] = make_machine(name, 32, *gpus, llama_rpc=LlamaRpcFacts(build="b12651"))
    layout = {"nodes": tuple(nodes), "layers": (36 // len(nodes),) * len(nodes)}
    plan = plan_real_model(
        make_state(nodes=nodes), "qwen3-8b", engine="llamacpp", context_tokens=512, **layout | options
    )
    return plan.to_instance("c")


@pytest.mark.parametrize(
    ("gpu_names", "uses_kv_rows"),
    [((None,), True), (("CUDA0",), True), (("MTL0",), False), ((None, "Vulkan0"), False), (("CUDA0", "MTL0"), False)],
)
def test_kv_rows(gpu_names, uses_kv_rows):
    instance = place(*gpu_names)
    assert plan_settings(instance, instance.shards[0], Path("m")).uses_kv_rows == uses_kv_rows


@pytest.mark.parametrize(("remote_gpu", "kv_bits"), [("MTL0", None), ("CUDA0", 8)])
def test_split_that_could_overrun_a_remote_gpu_waits_for_an_upgrade(tmp_path, remote_gpu, kv_bits):
    instance = place("Vulkan0", remote_gpu, kv_bits=kv_bits)
    old_program = write_dated_program(tmp_path, 12651)
    with pytest.raises(
        EngineError, match=f"wrong text on another node's {remote_gpu}: run exo engine install"
    ) as caught:
        require_enough_scratch(old_program, instance)
    assert caught.value.cause is FailureCause.INSTALLATION  # The master retries after such a failure.
    require_enough_scratch(old_program, place(remote_gpu, "Vulkan0", kv_bits=kv_bits))
    require_enough_scratch(write_dated_program(tmp_path, 13520), instance)
