"""Real nodes and weights on an idle machine: the predicted time of an agent's step, and `exo bench --tune`."""

import json
import signal

import pytest

from bench import agent_steps
from bench.measure import Measurement
from exo_cli.engine.system.machine.resources import usable_cpu_count
from tests.e2e.cluster import wait_until
from tests.engine.inference.llamacpp_env import require_llamacpp_env
from tests.models.model_cache import ModelCache

NEEDS = ("root",)

ENGINES = pytest.mark.parametrize("engine", ["llamacpp", "mlx"])
SHORT = ("--prompt-tokens", 64, "--output-tokens", 8)


@pytest.fixture(scope="module")
def forks():
    return False


@pytest.fixture(autouse=True)
def default_spinning(monkeypatch):
    """Let idle threads spin as they do for users. The other suites turn that off, because they share the cores."""
    monkeypatch.delenv("OMP_WAIT_POLICY")
    monkeypatch.delenv("OPENBLAS_THREAD_TIMEOUT")


def find_model(engine):
    cache = ModelCache()
    return cache.gguf("135m", "Q4_K_M") if engine == "llamacpp" else cache.checkpoint("135m")


def start(home, engine, *options):
    home.environment |= require_llamacpp_env() if engine == "llamacpp" else {}
    home.start()
    home.exo("place", find_model(engine), "--engine", engine, "--context", 1024, *options).ok()
    return home


def tune(home):
    rows = home.exo("bench", "--tune", "-o", "json", seconds=900).ok().items
    print(
        *((row["options"], row["result"], row["error"], [round(x, 2) for x in row["samples"]]) for row in rows),
        sep="\n",
    )
    return rows


def list_threads(home):
    return [instance.get("threads") for instance in home.call("instances")["items"]]


@ENGINES
def test_predictions_follow_an_agent(engine, assert_thresholds):
    if not (rows := list(agent_steps.run((engine,)))):
        pytest.skip("needs a cgroup with a CPU quota")
    assert_thresholds(rows)


@ENGINES
def test_tuning_recovers_from_a_bad_thread_count_and_lasts(engine, new_home, tmp_path, assert_thresholds):
    """Extra threads do not slow MLX down, and llama.cpp may gain nothing from a second one on so small a model."""
    bad_threads = 1 if engine == "mlx" else 4 * usable_cpu_count()
    home, model = start(new_home(), engine, "--cpu-threads", bad_threads), find_model(engine)
    rows = tune(home)
    [chosen] = [row for row in rows if row["is_chosen"]]
    [threads] = list_threads(home)
    assert threads != bad_threads
    file = tmp_path / "models.toml"
    file.write_text(f'[models.{json.dumps(str(model))}]\nengine = "{engine}"\ncontext = 1024\n')
    assert home.exo("apply", "-f", file).ok().out.startswith("unchanged")
    home.stop()
    home.start()
    assert list_threads(home) == [threads]
    file.write_text(file.read_text().replace("1024", "2048"))
    print(home.exo("apply", "-f", file, "--no-wait").ok().err)
    assert list_threads(home) == [threads]
    home.stop()
    home.exo("replay", "--check").ok()
    best = max(row["speedup"] or 0 for row in rows if row["options"] != chosen["options"])
    assert_thresholds(
        [
            Measurement(f"{engine}: tuned / bad", chosen["speedup"]),
            Measurement(f"{engine}: tuned / best other setting", chosen["speedup"] / best, 0.9),
        ]
    )


@ENGINES
def test_tuning_leaves_good_options_alone(engine, new_home):
    home = start(new_home(), engine)
    for _ in range(2):
        assert [row["result"] for row in tune(home) if row["is_chosen"]] == ["original"]
    assert (list_threads(home), home.events("TuningSaved")) == ([None], [])


def test_interrupted_tuning_restores_the_options(new_home):
    home = start(new_home(), "llamacpp")
    command = home.spawn("bench", "--tune", *SHORT)
    wait_until(lambda: any(list_threads(home)), "the first trial")
    command.process.send_signal(signal.SIGINT)
    assert command.wait().code != 0
    wait_until(lambda: list_threads(home) == [None], "the original options")
    home.exo("chat", "--max-tokens", 2, "hi").ok()
