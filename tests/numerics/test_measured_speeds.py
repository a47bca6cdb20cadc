"""Nodes that time real weights: they leave an emulated GPU unused because it is slow, and try options when tuning."""

import signal

import pytest

from tests.e2e.cluster import wait_until
from tests.engine.inference.llamacpp_env import require_lavapipe_env, require_llamacpp_env

pytestmark = pytest.mark.numerics


@pytest.fixture(scope="module")
def forks():
    return False


@pytest.fixture
def model(model_cache):
    return model_cache.gguf("135m", "Q4_K_M")


def test_gpu_that_proves_slower_than_the_cpu_gets_no_layers(new_home, model):
    home = new_home()
    home.environment |= require_lavapipe_env() | {"GGML_VK_VISIBLE_DEVICES": "0"}
    home.start()
    place = ("place", model, "--engine", "llamacpp", "--context", 256, "--draft", "none", "-o", "json")
    assert home.exo(*place, seconds=250).ok().item["reservations"]
    for index in range(3):
        home.exo("chat", "--max-tokens", 10, "--temperature", 0, f"Count from {index} to 100.", seconds=250).ok()
    home.clear()
    item = home.exo(*place, "--dry-run").ok().item
    assert not item.get("reservations")
    assert "is slower (observed)" in item["gpu_warnings"][0]["message"]


def test_probe_finds_a_slow_gpu_before_any_request(new_home, model):
    home = new_home(cache=None)
    home.environment |= require_lavapipe_env() | {"GGML_VK_VISIBLE_DEVICES": "0"}
    del home.environment["EXO_SKIP_SPEED_PROBE"]
    home.start()

    def read_menu():
        menu = home.exo("models", "fit", "smollm2-360m", "-o", "json", seconds=200).ok()
        return "still running" not in menu.err and menu

    menu = wait_until(read_menu, "the measurements", 500)
    assert "warning" not in menu.err, menu.err
    assert menu.items[0]["speed_source"] == "measured"
    item = home.exo("place", model, "--engine", "llamacpp", "--dry-run", "-o", "json").ok().item
    assert "is slower (measured)" in item["gpu_warnings"][0]["message"]
    home.stop()
    home.exo("replay", "--check").ok()


def test_interrupted_tuning_restores_the_options(new_home, model):
    def list_threads():
        return [instance.get("threads") for instance in home.call("instances")["items"]]

    home = new_home()
    home.environment |= require_llamacpp_env()
    home.start()
    home.exo("place", model, "--engine", "llamacpp", "--context", 1024).ok()
    command = home.spawn("bench", "--tune", "--prompt-tokens", 64, "--output-tokens", 8)
    wait_until(lambda: any(list_threads()), "the first trial")
    command.process.send_signal(signal.SIGINT)
    assert command.wait().code != 0
    wait_until(lambda: list_threads() == [None], "the original options")
    home.exo("chat", "--max-tokens", 2, "--logit-bias", "97=100", "hi").ok()
