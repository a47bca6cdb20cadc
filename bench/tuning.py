"""`exo bench --tune` on both engines: what it gains from a bad thread count, and whether it leaves good options alone.

The model is SmolLM2-135M, kept in MODEL_CACHE.
"""

import json
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from bench.measure import Measurement
from exo_cli.engine.system.machine.resources import usable_cpu_count
from tests.e2e.cluster import Home, Item
from tests.engine.inference.llamacpp_env import require_llamacpp_env
from tests.models.model_cache import ModelCache

CONTEXT_TOKENS, MIN_SHARE_OF_BEST, ROUNDS = 1024, 0.9, 2


@contextmanager
def start_node(model: Path, engine: str, *place_options: object) -> Iterator[Home]:
    with tempfile.TemporaryDirectory() as root, closing(Home(Path(root, "home"), Path(root, "scratch"))) as home:
        home.environment |= require_llamacpp_env() if engine == "llamacpp" else {}
        home.start()
        home.exo("place", model, "--engine", engine, "--context", CONTEXT_TOKENS, *place_options).ok()
        yield home


def tune(home: Home) -> tuple[Item, list[Item]]:
    """Return the chosen trial, and the trials of other options."""
    trials = home.exo("bench", "--tune", "-o", "json", seconds=900).ok().items
    [chosen] = [trial for trial in trials if trial["is_chosen"]]
    return chosen, [trial for trial in trials if trial["options"] != chosen["options"]]


def list_threads(home: Home) -> list[int | None]:
    return [instance.get("threads") for instance in home.call("instances")["items"]]


def check_threads_last(home: Home, model: Path, engine: str) -> None:
    """The tuned thread count must survive a restart, and a placement file that changes another option."""
    threads, file = list_threads(home), home.path / "models.toml"
    table = f'[models.{json.dumps(str(model))}]\nengine = "{engine}"\n'
    file.write_text(f"{table}context = {CONTEXT_TOKENS}\n")
    assert home.exo("apply", "-f", file).ok().out.startswith("unchanged")
    home.stop()
    home.start()
    assert list_threads(home) == threads
    file.write_text(f"{table}context = {2 * CONTEXT_TOKENS}\n")
    home.exo("apply", "-f", file).ok()
    assert list_threads(home) == threads
    home.stop()
    home.exo("replay", "--check").ok()


def tune_bad_options(model: Path, engine: str) -> Iterator[Measurement]:
    """Extra threads do not slow MLX down, and llama.cpp may gain nothing from a second one on so small a model."""
    bad_threads = 1 if engine == "mlx" else 4 * usable_cpu_count()
    with start_node(model, engine, "--cpu-threads", bad_threads) as home:
        chosen, others = tune(home)
        is_replaced = list_threads(home) != [bad_threads]
        if is_replaced:
            check_threads_last(home, model, engine)
    best_speedup = max(trial["speedup"] or 0 for trial in others)
    yield Measurement(f"{engine}, bad thread count replaced", int(is_replaced), 1, unit="runs")
    yield Measurement(f"{engine}, tuned / bad", chosen["speedup"])
    yield Measurement(f"{engine}, tuned / best other setting", chosen["speedup"] / best_speedup, MIN_SHARE_OF_BEST)


def tune_default_options(model: Path, engine: str) -> Measurement:
    with start_node(model, engine) as home:
        results = [tune(home)[0]["result"] for _ in range(ROUNDS)]
    return Measurement(f"{engine}, default options kept", results.count("original"), ROUNDS, unit="runs")


def run(engines: tuple[str, ...] = ("llamacpp", "mlx")) -> Iterator[Measurement]:
    cache = ModelCache()
    models = {"llamacpp": cache.gguf("135m", "Q4_K_M"), "mlx": cache.checkpoint("135m")}
    for engine in engines:
        yield from tune_bad_options(models[engine], engine)
        yield tune_default_options(models[engine], engine)
