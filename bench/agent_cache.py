"""Replay real agents' requests through a node, and compare what it prefills with the least possible and with plain
`llama-server`, which gets the same tokens. Then check that `--save-prefixes` keeps a long prefix.

The requests are those that tests/support/agent_recordings.py records, which needs root. The tiny models have random
weights and SmolLM2's vocabulary, and cover each kind of cache on each engine. One engine also runs SmolLM2 itself.

Plain `llama-server` stops once it has prefilled more than exo may. EXO_TEST_WHOLE_REFERENCE=1 lets it finish.
BENCH_CASES selects cases by a pattern, such as `prefill/sliding/*` or `saved/*/mlx`.
"""

import json
import math
import os
import re
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from fnmatch import fnmatch
from itertools import product, zip_longest
from pathlib import Path

from bench.measure import Measurement
from exo_cli.engine.inference.llamacpp.client import ServerClient
from exo_cli.engine.inference.llamacpp.socket_folder import SocketFolder
from tests.e2e.cluster import Home, filter_alive, wait_until
from tests.engine.inference.llamacpp.random_gguf import CACHE_KINDS, write_cache_model
from tests.engine.inference.llamacpp_env import BACKEND_ENVS, require_llama_server_env, require_llama_source
from tests.engine.inference.smollm import gguf_file
from tests.models.model_cache import read_llama_cpp_version, run_reference
from tests.support.agent_recordings import RECORDED_AGENTS, load_requests
from tests.support.agent_traffic import MAX_PREFILL_RATIO, count_unshared_tokens, invent_text
from tests.support.prerequisites import install

TEMPLATES = {"recurrent": "Qwen3.5-4B.jinja", "sliding": "google-gemma-4-31B-it.jinja"}
CONTEXT, SMOLLM_CONTEXT = 32768, 8192
RUNS_WHOLE_REFERENCE = bool(os.environ.get("EXO_TEST_WHOLE_REFERENCE"))
REPLAYED_KEYS = ("messages", "tools", "think", "reasoning_effort", "template_kwargs", "json_schema")
ENGINES = ("mlx", *BACKEND_ENVS)


def write_model(folder: Path, kind: str) -> Path:
    """Return SmolLM2, or a tiny model with a kind of cache. Full attention gets SmolLM2's template and context."""
    from gguf import GGUFReader

    if kind == "smollm2":
        return gguf_file()
    fields = GGUFReader(gguf_file()).fields
    if kind == "full":
        template = fields["tokenizer.chat_template"].contents()
    else:
        template = (require_llama_source() / "models" / "templates" / TEMPLATES[kind]).read_text()
    names = ("pre", "tokens", "merges", "token_type", "bos_token_id", "eos_token_id")
    tokenizer = {name: fields[f"tokenizer.ggml.{name}"].contents() for name in names} | {"add_bos_token": False}
    markers = set(re.findall(r"<\|\w+\|?>|<\w+\|>|</?(?:think|tool_call)>", template)) - set(tokenizer["tokens"])
    tokenizer["tokens"] += sorted(markers)
    tokenizer["token_type"] += [4] * len(markers)
    metadata = {f"tokenizer.ggml.{name}": value for name, value in tokenizer.items()}
    path = folder / f"{kind}.gguf"
    metadata["tokenizer.chat_template"] = template
    return write_cache_model(path, kind, context=select_context(path), tokenizer=metadata)


def select_context(model: Path) -> int:
    return CONTEXT if model.stem in TEMPLATES else SMOLLM_CONTEXT


def read_requests() -> list[dict]:
    """Return the requests of all agents, taking turns."""
    turns = zip_longest(*map(load_requests, RECORDED_AGENTS))
    requests = [request for turn in turns for request in turn if request]
    return [{key: value for key, value in request.items() if key in REPLAYED_KEYS} for request in requests]


@contextmanager
def start_node(folder: Path, engine: str, *options: str) -> Iterator[Home]:
    with closing(Home(folder / "home", folder / "scratch")) as home:
        home.environment |= BACKEND_ENVS.get(engine, dict)()
        home.start(*options)
        yield home


def place(home: Home, engine: str, model: Path) -> str:
    """Return the ID of a ready instance."""
    name = "mlx" if engine == "mlx" else "llamacpp"
    context = select_context(model)
    return (
        home.exo("place", model, "--engine", name, "--context", context, "-o", "json", seconds=600)
        .ok()
        .item["instance_id"]
    )


def chat(home: Home, instance_id: str, request: dict) -> tuple[str, dict]:
    """Return a request's text and usage."""
    texts = []
    with home.client() as client:
        events = client.stream("chat", model=instance_id, sampling={"max_tokens": 1}, **request)
        while True:
            try:
                texts.append(next(events).get("text", ""))
            except StopIteration as end:
                return "".join(texts), end.value["item"]["usage"]


def tokenize(home: Home, instance_id: str, request: dict) -> list[int]:
    text, _ = chat(home, instance_id, request | {"count_only": True, "tokenizer_query": {"form": "tokens"}})
    return json.loads(text)["tokens"]


def count_prefilled(home: Home, instance_id: str, request: dict) -> int:
    _, usage = chat(home, instance_id, request)
    return usage["prompt_tokens"] - usage.get("cached_tokens", 0)


def count_plain_prefilled(program: Path, model: Path, prompts: Sequence[list[int]], cutoff_tokens: float) -> int:
    """Return the tokens that plain `llama-server` prefills, up to the request that passes the cutoff."""
    with closing(SocketFolder()) as folder:
        argv = [program, "--model", model, "--jinja", "--host", folder.socket_path, "--threads", "1"]
        server = subprocess.Popen(argv, stderr=subprocess.DEVNULL, stdout=subprocess.DEVNULL)
        client = ServerClient(folder.socket_path)

        def is_ready() -> bool:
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


def measure_prefill(label: str, folder: Path, model: Path, engine: str) -> Iterator[Measurement]:
    with start_node(folder, engine) as home:
        instance_id = place(home, engine, model)
        limit = select_context(model)
        pairs = [(each, tokenize(home, instance_id, each)) for each in read_requests()]
        requests, prompts = zip(*(pair for pair in pairs if len(pair[1]) < limit - 1), strict=True)
        prefilled = [count_prefilled(home, instance_id, each) for each in requests]
    unshared = count_unshared_tokens(prompts)
    yield Measurement(f"{label}: prefilled / unshared", sum(prefilled) / sum(unshared), MAX_PREFILL_RATIO, False)
    yield Measurement(f"  unshared, in {len(prompts)} requests", sum(unshared), unit="tokens")
    if model == gguf_file():
        return  # The reference is very slow on it, and the weights do not affect what it prefills.
    # Past exo's limit, the comparison is decided.
    cutoff_tokens = math.inf if RUNS_WHOLE_REFERENCE else MAX_PREFILL_RATIO * sum(unshared)
    program = Path(require_llama_server_env()["EXO_LLAMA_SERVER"])
    arguments = program, model, prompts, cutoff_tokens
    plain = run_reference(count_plain_prefilled, *arguments, versions=read_llama_cpp_version(program))
    qualifier = ", at least" if plain > cutoff_tokens else ""
    yield Measurement(f"  plain llama-server{qualifier}", plain / sum(unshared), sum(prefilled) / sum(unshared))


def measure_saved_prefix(label: str, folder: Path, model: Path, engine: str) -> Iterator[Measurement]:
    system = {"role": "system", "content": invent_text("long", 38_000)}

    def ask(home: Home, instance_id: str, question: str) -> float:
        _, usage = chat(home, instance_id, {"messages": [system, {"role": "user", "content": question}]})
        assert usage["prompt_tokens"] > 20_000
        return usage.get("cached_tokens", 0) / usage["prompt_tokens"]

    with start_node(folder, engine, "--save-prefixes", "2GB") as home:
        instance_id = place(home, engine, model)
        assert ask(home, instance_id, "First") == 0
        home.delete(instance_id)
        after_swap = ask(home, place(home, engine, model), "Second")
        for process in (processes := home.kill()):
            process.kill()
        wait_until(lambda: not filter_alive(processes), "the runner to end")
        home.start("--save-prefixes", "2GB")
        after_kill = ask(home, place(home, engine, model), "Third")
    yield Measurement(f"{label}: cached after a swap", after_swap, 0.95)
    yield Measurement("  after a kill", after_kill, 0.95)


def run() -> Iterator[Measurement]:
    for name in ("root", "agents", "llama-source"):
        os.environ.update(install(name))
    measures = {"prefill": measure_prefill, "saved": measure_saved_prefix}
    cases = [
        *product(["prefill"], CACHE_KINDS, ENGINES),
        ("prefill", "smollm2", "mlx"),
        *product(["saved"], TEMPLATES, ENGINES),
    ]
    for name, kind, engine in cases:
        label = f"{name}/{kind}/{engine}"
        if not fnmatch(label, os.environ.get("BENCH_CASES", "*")):
            continue
        with tempfile.TemporaryDirectory() as temporary:
            folder = Path(temporary)
            yield from measures[name](label, folder, write_model(folder, kind), engine)
