"""Helpers for real nodes that run llama-server, on the CPU or on software Vulkan devices."""

import json
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np

from tests.e2e.cluster import filter_alive, filter_by_argument, wait_until
from tests.engine.inference.llamacpp.random_gguf import write_model
from tests.engine.inference.llamacpp_env import find_program, require_lavapipe_env
from tests.models.reference import llama_cpp_logprobs

LOAD_SECONDS = 800
"""lavapipe compiles its shaders during the first load."""
MAX_LOGPROB_ERROR = 0.05


def start_gpu_node(home, caps, **options):
    home.environment |= require_lavapipe_env()
    home.start(*(f"--device=Vulkan{index}={cap // 10**6}MB" for index, cap in enumerate(caps)), **options)
    return home


def install_small_gpu(home, folder, advertised_bytes):
    """Give a node a lavapipe device that advertises a size, and return the file with the bytes that it allocates."""
    environment, library, limit_file = require_lavapipe_env(), folder / "small_gpu.so", folder / "limit"
    source = Path(__file__).parents[1] / "support" / "small_gpu.c"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, source, "-ldl"], check=True)
    manifest = json.loads(Path(environment["VK_DRIVER_FILES"]).read_text())
    environment |= {"LAVAPIPE": manifest["ICD"]["library_path"], "VK_DRIVER_FILES": str(folder / "driver.json")}
    manifest["ICD"]["library_path"] = str(library)
    (folder / "driver.json").write_text(json.dumps(manifest))
    limit_file.write_text(str(advertised_bytes))
    sizes = {"ADVERTISED_BYTES": str(advertised_bytes), "LIMIT_FILE": str(limit_file)}
    home.environment |= environment | sizes | {"GGML_VK_VISIBLE_DEVICES": "0"}
    return limit_file


def place_across_devices(home, model, caps, *options):
    """Place a model that exceeds both caps, check that both devices and the CPU hold a part, and return its shard."""
    assert model.stat().st_size > sum(caps)
    home.exo("place", model, "--context", 256, *options, seconds=LOAD_SECONDS).ok()
    [shard] = wait_until(lambda: home.events("InstanceCreated"), "the log")[-1]["instance"]["shards"]
    assert [device["llamacpp_name"] for device in shard["devices"]] == ["Vulkan0", "Vulkan1"]
    for device, cap in zip(shard["devices"], caps, strict=True):
        assert device["n_layers"] > 0
        assert device["memory_bytes"] <= cap
    n_gpu_layers = sum(device["n_layers"] for device in shard["devices"])
    assert n_gpu_layers <= shard["n_layers"] or shard["offload"]["cpu_expert_layers"]
    return shard


def measure_logprob_error(home, model, prompt, n_tokens):
    """Return the largest difference from llama.cpp on the CPU, for a prompt alone and then beside two others.

    One conversation in a fresh cache is right even on a device that reads the wrong cells.
    """
    responses = [(prompt, complete(home, prompt, n_tokens))]
    middle = len(prompt) // 2
    prompts = [prompt[middle:] + prompt[: middle + 1], prompt[-1:] + prompt, prompt]
    with ThreadPoolExecutor(len(prompts)) as pool:
        responses += zip(prompts, pool.map(lambda each: complete(home, each, n_tokens), prompts), strict=True)
    return max(compare_with_cpu(model, each, entries) for each, entries in responses)


def complete(home, prompt, n_tokens):
    """Return the logprob entries of a greedy completion."""
    request = {"raw": True, "prompt_token_ids": prompt, "top_logprobs": 5}
    request |= {"messages": [{"role": "user", "content": ""}], "sampling": {"temperature": 0, "max_tokens": n_tokens}}
    with home.client() as client:
        entries = [entry for event in client.stream("chat", **request) for entry in event.get("logprobs") or ()]
    assert len(entries) == n_tokens
    return entries


def compare_with_cpu(model, prompt, entries):
    """Return the largest difference from llama.cpp on the CPU, among the top tokens of each step."""
    completion = tuple(entry["token_id"] for entry in entries)
    # After its warm-up, which uses all experts, llama.cpp computes a prompt of two tokens differently.
    options = ("--device", "none", "--no-warmup", "--ctx-size", str(max(256, len(prompt) + len(entries) + 1)))
    expected = llama_cpp_logprobs(find_program("llama-server"), model, prompt, completion, options)
    pairs = zip(entries, expected, strict=True)
    return max(abs(top["logprob"] - row[top["token_id"]]) for entry, row in pairs for top in entry["top_logprobs"])


def find_server(home):
    """Return the node's llama-server process."""
    [server] = filter_by_argument(home.children(), "--kv-unified")
    return server


def watch_cleanup(home):
    """Return a function that waits until the node's current runner, server and socket are gone."""
    [runner], arguments = home.runner_processes(), find_server(home).cmdline()
    processes, socket = [runner, *runner.children(recursive=True)], Path(arguments[arguments.index("--host") + 1])
    assert socket.is_socket()
    return lambda: wait_until(lambda: not filter_alive(processes) and not socket.parent.exists(), "the server to go")


def write_ascii_model(path, **shape):
    """The server reports one logprob per character, so make the bytes of longer characters improbable."""
    return write_model(path, is_ascii=True, dtype=np.float16, **shape)


def write_moe_model(folder):
    return write_ascii_model(folder / "moe.gguf", layers=12, hidden=128, intermediate=256, experts=24)
