"""Replay real agents' requests through a node, and compare what it prefills with the least possible and with plain
`llama-server`, which gets the same tokens. Then check that `--save-prefixes` keeps a long prefix.

The requests are those that the suite `agent_requests` records. The tiny models have random weights and
SmolLM2's vocabulary, and cover each kind of cache on each engine. One engine also runs SmolLM2 itself.

Plain `llama-server` stops once it has prefilled more than exo may. EXO_TEST_WHOLE_REFERENCE=1 lets it finish.
"""

import json
import math
import os
import re
import subprocess
from contextlib import closing, contextmanager, suppress
from itertools import product, zip_longest
from pathlib import Path

import pytest

from exo_cli.engine.inference.llamacpp.client import ServerClient
from exo_cli.engine.inference.llamacpp.socket_folder import SocketFolder
from tests.accept.agent_requests import RECORDED_AGENTS, RECORDINGS, record_requests
from tests.e2e.cluster import Home, filter_alive, wait_until
from tests.engine.inference.llamacpp.random_gguf import CACHE_KINDS, write_cache_model
from tests.engine.inference.llamacpp_env import BACKEND_ENVS, require_llama_server_env, require_llama_source
from tests.engine.inference.smollm import gguf_file
from tests.models.model_cache import read_llama_cpp_version, run_reference
from tests.support.agent_traffic import MAX_PREFILL_RATIO, count_unshared_tokens, invent_text

NEEDS = ("root", "agents", "llama-source")

pytestmark = pytest.mark.timeout(3600)

TEMPLATES = {"recurrent": "Qwen3.5-4B.jinja", "sliding": "google-gemma-4-31B-it.jinja"}
CONTEXT, SMOLLM_CONTEXT = 32768, 8192
RUNS_WHOLE_REFERENCE = bool(os.environ.get("EXO_TEST_WHOLE_REFERENCE"))
REPLAYED_KEYS = ("messages", "tools", "think", "reasoning_effort", "template_kwargs", "json_schema")
ENGINES = ("mlx", *BACKEND_ENVS)


@pytest.fixture(scope="module")
def model(request, tmp_path_factory):
    """SmolLM2, or a tiny model with a kind of cache. Full attention gets SmolLM2's template and context."""
    from gguf import GGUFReader

    if request.param == "smollm2":
        return gguf_file()
    fields = GGUFReader(gguf_file()).fields
    if request.param == "full":
        template = fields["tokenizer.chat_template"].contents()
    else:
        template = (require_llama_source() / "models" / "templates" / TEMPLATES[request.param]).read_text()
    names = ("pre", "tokens", "merges", "token_type", "bos_token_id", "eos_token_id")
    tokenizer = {name: fields[f"tokenizer.ggml.{name}"].contents() for name in names} | {"add_bos_token": False}
    markers = set(re.findall(r"<\|\w+\|?>|<\w+\|>|</?(?:think|tool_call)>", template)) - set(tokenizer["tokens"])
    tokenizer["tokens"] += sorted(markers)
    tokenizer["token_type"] += [4] * len(markers)
    metadata = {f"tokenizer.ggml.{name}": value for name, value in tokenizer.items()}
    path = tmp_path_factory.mktemp("model") / f"{request.param}.gguf"
    metadata["tokenizer.chat_template"] = template
    return write_cache_model(path, request.param, context=select_context(path), tokenizer=metadata)


def select_context(model):
    return CONTEXT if model.stem in TEMPLATES else SMOLLM_CONTEXT


@pytest.fixture(autouse=True)
def record_missing_agents(tmp_path_factory, script):
    for agent in RECORDED_AGENTS:
        if not (RECORDINGS / f"{agent}.jsonl").exists():
            record_requests(tmp_path_factory.mktemp(agent), script, agent)


def read_requests():
    """Return the requests of all agents, taking turns."""
    files = sorted(RECORDINGS.glob("*.jsonl"))
    lines = filter(None, (line for turn in zip_longest(*(f.read_bytes().splitlines() for f in files)) for line in turn))
    return [{key: value for key, value in json.loads(line).items() if key in REPLAYED_KEYS} for line in lines]


@contextmanager
def start_node(folder, engine, *options):
    with closing(Home(folder / "home", folder / "scratch", forks=True)) as home:
        home.environment |= BACKEND_ENVS.get(engine, dict)()
        home.start(*options)
        yield home


def place(home, engine, model):
    """Return the ID of a ready instance."""
    name = "mlx" if engine == "mlx" else "llamacpp"
    context = select_context(model)
    return (
        home.exo("place", model, "--engine", name, "--context", context, "-o", "json", seconds=600)
        .ok()
        .item["instance_id"]
    )


def chat(home, instance_id, request):
    """Return a request's text and usage."""
    texts = []
    with home.client() as client:
        events = client.stream("chat", model=instance_id, sampling={"max_tokens": 1}, **request)
        while True:
            try:
                texts.append(next(events).get("text", ""))
            except StopIteration as end:
                return "".join(texts), end.value["item"]["usage"]


def tokenize(home, instance_id, request):
    text, _ = chat(home, instance_id, request | {"count_only": True, "tokenizer_query": {"form": "tokens"}})
    return json.loads(text)["tokens"]


def count_prefilled(home, instance_id, request):
    _, usage = chat(home, instance_id, request)
    return usage["prompt_tokens"] - usage.get("cached_tokens", 0)


def count_plain_prefilled(program, model, prompts, cutoff_tokens):
    """Return the tokens that plain `llama-server` prefills, up to the request that passes the cutoff."""
    with closing(SocketFolder()) as folder:
        argv = [program, "--model", model, "--jinja", "--host", folder.socket_path, "--threads", "1"]
        server = subprocess.Popen(argv, stderr=subprocess.DEVNULL, stdout=subprocess.DEVNULL)
        client = ServerClient(folder.socket_path)

        def is_ready():
            with suppress(ConnectionError):
                return client.call("/health").get("status") == "ok"
            return False

        try:
            wait_until(is_ready, "llama-server")
            n_prefilled = 0
            for prompt in prompts:
                request = {"prompt": prompt, "n_predict": 1, "logit_bias": [["a", 100]]}
                n_prefilled += client.call("/completion", request)["timings"]["prompt_n"]
                if n_prefilled > cutoff_tokens:
                    break
        finally:
            server.kill()
            server.wait()
    return n_prefilled


@pytest.mark.parametrize(("model", "engine"), [*product(CACHE_KINDS, ENGINES), ("smollm2", "mlx")], indirect=["model"])
def test_agents_prefill_only_what_no_earlier_request_shared(tmp_path, request, record_metric, model, engine):
    with start_node(tmp_path, engine) as home:
        instance_id = place(home, engine, model)
        limit = select_context(model)
        pairs = [(each, tokenize(home, instance_id, each)) for each in read_requests()]
        requests, prompts = zip(*(pair for pair in pairs if len(pair[1]) < limit - 1), strict=True)
        prefilled = [count_prefilled(home, instance_id, each) for each in requests]
    unshared = count_unshared_tokens(prompts)
    print("prompt, unshared, prefilled:", *zip(map(len, prompts), unshared, prefilled, strict=True))
    label = f"{request.node.callspec.id}, {len(prompts)} requests, {sum(unshared)} unshared tokens"
    record_metric(label, f"{sum(prefilled) / sum(unshared):.3f}", f"<= {MAX_PREFILL_RATIO}")
    assert sum(prefilled) <= MAX_PREFILL_RATIO * sum(unshared)
    if model == gguf_file():
        return  # The reference is very slow on it, and the weights do not affect what it prefills.
    # Past exo's limit, the comparison is decided.
    cutoff_tokens = math.inf if RUNS_WHOLE_REFERENCE else MAX_PREFILL_RATIO * sum(unshared)
    program = Path(require_llama_server_env()["EXO_LLAMA_SERVER"])
    arguments = program, model, prompts, cutoff_tokens
    plain = run_reference(count_plain_prefilled, *arguments, versions=read_llama_cpp_version(program))
    qualifier = "at least " if plain > cutoff_tokens else ""
    record_metric(f"{request.node.callspec.id}, plain llama-server", f"{qualifier}{plain / sum(unshared):.3f}")
    assert sum(prefilled) <= plain


@pytest.mark.parametrize(("model", "engine"), [*product(TEMPLATES, ENGINES)], indirect=["model"])
def test_long_prefix_survives_a_swap_and_a_kill(tmp_path, request, record_metric, model, engine):
    system = {"role": "system", "content": invent_text("long", 38_000)}

    def ask(home, instance_id, question):
        _, usage = chat(home, instance_id, {"messages": [system, {"role": "user", "content": question}]})
        assert usage["prompt_tokens"] > 20_000
        return usage.get("cached_tokens", 0) / usage["prompt_tokens"]

    with start_node(tmp_path, engine, "--save-prefixes", "2GB") as home:
        instance_id = place(home, engine, model)
        assert ask(home, instance_id, "First") == 0
        home.delete(instance_id)
        after_swap = ask(home, place(home, engine, model), "Second")
        for process in (processes := home.kill()):
            process.kill()
        wait_until(lambda: not filter_alive(processes), "the runner to end")
        home.start("--save-prefixes", "2GB")
        after_kill = ask(home, place(home, engine, model), "Third")
    record_metric(
        f"{request.node.callspec.id}, after a swap and a kill", f"{after_swap:.3f}, {after_kill:.3f}", ">= 0.95"
    )
    assert min(after_swap, after_kill) >= 0.95
