"""The default of `exo models convert` against llama.cpp's Q4_K_M, by size and by KL divergence from transformers.

Both run on exo's CPU kernels, which multiply by the GGUF file's own blocks and round activations as llama.cpp does.
Needs 15 GB in the model cache, which also keeps the logits of transformers.
"""

import json
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import numpy as np
import pytest
from scipy.special import log_softmax
from tokenizers import Tokenizer

from exo_cli.engine.inference.mlx.loading.quantize import quantize_model
from exo_cli.engine.runner.blas import blas_environment
from tests.engine.inference.precision_worker import compute_logits, measure_errors
from tests.engine.inference.reference_logits import INT8_TOLERANCE
from tests.models import logits_worker
from tests.models.model_cache import list_packages, run_reference
from tests.support.tiny_architectures import write_tiny_model

NEEDS = ("torch",)

DATA = Path(__file__).parents[1] / "data"
TEXT = (DATA / "perplexity.txt").read_text() + "\n" + (DATA / "perplexity_code.txt").read_text()
MIN_TOKENS, MAX_SIZE_RATIO = 2000, 1.05


def run_worker(python, engine, folder, tokens, environment=None):
    with tempfile.TemporaryDirectory() as output_dir:
        command = [python, "-m", logits_worker.__name__, engine, folder, target := Path(output_dir, "logits.npy")]
        subprocess.run(command, input=json.dumps(tokens), env=environment, text=True, check=True)
        return np.load(target)


def run_transformers(folder, tokens):
    python = os.environ.get("TORCH_PYTHON", "build/oracle/bin/python")
    if not shutil.which(python):
        pytest.skip(f"{python} is missing: run make oracle TYPES=llama")
    versions = list_packages(shutil.which(python)), Path(logits_worker.__file__)
    return run_reference(run_worker, python, "transformers", folder, tokens, versions=versions)


def measure_divergence(expected, actual):
    """Return each position's KL divergence over the whole vocabulary, in nats."""
    divergences = []
    for rows in zip(expected, actual, strict=True):
        reference, other = log_softmax(np.array(rows, np.float64), axis=-1)
        divergences.append((np.exp(reference) * (reference - other)).sum())
    return np.array(divergences)


@pytest.mark.parametrize("size", ["granite-moe", "1.7b"])
def test_default_conversion_matches_q4_k_m(tmp_path, model_cache, record_metric, size):
    tokens = Tokenizer.from_file(str(model_cache.checkpoint(size) / "tokenizer.json")).encode(TEXT).ids
    assert len(tokens) >= MIN_TOKENS
    expected = run_transformers(model_cache.checkpoint(size), tokens)

    command = [Path(sys.executable).with_name("exo"), "models", "convert", model_cache.checkpoint(size), "--to", "m"]
    output = subprocess.check_output(command, env=os.environ | {"EXO_HOME": str(tmp_path / "home")}, text=True)
    folder = Path(output.strip())
    size_bytes = sum(file.stat().st_size for file in folder.iterdir())
    environment = os.environ | blas_environment(tmp_path, 1)
    logits = run_worker(sys.executable, "exo", folder, tokens, environment)
    gguf_file = model_cache.gguf(size, "Q4_K_M")
    gguf_logits = run_worker(sys.executable, "exo", gguf_file, tokens, environment)
    ours, theirs = measure_divergence(expected, logits), measure_divergence(expected, gguf_logits)
    shutil.rmtree(tmp_path)

    gguf_bytes = gguf_file.stat().st_size
    record_metric(
        f"{size}: MiB", f"{size_bytes / 2**20:.0f}, Q4_K_M {gguf_bytes / 2**20:.0f}", f"<= {MAX_SIZE_RATIO} x"
    )
    error = np.std(ours - theirs) / np.sqrt(len(tokens))
    measured = f"{ours.mean():.4f}, Q4_K_M {theirs.mean():.4f} (standard error of the difference {error:.4f})"
    record_metric(f"{size}: KL over {len(tokens)} tokens", measured, "<= 1 x")
    assert size_bytes <= MAX_SIZE_RATIO * gguf_bytes
    assert 0 < ours.mean() <= theirs.mean()


@pytest.mark.parametrize("strategy", ["pipeline", "tensor"])
def test_mixed_widths_are_captured_and_split(tmp_path, strategy):
    sizes = {"hidden_size": 512, "intermediate_size": 1152, "num_hidden_layers": 3, "dtype": "bfloat16"}
    experts = {"moe_intermediate_size": 384, "num_experts_per_tok": 4, "num_experts": 4}  # No ties in routing.
    sources = [
        write_tiny_model(tmp_path / "qwen3_5", "qwen3_5", **sizes),
        write_tiny_model(tmp_path / "qwen3_moe", "qwen3_moe", **sizes, **experts),
    ]
    folders = [quantize_model(source, tmp_path / f"{source.name}-mixed") for source in sources]
    expected, actual = (
        compute_logits(tmp_path, folders, "stored"),
        compute_logits(tmp_path, folders, "auto", strategy, 2),
    )
    for folder in folders:
        settings = json.loads((folder / "config.json").read_text())["quantization"]
        assert len({each["bits"] for path, each in settings.items() if path.endswith(("gate_proj", "up_proj"))}) > 1
        assert measure_errors(actual[folder.name], expected[folder.name][0]).max() < INT8_TOLERANCE
