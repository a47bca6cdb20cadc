"""A runner compiles the kernels of a GGUF model while it waits for the download."""

import pytest

from exo_cli.engine.runner.protocol import Assign
from exo_cli.engine.system.home.paths import KERNEL_CACHE_VARIABLE
from exo_cli.engine.system.node_options import CPU_KERNELS_ENV
from exo_kernels.codegen.dot_products import host_instruction_set
from exo_kernels.gemm import ggml_matrix
from tests.e2e.cluster import wait_until
from tests.engine.runner.child_harness import RunnerProcess
from tests.support.builders import make_card, make_instance

pytestmark = pytest.mark.skipif(host_instruction_set() is None, reason="needs int8 dot products")


def test_compilation_ends_at_the_next_command(monkeypatch):
    compiled = []
    monkeypatch.setattr(ggml_matrix, "compile_pack", lambda block_format: compiled.append(block_format.name))
    ggml_matrix.precompile_formats(ggml_matrix.USUAL_FORMATS, should_stop=lambda: len(compiled) == 2)
    assert compiled == ["Q4_K", "Q6_K"]


@pytest.mark.long
def test_assigned_runner_compiles_before_it_has_the_file(tmp_path):
    fields = {"model_card": make_card().model_copy(update={"source": "gguf"}), "engine": "mlx"}
    instance = make_instance("i", ("a",)).model_copy(update=fields)
    with RunnerProcess(env={KERNEL_CACHE_VARIABLE: str(tmp_path), CPU_KERNELS_ENV: "1"}, forks=False) as runner:
        runner.send(Assign(instance=instance, runner_id=instance.shards[0].runner_id, threads=1))
        n_kernels = 2 * len(ggml_matrix.USUAL_FORMATS)
        assert wait_until(lambda: len(list(tmp_path.iterdir())) >= 2 * n_kernels, "each kernel's code and alias")
