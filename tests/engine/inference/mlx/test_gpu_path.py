"""The GPU code path, on the CPU if there is no GPU: 16-bit activations, and one wait for the device per token."""

import gc

import mlx.core as mx
import pytest

from exo_cli.engine.inference.backend_probe import probe_capabilities
from exo_cli.engine.inference.mlx import device
from exo_cli.engine.inference.mlx.loading.loader import load_with_mlx_lm, open_model_directory
from exo_cli.engine.inference.mlx.spec_decode.speculation import Drafter
from exo_cli.engine.inference.mlx_lm_imports import import_mlx_lm_full
from tests.engine.inference import device_waits
from tests.engine.inference.device_waits import count_per_token, count_waits, measure_engine
from tests.engine.inference.engine_worker import load_engines
from tests.engine.inference.mlx.test_checkpoints import Server
from tests.engine.inference.mlx.test_speculation import chat, enable_speculation
from tests.engine.inference.rank_groups import compute_sharded_logits
from tests.support.tiny_architectures import write_tiny_model

pytestmark = pytest.mark.gpu_path


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return write_tiny_model(tmp_path_factory.mktemp("gpu") / "m", "llama", narrow=True, dtype="bfloat16")


@pytest.fixture(scope="module")
def alone(folder):
    [(_, engine)] = load_engines("pipeline", "0", "alone:1", folder)
    engine.warmup(bool)
    return measure_engine(engine)


@pytest.mark.parametrize("setting", ["", "1"])
def test_only_the_loaded_weights_are_wired(folder, monkeypatch, setting):
    calls = []
    monkeypatch.setenv("EXO_NO_WIRED_MEMORY", setting)
    monkeypatch.setattr("platform.mac_ver", lambda: ("26.1", "", ""))
    monkeypatch.setattr(mx, "set_wired_limit", lambda limit: calls.append((limit, mx.get_active_memory())))
    gc.collect()
    earlier_bytes = mx.get_active_memory()
    list(load_engines("pipeline", "0", "alone:1", folder))
    assert len(calls) == (0 if setting else 1)
    for limit_bytes, active_bytes in calls:
        assert active_bytes - earlier_bytes >= 0.9 * (folder / "model.safetensors").stat().st_size
        assert limit_bytes == active_bytes + device._WIRED_MARGIN_BYTES


@pytest.mark.long
def test_padding_leaves_no_room_for_a_later_buffer_in_the_wired_set(monkeypatch):
    monkeypatch.setattr("platform.mac_ver", lambda: ("26.1", "", ""))
    monkeypatch.setattr(mx, "set_wired_limit", lambda _limit: None)
    monkeypatch.setattr(device, "_wired_padding", padding := [])
    gc.collect()
    earlier_bytes = mx.get_active_memory()
    device.wire_weights()
    assert mx.get_active_memory() - earlier_bytes >= sum(buffer.nbytes for buffer in padding)
    for free_bytes in range(0, device._WIRED_MARGIN_BYTES, 99_991):
        for buffer in padding:
            if buffer.nbytes <= free_bytes:  # MLX's rule for a new buffer
                free_bytes -= buffer.nbytes
        assert free_bytes < 256


@pytest.fixture(scope="module")
def mlx_lm_counts(folder):
    model, _ = load_with_mlx_lm(open_model_directory(folder, folder))
    generate_step = import_mlx_lm_full("generate").generate_step
    return count_per_token(lambda n_tokens: list(generate_step(mx.array([1, 2]), model, max_tokens=n_tokens)))


@pytest.mark.long
def test_node_reports_a_gpu_and_no_cpu_kernels():
    assert probe_capabilities()["backends"][0] in ("mlx_metal", "mlx_cuda")
    assert not device.has_cpu_kernels()


@pytest.mark.long
def test_one_node_waits_like_mlx_lm(alone, mlx_lm_counts):
    assert alone["greedy"] == mlx_lm_counts == {"waits": 1, "drains": 0}
    assert alone["sampled"]["drains"] == 0
    assert alone["cache_dtypes"] == ["mlx.core.bfloat16"]


@pytest.mark.long
@pytest.mark.parametrize("strategy", ["pipeline", "tensor"])
def test_every_rank_waits_once_per_token(folder, alone, mlx_lm_counts, strategy):
    """That wait drains the device, because a rank sends its result before it can have more to do."""
    split = compute_sharded_logits(2, [folder], strategy, device_waits.__name__)[folder.name]
    assert split["greedy"]["waits"] == split["sampled"]["waits"] == mlx_lm_counts["waits"]
    assert split["cache_dtypes"] == alone["cache_dtypes"]
    assert split["logprobs"] == pytest.approx(alone["logprobs"], abs=0 if strategy == "pipeline" else 0.05)


def test_all_positions_of_a_draft_are_sampled_in_one_evaluation(monkeypatch, folder):
    server = Server(folder)
    params = chat(max_tokens=18, top_p=0.9, frequency_penalty=1).model_copy(update={"top_logprobs": None})
    script = server.run(params).output_tokens
    monkeypatch.setattr(Drafter, "is_promising", lambda _: True)
    monkeypatch.setattr(Drafter, "propose", lambda self: script[len(self.request.output_tokens) :][:7])
    request = enable_speculation(server).submit(params)
    while not request.output_tokens:
        server.step()
    with count_waits() as counts:
        server.step()
    assert (request.output_tokens, counts["waits"]) == (script[:9], 1)
