"""Encoders on the CPU kernels, with their layers captured, against their own code on plain MLX."""

import json
import os
import subprocess
import sys
from pathlib import Path

import mlx.core as mx
import mlx.nn as nn
import numpy as np
import pytest

from exo_cli.engine.inference.embedding.inputs import TokenizedInput
from exo_cli.engine.inference.mlx.cpu import ops
from exo_cli.engine.inference.mlx.cpu.capture import encoder_replay
from exo_cli.engine.inference.mlx.cpu.capture.encoder_replay import EncoderReplayer
from exo_cli.engine.inference.mlx.embedding.model import EmbeddingModel
from exo_cli.engine.inference.mlx.loading.loader import open_model_directory
from exo_cli.engine.inference.mlx.vision.encoder import VisionEncoder
from exo_cli.engine.runner.blas import blas_environment
from tests.models.embedding_reference import DATA, TINY_MODELS
from tests.support.tiny_vlms import VLMS, random_image, write_vlm


def embed(name, *, has_kernels):
    """Embed batches of one shape, whose tokens and padding differ."""
    model = EmbeddingModel(DATA / name, is_reranker=name.endswith("reranker"))
    mx.eval(model.network.parameters())
    if has_kernels:
        model.use_cpu_kernels(2)
    rng = np.random.default_rng(0)
    batches = [[rng.integers(3, 12, n).tolist() for n in (20, length)] for length in (20, 3, 11)]
    return [model.forward([TokenizedInput(ids, [0] * len(ids)) for ids in batch]) for batch in batches]


def encode_images(folder):
    encoder = VisionEncoder(open_model_directory(folder, folder.parent), 2)
    features = []
    for image in map(random_image, (1, 2)):
        layout = encoder.measure(image)
        features += [np.array(encoder.encode(image, layout, tile)) for tile in range(layout.n_tiles)]
    return features


def report_outputs(folder):
    """Print each model's outputs, and how often it ran a program. The kernels patch MLX, so this needs a process."""
    runs, run_program = [], encoder_replay._run_program
    encoder_replay._run_program = lambda *args: runs.append(1) or run_program(*args)
    encoder_replay._MIN_FIRST_CALL_ELEMENTS = 0
    ops.install_cpu_ops()
    for kind, names in (("text", TINY_MODELS), ("image", VLMS)):
        for name in names:
            runs.clear()
            outputs = embed(name, has_kernels=True) if kind == "text" else encode_images(Path(folder, name))
            print(json.dumps([f"{kind} {name}", len(runs), [output.tolist() for output in outputs]]))


@pytest.fixture(scope="module")
def vlms(tmp_path_factory):
    folder = tmp_path_factory.mktemp("vlms")
    for name in VLMS:
        write_vlm(folder / name, name, quantized=name == "qwen3_5_moe")
    return folder


@pytest.fixture(scope="module")
def replayed(vlms, tmp_path_factory):
    script = f"from {__name__} import report_outputs; report_outputs({str(vlms)!r})"
    environment = os.environ | blas_environment(tmp_path_factory.mktemp("blas"), 1)
    result = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, timeout=300, env=environment
    )
    assert result.returncode == 0, result.stderr
    print(result.stderr, file=sys.__stderr__)
    return {name: (n_runs, outputs) for name, n_runs, outputs in map(json.loads, result.stdout.splitlines())}


@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has the CPU kernels")
@pytest.mark.filterwarnings("ignore:At least one mel filter")  # Gemma 4's audio processor
def test_every_encoder_replays_programs_that_match_its_own_code(replayed, vlms):
    expected = {f"text {name}": embed(name, has_kernels=False) for name in TINY_MODELS}
    expected |= {f"image {name}": encode_images(vlms / name) for name in VLMS}
    assert [name for name in expected if not replayed[name][0]] == []
    for name, outputs in expected.items():
        for actual, output in zip(replayed[name][1], outputs, strict=True):
            np.testing.assert_allclose(actual, output, atol=1e-4 * np.abs(output).max(), err_msg=name)


class Layer(nn.Module):
    def __init__(self):
        super().__init__()
        self.up, self.down, self.n_calls = nn.Linear(32, 64), nn.Linear(64, 32), 0

    def __call__(self, x, *, counts=False):
        self.n_calls += 1
        return self.down(nn.relu(self.up(x))) * (self.n_calls if counts else 1)


@pytest.fixture
def layer():
    mx.disable_compile()
    model = nn.Sequential(Layer())
    mx.eval(model.parameters())
    EncoderReplayer().install(model, 1)
    yield model.layers[0]
    mx.enable_compile()


@pytest.mark.long
def test_small_input_is_captured_once_its_shape_repeats(layer):
    x = mx.random.normal((1, 3, 32))
    expected = layer(x)
    assert layer.n_calls == 1
    for _ in range(3):
        assert mx.allclose(layer(x), expected, atol=1e-6)
    assert layer.n_calls == 3, "a trace and a check"


def test_program_that_differs_from_the_model_gives_no_answer(layer, capsys):
    x = mx.random.normal((1, 3, 32))
    first = layer(x, counts=True)
    for _ in range(2):
        assert mx.allclose(layer(x, counts=True), first * layer.n_calls, atol=1e-5)
    assert capsys.readouterr().err.count("a program differs from the model") == 1
