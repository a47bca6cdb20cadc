"""What `--kv-bits` loses on SmolLM2-135M, against llama.cpp's q4_0 and q8_0 caches.

Each engine is compared with its own unquantized cache, on the same tokens and positions. The model is kept in
MODEL_CACHE.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import mlx.core as mx
import numpy as np

from bench.measure import Measurement
from exo_cli.engine.runner.blas import blas_environment
from exo_cli.engine.system.node_options import EMULATE_GPU_ENV
from tests.engine.inference import kv_divergence_worker
from tests.models import gguf_writer
from tests.models.model_cache import ModelCache, read_llama_cpp_version, run_reference
from tests.models.perplexity import TEXT

CONTEXT_TOKENS, MAX_RATIO = 256, 1.25
OUTLYING_BIASES = (150.0, -120.0)


def write_model(source: Path, folder: Path, *, has_outliers: bool, dtype: str) -> Path:
    """Copy the checkpoint. Outliers are key biases on the slowest RoPE pair of two layers, as Qwen2.5 has."""
    shutil.copytree(source, folder, ignore=shutil.ignore_patterns("*.safetensors"))
    config, weights = json.loads((source / "config.json").read_text()), mx.load(str(source / "model.safetensors"))
    if has_outliers:
        config["attention_bias"] = True
        for name in [name for name in weights if ".self_attn." in name]:
            weights[name.replace(".weight", ".bias")] = mx.zeros(len(weights[name]))
        bias = mx.zeros((config["num_key_value_heads"], 2, config["hidden_size"] // config["num_attention_heads"] // 2))
        bias[:, :, -1] = mx.array(OUTLYING_BIASES)
        for layer in (0, config["num_hidden_layers"] - 1):
            weights[f"model.layers.{layer}.self_attn.k_proj.bias"] = bias.flatten()
    (folder / "config.json").write_text(json.dumps(config | {"torch_dtype": dtype}))
    weights = {name: array.astype(getattr(mx, dtype)) for name, array in weights.items()}
    mx.save_safetensors(str(folder / "model.safetensors"), weights)
    return folder


def measure_llama_cpp(
    program: Path, checkpoint: Path, text_file: Path, has_outliers: bool
) -> tuple[np.ndarray, dict[int, float]]:
    """Return the tokens [chunks, CONTEXT_TOKENS] and the mean KL divergence by bits."""
    with tempfile.TemporaryDirectory() as name:
        root = Path(name)
        folder = write_model(checkpoint, root / "m", has_outliers=has_outliers, dtype="bfloat16")
        gguf_writer.write_f16_gguf(folder, root / "m.gguf")
        command = [program, "-m", root / "m.gguf", "-c", str(CONTEXT_TOKENS)]
        command += ["-t", "1", "-dev", "none", "-fa", "on", "--kl-divergence-base", root / "base"]
        subprocess.run([*command, "-f", text_file], check=True, capture_output=True)
        divergences = {}
        for bits in (4, 8):
            options = "--kl-divergence", "-ctk", f"q{bits}_0", "-ctv", f"q{bits}_0"
            output = subprocess.run([*command, *options], check=True, capture_output=True, text=True).stdout
            divergences[bits] = float(re.search(r"Mean +KLD: +(\S+)", output)[1])
        # The file starts with a magic word, the context, the vocabulary size, the number of chunks and the tokens.
        length, _, n_chunks = np.fromfile(root / "base", np.int32, 3, offset=8)
        tokens = np.fromfile(root / "base", np.int32, n_chunks * length, offset=20).reshape(n_chunks, length)
    return tokens, divergences


def measure_exo(checkpoint: Path, tokens: np.ndarray, has_outliers: bool, code_path: str) -> dict[int, float]:
    """Return the mean KL divergence by bits, on the "cpu" or "gpu" code path."""
    # MLX's 16-bit matmul would take hours on a CPU. The CPU kernels get float16, as llama.cpp does: with bfloat16, some
    # CPUs round the activations, differently in the two runs, which adds as much divergence as an 8-bit cache.
    dtype = "float32" if code_path == "gpu" else "float16"
    with tempfile.TemporaryDirectory() as name:
        root = Path(name)
        folder = write_model(checkpoint, root / "m", has_outliers=has_outliers, dtype=dtype)
        environment = os.environ | blas_environment(root, 1) | {EMULATE_GPU_ENV: str(int(code_path == "gpu"))}
        command = [sys.executable, "-m", kv_divergence_worker.__name__, folder]
        output = subprocess.check_output(command, input=json.dumps(tokens.tolist()), env=environment, text=True)
    return {int(bits): divergence for bits, divergence in json.loads(output).items()}


def run() -> Iterator[Measurement]:
    cache = ModelCache()
    program, checkpoint = cache.program("llama-perplexity"), cache.checkpoint("135m")
    versions = read_llama_cpp_version(program), Path(gguf_writer.__file__)
    for model, has_outliers in (("published", False), ("outliers", True)):
        tokens, theirs = run_reference(measure_llama_cpp, program, checkpoint, TEXT, has_outliers, versions=versions)
        for bits, divergence in theirs.items():
            yield Measurement(f"{model}, {bits} bits, llama.cpp", 1000 * divergence, unit="mnat")
        for code_path in ("cpu", "gpu"):
            ours = measure_exo(checkpoint, tokens, has_outliers, code_path)
            for bits in theirs:
                label = f"{model}, {bits} bits, {code_path} path"
                yield Measurement(label, 1000 * ours[bits], unit="mnat")
                yield Measurement(f"{label} / llama.cpp", ours[bits] / theirs[bits], MAX_RATIO, at_least=False)
