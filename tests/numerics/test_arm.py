"""A real model on an emulated aarch64 CPU. `make test-arm` runs this with the kernel tests."""

import os

import pytest

from exo_cli.engine.runner.blas import blas_environment
from exo_cli.engine.runner.protocol import Assign, Load, Memory, Warmup
from tests.engine.inference import smollm
from tests.engine.runner.child_harness import RunnerProcess, make_instance
from tests.support import fork_server
from tests.support.tiny_architectures import write_tiny_model

pytestmark = [
    pytest.mark.numerics,
    pytest.mark.model,
    pytest.mark.skipif("EMULATED_CPU" not in os.environ, reason="run by make test-arm"),
]
TIMEOUT_SECONDS = 1500


@pytest.fixture(autouse=True)
def execute_processes(monkeypatch):
    """The fork server refuses to start with a second thread, which qemu always has."""
    monkeypatch.setattr(fork_server, "_build_request", lambda *_arguments: None)


def test_the_kernels_use_the_emulated_instructions():
    from exo_kernels.codegen.dot_products import host_instruction_set

    isa = host_instruction_set()
    assert os.uname().machine == "aarch64"
    assert (isa.features[-1] if isa else "neon") == os.environ["EMULATED_CPU"]


def test_logits_are_invariant(tmp_path):
    from tests.engine.inference.invariance import assert_invariant

    folder = write_tiny_model(tmp_path / "m", "gpt_oss", quantized=True, hidden_size=128, sliding_window=40)
    assert_invariant([folder], tmp_path, length=150)


def test_smollm_answers_on_the_cpu_kernels(tmp_path):
    with RunnerProcess(cache=tmp_path, env=blas_environment(tmp_path, 2)) as child:
        child.send(Assign(instance=make_instance("mlx", layers=smollm.LAYERS), runner_id="i-1-0", threads=2))
        child.send(Load(model_path=str(smollm.gguf_file())), Warmup())
        child.wait_for_status("RunnerReady", TIMEOUT_SECONDS)
        child.submit("t", smollm.QUESTION, temperature=0, max_tokens=12)
        assert child.wait_for_done("t", TIMEOUT_SECONDS).reason == "stop"
        assert child.generated_text("t") == "The capital of France is Paris."
        notes = [report.note for report in child.reports if isinstance(report, Memory) and report.note]
        assert notes[0].endswith("computed by the CPU kernels")
    assert b"without graph capture" not in child.errors
