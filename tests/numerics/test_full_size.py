"""A 17 GB mixture of experts with random weights, fetched from a peer and split over two nodes, on both engines."""

import shutil

import psutil
import pytest

from tests.e2e.cluster import filter_alive, wait_until
from tests.e2e.namespaces import create_lan
from tests.e2e.rpc_splits import LOAD_SECONDS, boot, list_runner_family, read_instance, run_chat, share_secret
from tests.e2e.shaping import sent_bytes
from tests.engine.inference.llamacpp.random_gguf import write_full_size_model
from tests.engine.inference.llamacpp_env import find_program, require_rpc_env
from tests.models.nodes import peak_rss_bytes
from tests.models.reference import score_with_llama_server

pytestmark = [pytest.mark.numerics, pytest.mark.needs("root", "llama-rpc"), pytest.mark.timeout(3600)]

PROMPT = tuple(b"Once upon a time")
ANSWER_TOKENS = 24
MAX_LOGPROB_ERROR = 0.2
"""The logits have a standard deviation of 8, and the engines round activations differently in each of 48 layers."""


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    folder = tmp_path_factory.mktemp("model")
    if psutil.virtual_memory().total < 24e9 or shutil.disk_usage(folder).free < 40e9:
        pytest.skip("not run: needs 24 GB of RAM and 40 GB of free disk space")
    try:
        yield write_full_size_model(folder / "full.gguf", "qwen3-30b-a3b")
    finally:
        shutil.rmtree(folder)


@pytest.fixture(scope="module")
def expected_logprobs(model):
    """These are not stored, because hashing the model would take longer than computing one token."""
    options = ("--device", "none", "--no-warmup", "--no-repack")
    [logprobs] = score_with_llama_server(find_program("llama-server"), model, PROMPT, (0,), options)
    return logprobs


@pytest.fixture(scope="module")
def machines(model, tmp_path_factory):
    """Only desk has the model. The engines share these nodes, because the transfer is slow and the same for both."""
    with create_lan(tmp_path_factory.mktemp("lan"), "desk", "lap") as machines:
        share_secret(machines)
        desk, lap = machines
        desk.paths.models.mkdir(exist_ok=True)
        lap.hidden_dir = desk.paths.models
        for machine in machines:
            machine.environment |= require_rpc_env()
            boot(machine, "--max-memory", "12GB")
        wait_until(lambda: all(len(machine.nodes()) == 2 for machine in machines), "two nodes")
        desk.exo("models", "import", model, "full", seconds=LOAD_SECONDS).ok()
        yield machines
    for machine in machines:
        shutil.rmtree(machine.paths.models, ignore_errors=True)
        shutil.rmtree(machine.paths.cache, ignore_errors=True)


def kill_and_restart(machine):
    orphans = machine.kill()
    wait_until(lambda: not filter_alive(orphans), "the killed node's processes to exit", 60)
    boot(machine)


@pytest.mark.parametrize("engine", ["mlx", "llamacpp"])
def test_split_model_survives_a_kill(model, expected_logprobs, machines, engine):
    """lap is rank 0, which needs the file on both engines."""
    desk, lap = machines
    desk.clear()
    options = "--engine", engine, "--layers", "lap=24,desk=24", "--context", 1024
    desk.exo("place", "full", *options, seconds=2 * LOAD_SECONDS).ok()

    request = {"raw": True, "prompt_token_ids": PROMPT, "messages": [{"role": "user", "content": ""}]}
    with desk.client() as client:
        events = client.stream("chat", **request, top_logprobs=3, sampling={"temperature": 0, "max_tokens": 1})
        [entry] = [entry for event in events for entry in event.get("logprobs") or ()]
    error = max(abs(top["logprob"] - expected_logprobs[top["token_id"]]) for top in entry["top_logprobs"])
    assert error < MAX_LOGPROB_ERROR
    shares = [
        sum(map(peak_rss_bytes, list_runner_family(machine))) / shard["memory_bytes"]
        for machine, shard in zip((lap, desk), read_instance(desk)["shards"], strict=True)
    ]
    assert max(shares) <= 1, shares

    sampling = {"temperature": 0, "max_tokens": ANSWER_TOKENS}
    answer = run_chat(desk, lambda: kill_and_restart(lap), **request, sampling=sampling)
    assert (answer["finish_reason"], answer["usage"]["tokens"]) == ("length", ANSWER_TOKENS), answer
    size = model.stat().st_size
    assert size < sent_bytes(desk) < 1.1 * size
    assert sum(file.stat().st_size for file in lap.paths.cache.rglob("*.safetensors")) < 0.02 * size
    desk.exo("replay", "--check").ok()
