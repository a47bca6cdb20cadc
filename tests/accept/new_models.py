"""Lookup tables on disk, layers in a loop and unknown architectures, on real builds of llama.cpp."""

import os
import re
from pathlib import Path

import pytest

from exo_cli.engine.core.errors import ExitCode
from exo_cli.engine.core.models.gguf_layout import with_gguf_layout
from exo_cli.engine.core.placement import plan_placement
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.store.inventory import read_gguf
from tests.e2e.cluster import filter_by_argument, wait_until
from tests.e2e.host_faults import memory_limit
from tests.e2e.test_gpu_offload import LOAD_SECONDS, measure_logprob_error
from tests.engine.core.placement.test_gguf_memory import compare_reservations
from tests.engine.inference.llamacpp.random_gguf import write_model, write_table_model
from tests.engine.inference.llamacpp_env import BACKEND_ENVS, CONDA_PREFIX, require_rpc_env
from tests.support.builders import make_state
from tests.support.fake_hub import FakeHub, serve_hub
from tests.support.machines import GIB, MIB, make_card_device, make_machine
from tests.support.real_width_ggufs import LOOPED_RECIPES, write_sparse_gguf

NEEDS = ("root", "llama-rpc")


def read_peak_bytes(process):
    return int(re.search(r"VmHWM:\s+(\d+)", Path(f"/proc/{process.pid}/status").read_text())[1]) << 10


@pytest.mark.release_only
@pytest.mark.parametrize("backend", BACKEND_ENVS)
def test_table_larger_than_the_cgroup_stays_on_disk(new_home, tmp_path, backend, record_metric):
    require_rpc_env()
    prompt = tuple(range(1535, 65536, 2000))
    model = write_table_model(tmp_path / "table.gguf", prompt)
    home = new_home(forks=False)
    home.environment |= BACKEND_ENVS[backend]()
    home.start("--threads", 1)
    with memory_limit([home.pid], 2 * GIB):
        wait_until(lambda: any(f"'memory_bytes': {2 * GIB}" in str(each) for each in home.records()), "the limit")
        home.exo("place", model, seconds=LOAD_SECONDS).ok()
        [shard] = wait_until(lambda: home.events("InstanceCreated"), "the log")[-1]["instance"]["shards"]
        error = measure_logprob_error(home, model, prompt, 8)
        [runner] = home.runner_processes()
        peak_bytes = sum(map(read_peak_bytes, [runner, *runner.children(recursive=True)]))
        record_metric(f"{backend}: logprob error", f"{error:.4f}", "< 0.05")
        record_metric(f"{backend}: peak MiB", str(peak_bytes // MIB), f"< {shard['memory_bytes'] // MIB}")
        assert error < 0.05
        assert peak_bytes < shard["memory_bytes"] < 2 * GIB < model.stat().st_size / 2

        request = {"raw": True, "messages": [{"role": "user", "content": ""}], "sampling": {"max_tokens": 1}}
        with home.client() as client:
            for start in range(500, 36500, 500):  # These rows take 2.4 GB, so the system must evict some.
                list(client.stream("chat", prompt_token_ids=list(range(start, start + 500)), **request))
        assert home.runner_processes() == [runner]
        home.stop()


@pytest.mark.parametrize("card_gib", [0, 4, 24])
@pytest.mark.parametrize("name", LOOPED_RECIPES)
def test_reservations_cover_the_cache_of_every_pass(name, card_gib, tmp_path):
    require_rpc_env()
    path = write_sparse_gguf(tmp_path, name, vocab_size=15360, n_experts=24)
    card = with_gguf_layout(*read_gguf(path, name))
    devices = [make_card_device(card_gib, llamacpp_name="Vulkan0")] if card_gib else []
    batch_tokens = 64 if card_gib else 512  # Inkling's masks must fit in one of lavapipe's buffers.
    command = PlaceInstance(model_card=card, engine="llamacpp", context_tokens=8192, batch_tokens=batch_tokens)
    instance = plan_placement(make_state(nodes={"a": make_machine("a", 128, *devices)}), command).to_instance("x")
    compare_reservations(instance, path, options=["--load-mode"])


def test_looped_model_runs_once_llama_cpp_is_upgraded(new_home, tmp_path):
    model = write_model(tmp_path / "loop.gguf", is_ascii=True, architecture="nanbeige", keys={"num_loops": 3})
    home = new_home()
    home.environment |= require_rpc_env() | {"EXO_LLAMA_SERVER": str(CONDA_PREFIX / "bin/llama-server")}
    home.start("--threads", 1)
    assert "--release latest" in home.exo("place", model, "--engine", "llamacpp", seconds=LOAD_SECONDS).err
    home.stop()
    home.environment |= require_rpc_env()
    home.start("--threads", 1)
    home.exo("place", model, "--engine", "llamacpp", seconds=LOAD_SECONDS).ok()
    assert measure_logprob_error(home, model, tuple(b"hello"), 8) < 0.05


@pytest.mark.parametrize("backend", BACKEND_ENVS)
def test_unknown_architecture_ends_the_download(new_home, tmp_path, backend, monkeypatch):
    model = write_model(tmp_path / "tiny-Q4_K_M.gguf", architecture="tomorrow9")
    os.truncate(model, 40 * MIB)
    monkeypatch.setattr("tests.support.fake_hub.WEIGHTS_FILE", model.name)
    home = new_home()
    with serve_hub(FakeHub({model.name: model.read_bytes()}, trickle_at=30 * MIB, fault_count=99)) as hub:
        home.environment |= BACKEND_ENVS[backend]() | {"HF_ENDPOINT": hub.url, "EXO_OFFLINE": "", "HF_HUB_OFFLINE": ""}
        home.start()
        result = home.exo("place", "org/tiny:Q4_K_M", seconds=LOAD_SECONDS)
        assert result.code == ExitCode.BAD_STATE
        assert "unknown model architecture: 'tomorrow9'" in result.err
        assert "hint: exo engine install --release latest" in result.err
        wait_until(lambda: not filter_by_argument(home.children(), "files"), "the download to end")
        assert "Completed" not in str(home.records())
