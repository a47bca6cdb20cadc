"""What a JSON schema and other request options cost on each engine, with SmolLM2-135M as Q8_0.

A rate is the output tokens over the time of the whole request, as a median of interleaved rounds. Each is divided by
that of an ordinary request of the same length on the same engine, and by plain `llama-server`'s for the same request.
Every request has a prompt that its server has not seen.
"""

import argparse
import json
import signal
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import count
from pathlib import Path

from bench.agent_turns import BASELINE, ENGINES
from bench.gguf_models import post
from bench.measure import ROUNDS, Measurement, median_ratio
from bench.servers import EXO, build_llamacpp, llama_server
from tests.models.model_cache import ModelCache
from tests.models.nodes import Node

LENGTHS, TARGET = (32, 256), 0.9
_TOPICS = ("lighthouses", "the printing press", "volcanoes", "chess", "bees", "bridges")
_FIELDS = {"title": {"type": "string"}, "year": {"type": "integer"}, "summary": {"type": "string"}}
_BOOK = {"type": "object", "properties": _FIELDS, "required": list(_FIELDS), "additionalProperties": False}
SCHEMA = {"type": "array", "items": _BOOK, "minItems": 20}
OPTIONS = {
    "ordinary": {},
    "schema": {"response_format": {"type": "json_schema", "json_schema": {"name": "books", "schema": SCHEMA}}},
    "logprobs": {"logprobs": True, "top_logprobs": 5},
    "penalty": {"presence_penalty": 0.5, "top_p": 0.9},
    "choices": {"n": 4},
}
Ask = Callable[[str, int], int]
"""Takes a prompt and a token limit, and returns the number of output tokens."""


def request(url: str, model: str, options: Mapping[str, object], prompt: str, max_tokens: int) -> int:
    body = {"model": model, "messages": [{"role": "user", "content": prompt}], "max_tokens": max_tokens, **options}
    body |= {"temperature": 0.7, "stream": True, "stream_options": {"include_usage": True}}
    with post(f"{url}/v1/chat/completions", body) as response:
        chunks = [json.loads(line[6:]) for line in response if line.startswith(b"data: {")]
    return sum(chunk["usage"]["completion_tokens"] for chunk in chunks if chunk.get("usage"))  # It may be per choice.


def chat(node: Node, options: list[object], prompt: str, max_tokens: int) -> int:
    arguments = ["chat", prompt, "--no-stdin", "--temperature", 0.7, "--max-tokens", max_tokens, *options, "-o", "json"]
    return json.loads(node.run(*arguments, checks=False))["item"]["usage"][
        "tokens"
    ]  # JSON that is cut off exits with 7.


def compare(sides: Mapping[tuple[str, str], Ask], max_tokens: int, n_books: Iterator[int]) -> Iterator[Measurement]:
    rates = defaultdict[tuple[str, str], list[float]](list)
    for index, topic in enumerate(_TOPICS[: 1 + ROUNDS]):  # The first round only warms up.
        for key, ask in sorted(sides.items(), key=lambda side: side[0][::-1], reverse=bool(index % 2)):
            prompt = f"{next(n_books)} books about {topic}: describe them, each with its title and year."
            start = time.perf_counter()
            n_tokens = ask(prompt, max_tokens)
            if index:
                rates[key].append(n_tokens / (time.perf_counter() - start))
    for side, option in sides:
        label, ours = f"{max_tokens} tokens, {side}, {option}", rates[side, option]
        if option != "ordinary" and (side, "ordinary") in sides:
            target = TARGET if option == "schema" and side != BASELINE else None
            yield Measurement(f"{label} / ordinary", median_ratio(ours, rates[side, "ordinary"]), target)
        if side.endswith("HTTP"):
            target = TARGET if option in {"schema", "choices"} else None
            yield Measurement(f"{label} / {BASELINE}", median_ratio(ours, rates[BASELINE, option]), target)


def run(engines: Sequence[str] = ENGINES, options: Sequence[str] = tuple(OPTIONS)) -> Iterator[Measurement]:
    file = ModelCache().gguf("135m", "Q8_0").resolve()
    program = build_llamacpp("llama-server")
    with ExitStack() as stack:
        peer = stack.enter_context(llama_server(program, file))
        sides: dict[tuple[str, str], Ask] = {}
        sides |= {(BASELINE, name): partial(request, peer.url, peer.model, OPTIONS[name]) for name in options}
        for engine in engines:
            home = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            (home / "schema.json").write_text(json.dumps(SCHEMA))
            node = stack.enter_context(Node(EXO, home, {"EXO_LLAMA_SERVER": str(program)}))
            model, url = node.exo("place", file, "--engine", engine)["model"], stack.enter_context(node.serve())
            sides |= {(f"{engine} HTTP", name): partial(request, url, model, OPTIONS[name]) for name in options}
            if {"ordinary", "schema"}.issubset(options):
                sides[f"{engine} CLI", "ordinary"] = partial(chat, node, [])
                sides[f"{engine} CLI", "schema"] = partial(chat, node, ["--json-schema", "schema.json"])
        n_books = count(20)
        for max_tokens in LENGTHS:
            yield from compare(sides, max_tokens, n_books)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.request_options", description=__doc__)
    parser.add_argument("--engines", nargs="+", choices=ENGINES, default=ENGINES)
    parser.add_argument("--options", nargs="+", choices=OPTIONS, default=tuple(OPTIONS))
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Stop the nodes too, which are daemons.
    for row in run(**vars(parser.parse_args())):
        print(f"{row.what:55} {row.value:10,.2f} {row.unit:6} {row.verdict}", flush=True)


if __name__ == "__main__":
    main()
