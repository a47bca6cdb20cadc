"""The gain from speculation on one node for models whose caches cannot simply be trimmed.

The weights are random, so drafts are forced: each token is right with a probability of 90%. The runner still chooses
draft lengths from its own timings.
"""

import argparse
import itertools
import os
import statistics
from collections.abc import Iterator, Sequence
from pathlib import Path

from bench.architectures import LAYERS, MODELS_DIR
from bench.measure import Measurement, median_ratio, relative_spread
from bench.random_models import RECIPES, RandomModel
from bench.servers import STREAMS
from exo_cli.engine.core.chunks import Usage
from exo_cli.engine.runner.blas import blas_environment
from exo_cli.engine.runner.protocol import Generate
from exo_cli.engine.store.inventory import card_from_folder
from exo_cli.engine.system.home.paths import KERNEL_CACHE_VARIABLE
from exo_cli.engine.system.machine.resources import usable_cpu_count
from tests.engine.runner.child_harness import RunnerProcess, make_chat_params

ROUNDS, TOKENS, ACCEPTANCE, TIMEOUT_SECONDS = 5, 256, 0.9, 900
TARGETS = {"qwen3.5-4b": 1.5}
ROWS = ("qwen3.5-4b", "gemma3-4b", "gpt-oss-20b")
_MIN_STREAMS_RATIO = 0.97
"""Drafts pause while several requests decode, so the ratio is 1 apart from noise."""
_task_ids = (f"t-{index}" for index in itertools.count())


def generate(runner: RunnerProcess, streams: int, tokens: int, *, speculates: bool) -> list[Usage]:
    params = make_chat_params(temperature=1, seed=streams, max_tokens=tokens)
    params = params.model_copy(update={"benchmark": "speculative" if speculates else True})
    task_ids = list(itertools.islice(_task_ids, streams))
    runner.send(*(Generate(task_id=task_id, params=params) for task_id in task_ids))
    return [runner.wait_for_done(task_id, TIMEOUT_SECONDS).usage for task_id in task_ids]


def decode_rate(usages: Sequence[Usage]) -> float:
    """Return the total rate of requests that started together, from the first token of any."""
    seconds = max(usage.seconds for usage in usages) - min(usage.first_token_seconds for usage in usages)
    return (sum(usage.tokens for usage in usages) - 1) / seconds


def measure_row(name: str, model: RandomModel, rounds: int, tokens: int) -> Iterator[Measurement]:
    environment = blas_environment(model.folder.parent, 1) | {"ACCEPTANCE": str(ACCEPTANCE)}
    instance = {"layers": model.layers, "context": 4096, "model_card": card_from_folder(model.folder, name, "folder")}
    with RunnerProcess(module="tests.support.forced_drafts", env=environment, forks=False) as runner:
        runner.make_ready(model=model.folder, threads=usable_cpu_count(), draft="lookup", **instance)
        for streams, length, target in ((1, tokens, TARGETS.get(name)), (STREAMS, tokens // 4, _MIN_STREAMS_RATIO)):
            rates: list[list[float]] = [[], []]
            for index in range(rounds + 1):  # The first round is the source of the drafts.
                for mode in (True, False) if index % 2 else (False, True):
                    rates[mode].append(decode_rate(generate(runner, streams, length, speculates=mode)))
            plain, drafted = (side[1:] for side in rates)
            label = f"{name}, {streams} stream{'s' * (streams > 1)}"
            yield Measurement(f"{label}, plain", statistics.median(plain), unit="tok/s")
            yield Measurement(
                f"{label}, drafts / plain", median_ratio(drafted, plain), target, spread=relative_spread(plain)
            )


def run(
    rows: Sequence[str] = ROWS, rounds: int = ROUNDS, tokens: int = TOKENS, models: Path = MODELS_DIR
) -> Iterator[Measurement]:
    models = models.resolve()
    os.environ.setdefault(KERNEL_CACHE_VARIABLE, str(models / "kernels"))
    for row in rows:
        yield from measure_row(row, RandomModel(models, row, LAYERS), rounds, tokens)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.rollback", description=__doc__)
    parser.add_argument("--rows", nargs="+", choices=RECIPES, default=ROWS)
    parser.add_argument("--rounds", type=int, choices=range(1, 100), default=ROUNDS, metavar="N")
    parser.add_argument("--tokens", type=int, choices=range(8, 4000), default=TOKENS, metavar="N")
    parser.add_argument("--models", type=Path, default=MODELS_DIR, metavar="DIR", help="where the models are kept")
    for row in run(**vars(parser.parse_args())):
        print(f"{row.what:50} {row.value:10,.2f} {row.unit:6} {row.verdict}", flush=True)


if __name__ == "__main__":
    main()
