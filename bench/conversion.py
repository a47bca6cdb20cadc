"""The default of `exo models convert` against llama.cpp's Q4_K_M, by size and by KL divergence from transformers.

Both run on exo's CPU kernels, which multiply by the GGUF file's own blocks and round activations as llama.cpp does.
Needs 15 GB in MODEL_CACHE, which also keeps the logits of transformers. Installs torch unless TORCH_PYTHON has it.
"""

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import numpy as np
from scipy.special import log_softmax
from tokenizers import Tokenizer

from bench.measure import Measurement
from bench.servers import EXO
from exo_cli.engine.runner.blas import blas_environment
from tests.models import logits_worker
from tests.models.model_cache import ModelCache, list_packages, run_reference
from tests.support.prerequisites import install

DATA = Path(__file__).parents[1] / "tests" / "data"
TEXT = (DATA / "perplexity.txt").read_text() + "\n" + (DATA / "perplexity_code.txt").read_text()
MAX_SIZE_RATIO = 1.05


def run_worker(
    python: str, engine: str, folder: Path, tokens: list[int], environment: Mapping[str, str] | None = None
) -> np.ndarray:
    with tempfile.TemporaryDirectory() as output_dir:
        command = [python, "-m", logits_worker.__name__, engine, folder, target := Path(output_dir, "logits.npy")]
        subprocess.run(command, input=json.dumps(tokens), env=environment, text=True, check=True)
        return np.load(target)


def run_transformers(folder: Path, tokens: list[int]) -> np.ndarray:
    python = (os.environ | install("torch"))["TORCH_PYTHON"]
    versions = list_packages(python), Path(logits_worker.__file__)
    return run_reference(run_worker, python, "transformers", folder, tokens, versions=versions)


def measure_divergence(expected: np.ndarray, actual: np.ndarray) -> np.ndarray:
    """Return each position's KL divergence over the whole vocabulary, in nats."""
    divergences = []
    for rows in zip(expected, actual, strict=True):
        reference, other = log_softmax(np.array(rows, np.float64), axis=-1)
        divergences.append((np.exp(reference) * (reference - other)).sum())
    return np.array(divergences)


def compare(checkpoint: Path, gguf_file: Path) -> Iterator[Measurement]:
    tokens = Tokenizer.from_file(str(checkpoint / "tokenizer.json")).encode(TEXT).ids
    expected = run_transformers(checkpoint, tokens)
    with tempfile.TemporaryDirectory() as root:
        command = [EXO, "models", "convert", checkpoint, "--to", "m"]
        output = subprocess.check_output(
            command, env=os.environ | {"EXO_HOME": f"{root}/home", "XDG_DATA_HOME": root}, text=True
        )
        folder = Path(output.strip())
        size_bytes = sum(file.stat().st_size for file in folder.iterdir())
        environment = os.environ | blas_environment(Path(root), 1)
        ours = measure_divergence(expected, run_worker(sys.executable, "exo", folder, tokens, environment))
        theirs = measure_divergence(expected, run_worker(sys.executable, "exo", gguf_file, tokens, environment))
    gguf_bytes = gguf_file.stat().st_size
    standard_error = float(np.std(ours - theirs) / np.sqrt(len(tokens)))
    yield Measurement("size", size_bytes / 2**20, unit="MiB")
    yield Measurement("size of Q4_K_M", gguf_bytes / 2**20, unit="MiB")
    yield Measurement("size / Q4_K_M", size_bytes / gguf_bytes, MAX_SIZE_RATIO, at_least=False)
    yield Measurement(f"KL over {len(tokens)} tokens", 1000 * float(ours.mean()), unit="mnat")
    yield Measurement("KL of Q4_K_M", 1000 * float(theirs.mean()), unit="mnat")
    yield Measurement("standard error of the difference", 1000 * standard_error, unit="mnat")
    yield Measurement("KL / Q4_K_M", float(ours.mean() / theirs.mean()), 1.0, at_least=False)


def run(sizes: Sequence[str] = ("granite-moe", "1.7b")) -> Iterator[Measurement]:
    cache = ModelCache()
    for size in sizes:
        for row in compare(cache.checkpoint(size), cache.gguf(size, "Q4_K_M")):
            yield row._replace(what=f"{size}, {row.what}")
