"""A bug report from one node has the evidence of a real engine's failure on another, and no secret, name or prompt.

tests/e2e/test_bug_report.py has the failures of scripted runners, downloads and whole nodes.
"""

import json
import re
import shutil
import signal
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import psutil
import pytest

from exo_cli.engine.core.errors import ExoError
from exo_cli.engine.system.runner_processes import RUNNER_ID_ENV
from tests.e2e import host_faults
from tests.e2e.cluster import Home, wait_until
from tests.e2e.llama_nodes import install_small_gpu
from tests.engine.inference.llamacpp_env import BACKEND_ENVS
from tests.faults.nan_weights import corrupt_file
from tests.models.model_cache import ModelCache
from tests.support.fake_hub import FakeHub, serve_hub
from tests.support.tiers import sample

pytestmark = [pytest.mark.slow, pytest.mark.model, pytest.mark.needs("root"), pytest.mark.timeout(900)]

MODELS = ModelCache()
WAIT_SECONDS = 300
USERS = "ottoline", "barnabas"
HOSTS = "wisteria", "gargoyle"
TOKEN = "hf_" + "Zq7Lm2Xv" * 4
PROMPT = "Is the marzipan merger with Quillfeather confidential?"
FOLDER, MODEL = "Vandelay Contracts", "paralegal"
PRIVATE = (*USERS, *HOSTS, TOKEN, "marzipan", "merger", "quillfeather", *FOLDER.split(), MODEL, "127.0.0.1")


class Pair:
    """`first` makes the report, and `second` fails."""

    def __init__(self, root, stack, cache):
        self.stack = stack
        hub = stack.enter_context(serve_hub(FakeHub()))
        self.first, self.second = homes = [Home(root / "home" / user, root / user, cache) for user in USERS]
        for home, user in zip(homes, USERS, strict=True):
            stack.enter_context(closing(home))
            home.environment |= {"USER": user, "LOGNAME": user, "HF_TOKEN": TOKEN, "HF_ENDPOINT": hub.url}
        self.folder = self.second.path / FOLDER
        self.folder.mkdir()
        stack.callback(shutil.rmtree, self.folder)

    def start(self, *options):
        self.first.start(name=HOSTS[0])
        self.second.start("--threads", 1, *options, peer=self.first, name=HOSTS[1])

    def copy_model(self, backend):
        if backend == "mlx":
            return shutil.copytree(MODELS.checkpoint("135m"), self.folder / MODEL)
        self.second.environment = BACKEND_ENVS[backend]() | self.second.environment
        return Path(shutil.copy(MODELS.gguf("135m", "Q4_K_M"), self.folder / f"{MODEL}.gguf"))

    def place(self, model):
        engine = "llamacpp" if model.suffix == ".gguf" else "mlx"
        return self.second.spawn("place", model, "--engine", engine, "--context", 1024, "--nodes", HOSTS[1])

    def serve(self, backend):
        model = self.copy_model(backend)
        self.start()
        self.place(model).wait(WAIT_SECONDS).ok()
        self.ask()
        return model

    def ask(self, **params):
        params |= {"messages": [{"role": "user", "content": PROMPT}], "sampling": {"max_tokens": 2}}
        self.first.call("chat", model=MODEL, deadline_seconds=WAIT_SECONDS, **params)

    @property
    def runner(self):
        return next(process for process in self.second.runner_processes() if RUNNER_ID_ENV in process.environ())

    def restart_runner(self):
        self.second.call("restart", runner_id=HOSTS[1])


# Each fault returns a pattern for its evidence.


def gpu_out_of_memory(pair):
    install_small_gpu(pair.second, pair.folder, 4 << 30).write_text(str(20 << 20))
    model = pair.copy_model("llamacpp")
    pair.start("--device=Vulkan0=2GB")
    pair.place(model)
    return "allocate Vulkan0"


def kernel_kills_for_memory(pair):
    pair.serve("mlx")
    pair.stack.enter_context(host_faults.memory_limit([pair.second.pid], 120 << 20))
    pair.restart_runner()
    return "out of memory"


def nan_in_weights(pair):
    model = pair.copy_model("mlx")
    corrupt_file(model / "model.safetensors")
    pair.start()
    pair.place(model)
    return "NaN"


def model_file_deleted(pair):
    pair.serve("llamacpp").unlink()
    pair.restart_runner()
    return "was not found"


def unknown_pre_tokenizer(pair):
    model = pair.copy_model("llamacpp")
    model.write_bytes(model.read_bytes().replace(b"\0smollm", b"\0tekko9", 1))
    pair.start()
    pair.place(model)
    return "unknown pre-tokenizer type"


def no_file_descriptors(pair):
    pair.serve("llamacpp")
    pair.runner.rlimit(psutil.RLIMIT_NOFILE, (3, 3))
    pair.ask()
    return "Too many open files"


def segfault_after_quoting(pair):
    """A native library shares the runner's stderr, where it may quote a grammar that it rejects."""
    pair.serve("llamacpp")
    for schema in ({"type": "string", "pattern": f"^(?={PROMPT}$"}, {"const": PROMPT}):
        with suppress(ExoError):
            pair.ask(json_schema=json.dumps(schema))
    Path(f"/proc/{pair.runner.pid}/fd/2").write_text(f"parse: error parsing grammar: expecting name at\n\n{PROMPT}\n")
    pair.runner.send_signal(signal.SIGSEGV)
    return "SIGSEGV"


FAULTS = (
    gpu_out_of_memory,
    kernel_kills_for_memory,
    nan_in_weights,
    model_file_deleted,
    unknown_pre_tokenizer,
    no_file_descriptors,
    segfault_after_quoting,
)


@pytest.mark.parametrize("fault", sample(FAULTS, segfault_after_quoting, rest=pytest.mark.explore))
def test_report_has_the_evidence_and_nothing_private(fault, tmp_path_factory, cache):
    root = tmp_path_factory.mktemp("r")
    file = root / "report.json"
    with ExitStack() as stack:
        pair = Pair(root, stack, cache)
        evidence = fault(pair)
        wait_until(lambda: re.search(evidence, json.dumps(pair.first.records())), evidence, WAIT_SECONDS)
        assert PROMPT not in str(pair.first.records())
        warnings = pair.first.exo("doctor", "--report", file).ok().err
        incidents = pair.first.exo("replay", file, "-o", "json").ok().item["incidents"]

    text = file.read_text()
    assert [word for word in (*PRIVATE, str(root)) if word.lower() in text.lower()] == []
    report = json.loads(text)
    [node] = [node for node in report["nodes"] if f"{HOSTS[1]} is called {node['name']} " in warnings]
    for listed in (incidents, report["incidents"]):
        assert any(re.search(evidence, each["cause"]) and each["host"] == node["name"] for each in listed), listed
    assert node["facts"]["version"] == report["version"]
    assert report["missing"] == []
    if fault is not model_file_deleted:
        assert re.search(evidence, json.dumps(node["runner_logs"]))
    if fault is gpu_out_of_memory:
        assert "llvmpipe" in node["facts"]["devices"][0]["name"]
