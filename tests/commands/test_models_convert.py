"""Tests for `exo models convert` with a tiny model."""

import json
import signal

import mlx.core as mx
import pytest

from exo_cli.engine.system.software.installation import backend_install_command
from tests.e2e.cluster import wait_until
from tests.support.fake_hub import FakeHub, serve_hub
from tests.support.tiny_architectures import write_tiny_model

pytestmark = pytest.mark.long


@pytest.fixture
def models(home, monkeypatch):
    monkeypatch.setenv("EXO_OFFLINE", "1")
    sizes = {"hidden_size": 64, "intermediate_size": 128}
    write_tiny_model(home / "models/org--tiny", "llama", narrow=True, dtype="bfloat16", **sizes)
    return home / "models"


def test_convert_saves_quantized_model_under_new_name(models, program):
    outcome = program("models", "convert", "org/tiny", timeout=100)
    assert (outcome.code, outcome.out, outcome.err) == (
        0, f"{models}/org--tiny-4bit\n", "org/tiny-4bit: quantizing, to 4-8 bits\n",
    )  # fmt: skip
    assert program("models", "convert", "org/tiny").code == 11
    shown = json.loads(program("models", "show", "org/tiny-4bit", "-o", "json").out)["item"]
    weights = mx.load(str(models / "org--tiny/model.safetensors"))
    assert shown["parameters"] == sum(weight.size for weight in weights.values())
    outcome = program("models", "convert", "org/tiny", "--bits", "8", "--to", "eight", "-o", "json", timeout=100)
    item = json.loads(outcome.out)["item"]
    assert (item["model"], item["state"], item["path"]) == ("eight", "complete", f"{models}/eight")
    assert (
        program("models", "convert", "eight").code == program("models", "convert", "org/tiny", "--bits", "5").code == 2
    )
    assert json.loads((models / "eight/config.json").read_text())["quantization"]["bits"] == 8


def test_interrupted_conversion_leaves_no_files(models, start_program):
    process = start_program("models", "convert", "org/tiny")
    wait_until(lambda: list(models.glob(".*.draft-*")), "a temporary directory")
    process.send_signal(signal.SIGINT)
    _, err = process.communicate(timeout=60)
    assert (process.returncode, err.decode().splitlines()[-1]) == (
        -signal.SIGINT, "interrupted; org/tiny was not converted",
    )  # fmt: skip
    assert sorted(path.name for path in models.iterdir()) == ["org--tiny"]


@pytest.mark.parametrize("source", ["hub", "folder"])
def test_convert_accepts_hub_models_and_folders(models, program, monkeypatch, tmp_path, source):
    folder = (models / "org--tiny").rename(tmp_path / "tiny")
    with serve_hub(FakeHub(files={file.name: file.read_bytes() for file in folder.iterdir()})) as hub:
        for variable in ("EXO_OFFLINE", "HF_HUB_OFFLINE"):
            monkeypatch.delenv(variable, raising=False)
        monkeypatch.setenv("HF_ENDPOINT", hub.url)
        outcome = program(
            "models", "convert", "org/tiny" if source == "hub" else str(folder), "-o", "json", timeout=100
        )
    assert outcome.code == 0, outcome.err
    item = json.loads(outcome.out)["item"]
    assert (item["model"].removeprefix("org/"), item["state"], item["commit"]) == ("tiny-4bit", "complete", None)


@pytest.mark.usefixtures("models")
def test_convert_without_mlx_gives_the_install_command(program, monkeypatch, tmp_path):
    (tmp_path / "mlx.py").write_text("raise ImportError('no libmlx')")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    outcome = program("models", "convert", "org/tiny", timeout=100)
    assert (outcome.code, outcome.err.splitlines()[-1]) == (12, f"hint: {backend_install_command()}")
