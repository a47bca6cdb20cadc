"""A bug report from one node has the evidence of a failure on another, and no secret, name or prompt.

Each case starts two real nodes on loopback, with SmolLM2-135M unless it says otherwise. The reports stay in
`build/bug-reports/`, for a reader to diagnose.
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
from tests.accept.recovery import install_small_gpu
from tests.accept.runner_faults import MODELS, write_nans
from tests.e2e import host_faults
from tests.e2e.cluster import Home, wait_until
from tests.engine.inference.llamacpp_env import BACKEND_ENVS
from tests.support.fake_hub import SKIP_MODEL_CHECK, FakeHub, serve_hub

NEEDS = ("root",)

pytestmark = [pytest.mark.model, pytest.mark.timeout(900)]

REPORTS = Path(__file__).parents[2] / "build" / "bug-reports"
WAIT_SECONDS = 300
USERS = "ottoline", "barnabas"
HOSTS = "wisteria", "gargoyle"
TOKEN = "hf_" + "Zq7Lm2Xv" * 4
PROMPT = "Is the marzipan merger with Quillfeather confidential?"
FOLDER, MODEL = "Vandelay Contracts", "paralegal"
PRIVATE = (*USERS, *HOSTS, TOKEN, "marzipan", "merger", "quillfeather", *FOLDER.split(), MODEL, "127.0.0.1")


class Pair:
    """`first` makes the report, and `second` fails."""

    def __init__(self, root, stack, cache, *, forks):
        self.stack, self.hub = stack, stack.enter_context(serve_hub(FakeHub()))
        self.first, self.second = homes = [
            Home(root / "home" / user, root / user, cache, forks=forks) for user in USERS
        ]
        for home, user in zip(homes, USERS, strict=True):
            stack.enter_context(closing(home))
            home.environment |= {"USER": user, "LOGNAME": user, "HF_TOKEN": TOKEN, "HF_ENDPOINT": self.hub.url}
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
    model = pair.copy_model("llama-server")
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
    weights = model / "model.safetensors"
    write_nans(weights, [range(weights.stat().st_size)])
    pair.start()
    pair.place(model)
    return "NaN"


def model_file_deleted(pair):
    pair.serve("llama-server").unlink()
    pair.restart_runner()
    return "was not found"


def unknown_pre_tokenizer(pair):
    model = pair.copy_model("llama-server")
    model.write_bytes(model.read_bytes().replace(b"\0smollm", b"\0tekko9", 1))
    pair.start()
    pair.place(model)
    return "unknown pre-tokenizer type: 'tekko9'"


def no_file_descriptors(pair):
    pair.serve("llama-server")
    pair.runner.rlimit(psutil.RLIMIT_NOFILE, (3, 3))
    pair.ask()
    return "Too many open files"


def segfault_in_wheel(pair):
    """The wheel shares the runner's stderr, where it may quote a grammar that it rejects."""
    pair.serve("llamacpp")
    for schema in ({"type": "string", "pattern": f"^(?={PROMPT}$"}, {"const": PROMPT}):
        with suppress(ExoError):
            pair.ask(json_schema=json.dumps(schema))
    Path(f"/proc/{pair.runner.pid}/fd/2").write_text(f"parse: error parsing grammar: expecting name at\n\n{PROMPT}\n")
    pair.runner.send_signal(signal.SIGSEGV)
    wait_until(lambda: PROMPT in str(pair.first.records()), "the prompt in the event log")
    return "SIGSEGV"


def gpu_lost_during_request(pair):
    """The scripted engine stands in for a driver, and prints everything that a report must not have."""
    script = pair.folder / "script"
    script.write_text(
        f"on load print {USERS[1]} on {HOSTS[1]} opens {script} with {TOKEN}\n"
        f"print {PROMPT}\nprint what(): vk::Queue::submit: ErrorDeviceLost\nabort\n"
    )
    pair.start()
    pair.second.place(MODEL, script, nodes=[HOSTS[1]])
    pair.first.spawn("chat", "--model", MODEL, PROMPT)
    wait_until(lambda: PROMPT in str(pair.first.records()), "the prompt in the event log")
    return "vk::Queue::submit.*DeviceLost"


def download_refused(pair):
    """A hub on loopback serves the metadata, but not the weights."""
    pair.hub.error_statuses = [403] * 100
    for home in (pair.first, pair.second):
        home.environment |= SKIP_MODEL_CHECK
    pair.start()
    pair.first.spawn("place", "org/tiny", "--nodes", HOSTS[1])
    return "denied|gated|HTTP 403"


def node_killed(pair):
    pair.serve("llama-server")
    pair.second.kill()
    return "NodeTimedOut|heartbeats"


FAULTS = (
    gpu_out_of_memory, kernel_kills_for_memory, nan_in_weights, model_file_deleted, unknown_pre_tokenizer,
    no_file_descriptors, segfault_in_wheel, gpu_lost_during_request, download_refused, node_killed,
)  # fmt: skip


@pytest.mark.parametrize("fault", FAULTS, ids=lambda fault: fault.__name__)
def test_report_has_the_evidence_and_nothing_private(fault, tmp_path_factory, cache):
    root, file = tmp_path_factory.mktemp("r"), REPORTS / f"{fault.__name__}.json"
    REPORTS.mkdir(exist_ok=True)
    file.unlink(missing_ok=True)
    with ExitStack() as stack:
        pair = Pair(root, stack, cache, forks=fault is not kernel_kills_for_memory)
        evidence = fault(pair)
        wait_until(lambda: re.search(evidence, json.dumps(pair.first.records())), evidence, WAIT_SECONDS)
        warnings = pair.first.exo("doctor", "--report", file).ok().err
        incidents = pair.first.exo("replay", file, "-o", "json").ok().item["incidents"]

    text = file.read_text()
    assert [word for word in (*PRIVATE, str(root)) if word.lower() in text.lower()] == []
    report = json.loads(text)
    [node] = [node for node in report["nodes"] if f"{HOSTS[1]} is called {node['name']} " in warnings]
    for listed in (incidents, report["incidents"]):
        assert any(re.search(evidence, each["cause"]) and each["host"] == node["name"] for each in listed), listed
    assert node["facts"]["version"] == report["version"]
    if fault is node_killed:
        assert f"cannot reach {HOSTS[1]}" in warnings
        assert f"cannot reach {node['name']}" in str(report["missing"])
    else:
        assert report["missing"] == []
    if fault not in {node_killed, download_refused, model_file_deleted}:
        assert re.search(evidence, json.dumps(node["runner_logs"]))
    if fault is gpu_out_of_memory:
        assert "llvmpipe" in node["facts"]["devices"][0]["name"]
