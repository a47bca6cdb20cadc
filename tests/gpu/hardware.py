"""The GPU under test: this machine's own, or lavapipe for llama.cpp and the emulated GPU path for MLX."""

import json
import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from threading import Event

import pytest

from exo_cli.engine.system.node_options import EMULATE_GPU_ENV
from exo_cli.engine.system.software.llama_server import locate_program
from tests.e2e.llama_nodes import LOAD_SECONDS, write_ascii_model
from tests.engine.inference import smollm
from tests.engine.inference.llamacpp_env import require_lavapipe_env
from tests.models.model_cache import ModelCache

IS_REAL = bool(os.environ.get("EXO_TEST_REAL_GPU"))
_USER_PROGRAM = locate_program() if IS_REAL else None
"""The llama-server that the user's nodes run. It is located before the tests replace the user's home."""
CONTEXT_TOKENS = 1024


@dataclass(frozen=True)
class Hardware:
    """`program` is the llama-server, `model` a dense GGUF file, and `environment` what a node needs to see the GPU."""

    program: Path
    model: Path
    environment: dict

    def start_node(self, home, *options, **start_options):
        home.environment |= self.environment
        home.start(*options, **start_options)
        return home


def select_hardware(folder):
    if IS_REAL:
        if _USER_PROGRAM is None:
            pytest.exit("error: there is no llama-server\nhint: exo engine install", returncode=1)
        return Hardware(_USER_PROGRAM, smollm.gguf_file(), {"EXO_LLAMA_SERVER": str(_USER_PROGRAM)})
    environment = require_lavapipe_env() | {"GGML_VK_VISIBLE_DEVICES": "0", EMULATE_GPU_ENV: "1"}
    model = write_ascii_model(folder / "dense.gguf", layers=4, hidden=128, intermediate=128, context=4096)
    return Hardware(Path(environment["EXO_LLAMA_SERVER"]), model, environment)


def create_mixture(hardware, folder):
    """Return a mixture of experts, which on a real GPU is Granite from the model cache.

    Random experts are unrelated, so the error of a random mixture shows only how often rounding has swapped two.
    """
    if not IS_REAL:
        return write_ascii_model(folder / "moe.gguf", layers=4, intermediate=128, experts=64, context=4096)
    return ModelCache(program_folder=hardware.program.resolve().parent).gguf("granite-moe", "Q4_0")


def read_state(home):
    return json.loads(home.exo("state", "-o", "json").ok().out)


def read_facts(home):
    return read_state(home)["nodes"][home.show()["node_id"]]["facts"]


def find_gpu(home, engine):
    """Return the facts of the GPU that an engine uses. Only lavapipe's node may lack one for MLX."""
    devices = read_facts(home).get("devices", [])
    usable = [device for device in devices if device.get("runs_mlx" if engine == "mlx" else "llamacpp_name")]
    if engine == "mlx" and not usable and IS_REAL:
        pytest.skip("not run: this build of MLX cannot use the GPU; for NVIDIA, add BACKEND=cuda")
    assert usable or engine == "mlx", f"llama.cpp lists no GPU: {devices}"
    return usable[0] if usable else None


def place_on_gpu(home, model, engine, *options):
    """Place a model, check that every shard is on a GPU and lost nothing while loading, and return the instance."""
    has_gpu = find_gpu(home, engine) is not None
    arguments = "--engine", engine, "--context", CONTEXT_TOKENS, *options
    if engine == "llamacpp":
        arguments += "--processor", "gpu"
    instance_id = home.exo("place", model, *arguments, "-o", "json", seconds=LOAD_SECONDS).ok().item["instance_id"]
    instance = read_state(home)["instances"][instance_id]
    assert all(shard.get("devices") or not has_gpu for shard in instance["shards"]), instance["shards"]
    assert not [runner["fallbacks"] for runner in home.runners() if runner.get("fallbacks")]
    return instance


def read_card_bytes(pids):
    """Return the memory that these processes hold on NVIDIA's cards, as the driver counts it."""
    import pynvml

    pynvml.nvmlInit()
    cards = map(pynvml.nvmlDeviceGetHandleByIndex, range(pynvml.nvmlDeviceGetCount()))
    users = (user for card in cards for user in pynvml.nvmlDeviceGetComputeRunningProcesses(card))
    return sum(user.usedGpuMemory or 0 for user in users if user.pid in pids)


@contextmanager
def sample_card_bytes(processes):
    """Yield a list that gains a sample of `read_card_bytes` every 20 ms."""
    pids, samples, done = {process.pid for process in processes}, [], Event()

    def poll():
        while not done.wait(0.02):
            samples.append(read_card_bytes(pids))

    with ThreadPoolExecutor(1) as pool:
        polling = pool.submit(poll)
        try:
            yield samples
        finally:
            done.set()
        polling.result()
