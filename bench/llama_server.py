"""Compare exo's default options, on both engines, with the fastest `llama-server` settings that a search finds.

For each workload, the search starts at the server's own defaults, tries each of `CHOICES` in turn, and keeps those that
save time. It never sees exo's arguments. The winner then meets both engines in new, interleaved rounds. All sides get
the same chat requests over HTTP, and whole requests are timed.
"""

import argparse
import inspect
import json
import signal
import statistics
import time
from collections.abc import Generator, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from http.client import HTTPException
from itertools import count, islice
from pathlib import Path
from typing import NamedTuple

import numpy as np

from bench.agent_turns import BASELINE, ENGINES, SYSTEM, Side, read_results, start_exo, write_model
from bench.gguf_models import post
from bench.measure import ROUNDS, Measurement
from bench.servers import build_llamacpp, count_cpu_seconds, llama_server
from tests.models.model_cache import ModelCache

TARGET, MIXTURE_TARGET, TRIALS = 0.95, 2.0, 2
STREAMS = {"one": 1, "four": 4, "agent": 1, "edit": 1}
CHOICES = (
    "--flash-attn off",
    "--parallel {streams} --no-kv-unified --cache-ram 0",
    "--backend-sampling",
    "--spec-default",
    "--spec-type ngram-map-k --spec-ngram-map-k-size-n 8 --spec-ngram-map-k-size-m 16",
    "--spec-type ngram-simple --spec-ngram-simple-size-n 8 --spec-ngram-simple-size-m 24",
)
_CHARS_PER_TOKEN, _CODE_CHARS_PER_TOKEN = 4, 4.6
_TASKS = ("Write a long story about", "Write an essay on", "Explain to a child", "Write a Python program about")
_TOPICS = ("lighthouses", "the printing press", "volcanoes", "chess", "bees", "railways", "the tides")


class Model(NamedTuple):
    """How a model is run. An agent's step adds `step_tokens` to its history, and gets an answer of `answer_tokens`."""

    chat_tokens: int
    history_tokens: int
    step_tokens: int
    answer_tokens: int
    request: Mapping[str, object]
    server_options: str
    exo_options: str = ""


MODELS = {
    # An eighth of an agent's mean step. The biases suppress the special tokens, which could end an answer.
    "real": Model(96, 600, 156, 65, {"logit_bias": dict.fromkeys(range(17), -100)}, "--ctx-size 8192"),
    # One thread stands for the GPU, and leaves the other cores to whatever surrounds the engine.
    "gpu-pace": Model(200, 6000, 1250, 520, {}, "--ctx-size 32768 --threads 1", "--context 32768 --cpu-threads 1"),
    "mixture": Model(96, 1250, 1250, 520, {"logit_bias": {0: -100}}, "--ctx-size 16384", "--context 16384"),
}


FILES = {"real": ("135m", "Q8_0"), "mixture": ("granite-moe", "Q4_K_M")}


class Timing(NamedTuple):
    """A round's milliseconds per output token."""

    wall_ms: float
    engine_cpu_ms: float
    other_cpu_ms: float


def chat(side: Side, model: Model, messages: Sequence[Mapping[str, str]], n_tokens: int) -> str:
    """Stream an answer of exactly `n_tokens`. Only the temperature is set, since it decides how often text repeats."""
    body = {"model": side.model, "messages": messages, "max_tokens": n_tokens, "temperature": 0.7, **model.request}
    body |= {"stream": True, "stream_options": {"include_usage": True}}
    with post(f"{side.url}/v1/chat/completions", body) as response:
        chunks = [json.loads(line[6:]) for line in response if line.startswith(b"data: {")]
    assert chunks[-1].get("usage", {}).get("completion_tokens") == n_tokens, chunks[-1]
    return "".join(choice["delta"].get("content") or "" for chunk in chunks for choice in chunk["choices"])


def run_streams(side: Side, model: Model, n_streams: int) -> Iterator[int]:
    """Run rounds of concurrent chats, and yield the output tokens of each. The first only warms up."""
    prompts = (f"{_TASKS[index % len(_TASKS)]} {_TOPICS[index % len(_TOPICS)]}." for index in count())
    for round_index in count():
        n_tokens = model.chat_tokens if round_index else 8
        with ThreadPoolExecutor(n_streams) as pool:
            chats = [[{"role": "user", "content": prompt}] for prompt in islice(prompts, n_streams)]
            for answer in [pool.submit(chat, side, model, messages, n_tokens) for messages in chats]:
                answer.result()
        yield n_streams * n_tokens


def run_agent(side: Side, model: Model) -> Iterator[int]:
    """Run the steps of a conversation about source code, and yield their output tokens. The first fills the cache."""
    source = iter("".join(read_results(100_000)))
    messages = [{"role": "system", "content": SYSTEM}]
    n_new, n_answer = model.history_tokens, 8
    while True:
        code = "".join(islice(source, n_new * _CHARS_PER_TOKEN))
        messages.append({"role": "user", "content": f"```python\n{code}\n```\nFix any bug in this part."})
        messages.append({"role": "assistant", "content": chat(side, model, messages, n_answer)})
        yield n_answer
        n_new, n_answer = model.step_tokens, model.answer_tokens


def complete(side: Side, model: Model, prompt: str, n_tokens: int, temperature: float) -> str:
    body = {"model": side.model, "prompt": prompt, "max_tokens": n_tokens, "temperature": temperature, **model.request}
    with post(f"{side.url}/v1/completions", body | {"top_k": 40, "top_p": 1, "min_p": 0}) as response:
        answer = json.load(response)
    assert answer["usage"]["completion_tokens"] == n_tokens, answer["usage"]
    return answer["choices"][0]["text"]


def run_edits(side: Side, model: Model) -> Iterator[int]:
    """Like `run_agent`, but two thirds of a step's output edit its new code, and the rest is prose.

    The prompts are raw, and begin each answer, because a small model would not otherwise do as it is told. The high
    temperature keeps it from copying code in the prose.
    """
    source = inspect.getsource(argparse.HelpFormatter) + inspect.getsource(argparse.ArgumentParser)
    step_chars, history = round(model.step_tokens * _CODE_CHARS_PER_TOKEN), ""
    for index in count():
        code = source[source.index("    def ", index * step_chars) :][:step_chars]
        n_tokens = model.answer_tokens if index else 24
        edited = code.replace("self", "this")
        history += f"\n\n```python\n{code}\n```\n\nThe same code, with `self` renamed to `this`:\n\n```python\n"
        history += "".join(edited.splitlines(keepends=True)[:3]).rstrip()
        edit = complete(side, model, history, n_tokens - n_tokens // 3, temperature=0)
        history += f"{edit}\n```\n\nAn essay on {_TOPICS[index % len(_TOPICS)]}:\n\nFor centuries,"
        history += complete(side, model, history, n_tokens // 3, temperature=2)
        yield n_tokens


def time_rounds(side: Side, model: Model, workload: str) -> Iterator[Timing]:
    """Warm up, and then run a round whenever a timing is requested."""

    def read_clocks() -> np.ndarray:
        return 1000 * np.array([time.perf_counter(), count_cpu_seconds([side.engine]), count_cpu_seconds(side.others)])

    conversation = {"agent": run_agent, "edit": run_edits}.get(workload)
    rounds = conversation(side, model) if conversation else run_streams(side, model, STREAMS[workload])
    next(rounds)
    while True:
        start = read_clocks()
        n_tokens = next(rounds)
        yield Timing(*((read_clocks() - start) / n_tokens).tolist())


@contextmanager
def start_baseline(program: Path, file: Path, model: Model, flags: str) -> Iterator[Side]:
    with llama_server(program, file, *model.server_options.split(), *flags.split()) as server:
        yield Side(server.url, server.model, *server.processes)


def search_flags(
    label: str, program: Path, file: Path, model: Model, workload: str
) -> Generator[Measurement, None, str]:
    """Yield the rate of each trial, and return the fastest flags. Trials have answers of half the length."""
    model = model._replace(chat_tokens=model.chat_tokens // 2, answer_tokens=model.answer_tokens // 2)
    best_flags, best_rate = "", 0.0
    for template in ("", *CHOICES):
        choice = template.format(streams=STREAMS[workload])
        flags = f"{best_flags.partition('--spec-')[0]} {choice}"  # Drafts come last, and replace one another.
        try:
            with start_baseline(program, file, model, flags) as side:
                rate = 1000 / min(timing.wall_ms for timing in islice(time_rounds(side, model, workload), TRIALS))
        except (AssertionError, OSError, HTTPException) as error:  # Not every build runs every combination.
            yield Measurement(f"{label}: failed with {choice}: {error!r}", 0, unit="tok/s")
            continue
        outcome = "kept" if rate > best_rate else "dropped"
        yield Measurement(f"{label}: {outcome} {choice or 'the defaults'}", rate, unit="tok/s")
        if rate > best_rate:
            best_flags, best_rate = flags, rate
    return best_flags


def compare(label: str, sides: Mapping[str, Side], model: Model, workload: str, rounds: int) -> Iterator[Measurement]:
    timers = {name: time_rounds(side, model, workload) for name, side in sides.items()}
    timings = {name: list[Timing]() for name in sides}
    target = MIXTURE_TARGET if (model, workload) == (MODELS["mixture"], "edit") else TARGET
    for index in range(rounds):
        for name in reversed(sides) if index % 2 else sides:
            timings[name].append(next(timers[name]))
    for name in sides:
        median = Timing(*map(statistics.median, zip(*timings[name], strict=True)))
        if name == BASELINE:
            yield Measurement(f"{label}: best {BASELINE}", 1000 / median.wall_ms, unit="tok/s")
        else:
            pairs = zip(timings[BASELINE], timings[name], strict=True)
            ratios = [theirs.wall_ms / ours.wall_ms for theirs, ours in pairs]
            yield Measurement(f"{label}: {name} / best {BASELINE}", statistics.median(ratios), target)
            yield Measurement("  range of the rounds' ratios", max(ratios) - min(ratios))
            yield Measurement("  CPU per token, rest of exo", median.other_cpu_ms, unit="ms")
        yield Measurement("  CPU per token, engine", median.engine_cpu_ms, unit="ms")


def run(
    models: Sequence[str] = tuple(MODELS),
    workloads: Sequence[str] = tuple(STREAMS),
    engines: Sequence[str] = ENGINES,
    rounds: int = ROUNDS,
    flags: str | None = None,
) -> Iterator[Measurement]:
    program = build_llamacpp("llama-server")
    for name in models:
        model = MODELS[name]
        file = ModelCache().gguf(*FILES[name]).resolve() if name in FILES else write_model()
        with ExitStack() as stack:
            sides, options = {}, model.exo_options.split()
            for engine in engines:
                [sides[engine]] = start_exo(stack, file, program, engine, ["local"], *options).values()
            for workload in workloads:
                label, best_flags = f"{name}, {workload}", flags
                if best_flags is None:
                    best_flags = yield from search_flags(label, program, file, model, workload)
                with start_baseline(program, file, model, best_flags) as baseline:
                    yield from compare(label, {BASELINE: baseline, **sides}, model, workload, rounds)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.llama_server", description=__doc__)
    parser.add_argument("--models", nargs="+", choices=MODELS, default=tuple(MODELS))
    parser.add_argument("--workloads", nargs="+", choices=STREAMS, default=tuple(STREAMS))
    parser.add_argument("--engines", nargs="+", choices=ENGINES, default=ENGINES)
    parser.add_argument("--rounds", type=int, choices=range(1, 11), default=ROUNDS, metavar="N")
    parser.add_argument("--flags", help="skip the search and give llama-server these, as in --flags='-fa off'")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Stop the nodes too, which are daemons.
    for row in run(**vars(parser.parse_args())):
        print(f"{row.value:10,.2f} {row.unit:6} {row.verdict:6} {row.what}", flush=True)


if __name__ == "__main__":
    main()
