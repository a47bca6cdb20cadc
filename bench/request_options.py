"""What a JSON schema and other request options cost on each engine, with SmolLM2-135M as Q8_0.

A rate is the output tokens over the time of the whole request, as a median of interleaved rounds. Each is divided by
that of an ordinary request of the same length on the same engine, and by plain `llama-server`'s for the same request.
"""

import json
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from functools import partial
from itertools import product
from pathlib import Path

from bench.agent_turns import BASELINE, ENGINES
from bench.architectures import build_llamacpp
from bench.gguf_models import post
from bench.measure import Measurement, median_ratio
from bench.servers import EXO, llama_server
from tests.engine.inference.llamacpp_env import LLAMACPP_DIR
from tests.models.model_cache import ModelCache
from tests.models.nodes import Node

ROUNDS, LENGTHS, SCHEMA_TARGET = 3, (32, 256), 0.9
_TOPICS = ("lighthouses", "the printing press", "volcanoes", "chess")
_FIELDS = {"title": {"type": "string"}, "year": {"type": "integer"}, "summary": {"type": "string"}}
_BOOK = {"type": "object", "properties": _FIELDS, "required": list(_FIELDS), "additionalProperties": False}
SCHEMA = {"type": "array", "items": _BOOK, "minItems": 20}
OPTIONS = {
    "ordinary": {},
    "schema": {"response_format": {"type": "json_schema", "json_schema": {"name": "books", "schema": SCHEMA}}},
    "logprobs": {"logprobs": True, "top_logprobs": 5},
    "penalty": {"presence_penalty": 0.5, "top_p": 0.9},
}
Ask = Callable[[str, int], int]
"""Takes a prompt and a token limit, and returns the number of output tokens."""


def request(url: str, model: str, options: Mapping[str, object], prompt: str, max_tokens: int) -> int:
    body = {"model": model, "messages": [{"role": "user", "content": prompt}], "max_tokens": max_tokens, **options}
    body |= {"temperature": 0.7, "stream": True, "stream_options": {"include_usage": True}}
    with post(f"{url}/v1/chat/completions", body) as response:
        chunks = [json.loads(line[6:]) for line in response if line.startswith(b"data: {")]
    return chunks[-1]["usage"]["completion_tokens"]


def chat(node: Node, options: list[object], prompt: str, max_tokens: int) -> int:
    arguments = ["chat", prompt, "--no-stdin", "--temperature", 0.7, "--max-tokens", max_tokens, *options, "-o", "json"]
    return json.loads(node.run(*arguments, checks=False))["item"]["usage"][
        "tokens"
    ]  # JSON that is cut off exits with 7.


def compare(sides: Mapping[tuple[str, str], Ask], max_tokens: int) -> Iterator[Measurement]:
    rates = defaultdict[tuple[str, str], list[float]](list)
    for index, (key, ask) in product(range(1 + ROUNDS), sides.items()):  # The first round only warms up.
        start = time.perf_counter()
        n_tokens = ask(f"Describe twenty books about {_TOPICS[index]}, each with its title and year.", max_tokens)
        if index:
            rates[key].append(n_tokens / (time.perf_counter() - start))
    for side, option in sides:
        label, ours = f"{max_tokens} tokens, {side}, {option}", rates[side, option]
        if option != "ordinary":
            target = SCHEMA_TARGET if option == "schema" and side != BASELINE else None
            yield Measurement(f"{label} / ordinary", median_ratio(ours, rates[side, "ordinary"]), target)
        if side.endswith("HTTP"):
            yield Measurement(f"{label} / {BASELINE}", median_ratio(ours, rates[BASELINE, option]))


def run() -> Iterator[Measurement]:
    file = ModelCache().gguf("135m", "Q8_0").resolve()
    with ExitStack() as stack:
        peer = stack.enter_context(llama_server(build_llamacpp("llama-server"), file))
        sides: dict[tuple[str, str], Ask] = {}
        sides |= {(BASELINE, name): partial(request, peer.url, peer.model, body) for name, body in OPTIONS.items()}
        for engine in ENGINES:
            home = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            (home / "schema.json").write_text(json.dumps(SCHEMA))
            node = stack.enter_context(Node(EXO, home, {"PYTHONPATH": str(LLAMACPP_DIR)}))
            model, url = node.exo("place", file, "--engine", engine)["model"], stack.enter_context(node.serve())
            sides |= {(f"{engine} HTTP", name): partial(request, url, model, body) for name, body in OPTIONS.items()}
            sides[f"{engine} CLI", "ordinary"] = partial(chat, node, [])
            sides[f"{engine} CLI", "schema"] = partial(chat, node, ["--json-schema", "schema.json"])
        for max_tokens in LENGTHS:
            yield from compare(sides, max_tokens)
