"""Record responses of a small real model on llama.cpp, many of which fall into a loop by themselves.

No prompt asks for repetition, and no sampler penalizes it. Each line of the output file is one response.
"""

import argparse
import json
import random
import signal
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path
from typing import Any

from bench.gguf_models import post
from bench.servers import STREAMS, llamacpp_server

MAX_TOKENS = 1400
_TEMPERATURES = (0.0, 0.0, 0.3, 0.6)
_TOPICS = (
    "lighthouses", "the printing press", "volcanoes", "chess", "bees", "railways", "the tides", "a lost dog", "taxes",
    "a bank account", "a space station", "medieval Poland", "a hospital", "a video game", "coffee", "a library",
)  # fmt: skip
_TASKS = (
    "Write a long story with dialogue about {topic}.",
    "Write a song about {topic}.",
    "List everything that you know about {topic}.",
    "Write a complete Python program about {topic}, with unit tests.",
    "Write a Bash script and a Makefile for a project about {topic}.",
    "Write a JSON configuration file for an application about {topic}.",
    "Write an HTML page with CSS about {topic}.",
    "Schreibe einen langen Aufsatz. Das Thema ist: {topic}.",
    "Escribe un cuento largo. El tema es: {topic}.",
    "Find all integers x and y with x^2 - {a}y^2 = {b}. Think step by step, and check your work.",
    "How many ways are there to tile a {a} by {b} board with dominoes? Think step by step.",
    "My test fails with `IndexError` on line {a} of a program about {topic}. Think about every cause, and fix it.",
)


def record_response(url: str, seed: int, deadline: float) -> dict[str, Any]:
    """Return a response, or as much of it as arrives before `deadline`."""
    rng = random.Random(seed)
    task = rng.choice(_TASKS).format(topic=rng.choice(_TOPICS), a=rng.randrange(3, 40), b=rng.randrange(3, 40))
    temperature = rng.choice(_TEMPERATURES)
    with post(f"{url}/apply-template", {"messages": [{"role": "user", "content": task}]}) as response:
        prompt = json.load(response)["prompt"]
    body = {"prompt": prompt, "n_predict": MAX_TOKENS, "temperature": temperature, "seed": seed, "top_k": 20}
    pieces, has_ended = [], False
    with post(f"{url}/completion", body | {"stream": True}) as response:
        for chunk in (json.loads(line[6:]) for line in response if line.startswith(b"data: {")):
            pieces.append(chunk["content"])
            has_ended = chunk.get("stop_type") == "eos"
            if time.monotonic() > deadline:
                break
    return {"task": task, "temperature": temperature, "pieces": list(filter(None, pieces)), "has_ended": has_ended}


def record(model: Path, output: Path, minutes: float, first_seed: int) -> None:
    with llamacpp_server(model, STREAMS * 1536, threads=1) as server, output.open("a") as file:
        deadline = time.monotonic() + 60 * minutes

        def run_stream(seeds: Iterator[int]) -> None:
            while time.monotonic() < deadline:
                response = record_response(server.url, next(seeds), deadline)
                file.write(json.dumps({"model": model.stem, **response}) + "\n")
                file.flush()

        with ThreadPoolExecutor(STREAMS) as pool:
            list(pool.map(run_stream, [count(first_seed)] * STREAMS))


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.loop_recordings", description=__doc__)
    parser.add_argument("model", type=Path, help="a GGUF file")
    parser.add_argument("output", type=Path, help="the JSON Lines file to append to")
    parser.add_argument("--minutes", type=float, default=10)
    parser.add_argument("--first-seed", type=int, default=0)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    record(**vars(parser.parse_args()))


if __name__ == "__main__":
    main()
