"""Lookup tables on disk, layers in a loop and unknown architectures, on real builds of llama.cpp."""

import os

import pytest

from exo_cli.engine.core.errors import ExitCode
from tests.e2e.cluster import filter_by_argument, wait_until
from tests.e2e.host_faults import memory_limit
from tests.e2e.llama_nodes import LOAD_SECONDS, MAX_LOGPROB_ERROR, measure_logprob_error
from tests.engine.inference.llamacpp.random_gguf import write_model, write_table_model
from tests.engine.inference.llamacpp_env import require_rpc_env
from tests.models.nodes import peak_rss_bytes
from tests.support.fake_hub import FakeHub, serve_hub
from tests.support.machines import GIB, MIB

pytestmark = [pytest.mark.numerics, pytest.mark.needs("llama-rpc")]


@pytest.mark.needs("root")
def test_table_larger_than_the_cgroup_stays_on_disk(new_home, tmp_path):
    prompt = tuple(range(1535, 65536, 2000))
    model = write_table_model(tmp_path / "table.gguf", prompt)
    home = new_home(forks=False)
    home.environment |= require_rpc_env()
    home.start("--threads", 1)
    with memory_limit([home.pid], 2 * GIB):
        wait_until(lambda: any(f"'memory_bytes': {2 * GIB}" in str(each) for each in home.records()), "the limit")
        home.exo("place", model, seconds=LOAD_SECONDS).ok()
        [shard] = wait_until(lambda: home.events("InstanceCreated"), "the log")[-1]["instance"]["shards"]
        error = measure_logprob_error(home, model, prompt, 8)
        [runner] = home.runner_processes()
        peak_bytes = sum(map(peak_rss_bytes, [runner, *runner.children(recursive=True)]))
        assert error < MAX_LOGPROB_ERROR
        assert peak_bytes < shard["memory_bytes"] < 2 * GIB < model.stat().st_size / 2

        request = {"raw": True, "messages": [{"role": "user", "content": ""}], "sampling": {"max_tokens": 1}}
        with home.client() as client:
            for start in range(500, 36500, 500):  # These rows take 2.4 GB, so the system must evict some.
                list(client.stream("chat", prompt_token_ids=list(range(start, start + 500)), **request))
        assert home.runner_processes() == [runner]
        home.stop()


def test_looped_model_runs(new_home, tmp_path):
    model = write_model(tmp_path / "loop.gguf", is_ascii=True, architecture="nanbeige", keys={"num_loops": 3})
    home = new_home()
    home.environment |= require_rpc_env()
    home.start("--threads", 1)
    home.exo("place", model, "--engine", "llamacpp", seconds=LOAD_SECONDS).ok()
    assert measure_logprob_error(home, model, tuple(b"hello"), 8) < MAX_LOGPROB_ERROR


def test_unknown_architecture_ends_the_download(new_home, tmp_path, backend, monkeypatch):
    model = write_model(tmp_path / "tiny-Q4_K_M.gguf", architecture="tomorrow9")
    os.truncate(model, 40 * MIB)
    monkeypatch.setattr("tests.support.fake_hub.WEIGHTS_FILE", model.name)
    home = new_home()
    with serve_hub(FakeHub({model.name: model.read_bytes()}, trickle_at=30 * MIB, fault_count=99)) as hub:
        home.environment |= require_rpc_env() | {"HF_ENDPOINT": hub.url, "EXO_OFFLINE": "", "HF_HUB_OFFLINE": ""}
        home.start()
        result = home.exo("place", "org/tiny:Q4_K_M", seconds=LOAD_SECONDS)
        assert result.code == ExitCode.BAD_STATE
        assert "unknown model architecture: 'tomorrow9'" in result.err
        assert "hint: exo engine install" in result.err
        wait_until(lambda: not filter_by_argument(home.children(), "files"), "the download to end")
        assert "Completed" not in str(home.records())
