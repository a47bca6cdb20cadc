"""GGUF conversion errors and caching, and the runner's `--convert` and `--probe` modes."""

import json
import os
import subprocess
import sys

import mlx.core as mx
import pytest

from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.mlx.gguf_import.conversion import convert_gguf, convert_gguf_cached
from tests.engine.inference.llamacpp_env import require_llamacpp_env
from tests.engine.inference.smollm import gguf_file
from tests.engine.inference.tiny_models import write_gguf_model
from tests.support.gguf_files import write_gguf


@pytest.mark.parametrize(
    ("architecture", "metadata", "message"),
    [
        ("bloom", {}, "architecture 'bloom'"),
        ("llama", {"llama.embedding_length": 32, "llama.attention.head_count": 1}, "header without llama.block_count"),
    ],
)
def test_unsupported_gguf_is_rejected_without_leftover_files(tmp_path, architecture, metadata, message):
    tensors = {"token_embd.weight": mx.zeros((4, 32))}
    source = write_gguf(tmp_path / "m.gguf", architecture, {"tokenizer.ggml.model": "gpt2", **metadata}, tensors)
    with pytest.raises(EngineError, match=message):
        convert_gguf(source, tmp_path / "out" / "m")
    assert list((tmp_path / "out").iterdir()) == []


def test_invalid_or_missing_gguf_is_rejected(tmp_path):
    (tmp_path / "m.gguf").write_bytes(b"not a model")
    with pytest.raises(EngineError, match="cannot be read as GGUF"):
        convert_gguf(tmp_path / "m.gguf", tmp_path / "m")
    with pytest.raises(EngineError, match="is not a file"):
        convert_gguf(tmp_path / "none.gguf", tmp_path / "m")


def build_runner_argv(*arguments):
    return [sys.executable, "-P", "-m", "exo_cli.engine.runner.child", *map(str, arguments)]


@pytest.mark.long
def test_convert_mode_prints_single_line_error(tmp_path):
    result = subprocess.run(
        build_runner_argv("--convert", tmp_path / "none", tmp_path / "m"),
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert result.returncode == 1
    assert result.stderr == f"{tmp_path / 'none'} is not a file\n"
    assert result.stdout == ""


@pytest.mark.long
def test_probe_reports_backends_engines_and_memory():
    result = subprocess.run(build_runner_argv("--probe"), capture_output=True, text=True, timeout=60, check=True)
    capabilities = json.loads(result.stdout)
    assert result.stdout.count("\n") == 1
    assert set(capabilities) == {"backends", "engines", "memory", "fault"}
    assert set(capabilities["backends"]) & {"mlx_cpu", "mlx_metal", "mlx_cuda"}
    assert {"mlx-embedding", "mlx", "scripted"} <= set(capabilities["engines"])
    assert "llamacpp" not in capabilities["engines"], "llamacpp must be listed only when installed"
    assert 0 < capabilities["memory"]["available_bytes"] <= capabilities["memory"]["total_bytes"]


@pytest.mark.long
def test_probe_reports_mlx_import_failure(tmp_path):
    (tmp_path / "mlx").mkdir()
    (tmp_path / "mlx" / "__init__.py").write_text("raise ImportError('libmlx.so: cannot open shared object file')")
    result = subprocess.run(
        build_runner_argv("--probe"), capture_output=True, text=True, timeout=60, check=False,
        env={**os.environ, "PYTHONPATH": str(tmp_path)},
    )  # fmt: skip
    assert result.returncode == 1
    assert result.stdout.count("\n") == 1
    assert "mlx" in result.stdout
    assert "Traceback" not in result.stderr


@pytest.mark.long
def test_probe_finds_llamacpp_without_mlx(tmp_path):
    (tmp_path / "mlx.py").write_text("raise ImportError('no mlx')")
    env = {**os.environ, "PYTHONPATH": str(tmp_path), **require_llamacpp_env()}
    capabilities = json.loads(
        subprocess.run(build_runner_argv("--probe"), capture_output=True, timeout=60, check=True, env=env).stdout
    )
    assert sorted(capabilities["engines"]) == ["adopted", "hosted", "llamacpp", "scripted"]
    assert capabilities["backends"] == [], "the node adds that of llama.cpp, from the devices that it selects"
    assert "ImportError: no mlx" in capabilities["fault"]


@pytest.mark.long
@pytest.mark.model
def test_concurrent_conversions_produce_single_complete_directory(tmp_path):
    processes = [
        subprocess.Popen(build_runner_argv("--convert", gguf_file(), tmp_path / "m"), stderr=subprocess.PIPE)
        for _ in range(2)
    ]
    assert [process.communicate(timeout=60)[1] for process in processes] == [b"", b""]
    assert [process.returncode for process in processes] == [0, 0]
    assert sorted(path.name for path in (tmp_path / "m").iterdir()) == [
        "config.json",
        "model.safetensors",
        "tokenizer.json",
        "tokenizer_config.json",
    ]
    assert sorted(path.name for path in tmp_path.iterdir()) == ["m"]


@pytest.mark.long
@pytest.mark.model
def test_cached_conversion_is_reused_until_source_changes(tmp_path):
    source = tmp_path / "model.gguf"
    source.write_bytes(gguf_file().read_bytes())
    first = convert_gguf_cached(tmp_path / "cache", source)
    mtime_ns = (first / "config.json").stat().st_mtime_ns
    assert convert_gguf_cached(tmp_path / "cache", source) == first
    assert (first / "config.json").stat().st_mtime_ns == mtime_ns
    source.touch()
    assert convert_gguf_cached(tmp_path / "cache", source) != first


def test_conversion_reports_progress_up_to_its_total(tmp_path):
    fractions = []
    source = write_gguf_model(tmp_path / "m.gguf", layers=2, context=64)
    convert_gguf_cached(tmp_path, source, lambda done, total: fractions.append(done / total))
    assert fractions == sorted(set(fractions))
    assert fractions[0] < fractions[-1] == 1


def test_conversion_leaves_most_of_the_progress_to_the_weights_that_the_kernels_read_in_place(tmp_path):
    fractions = []
    source = write_gguf_model(tmp_path / "m.gguf", layers=2, context=64)
    convert_gguf_cached(tmp_path, source, lambda done, total: fractions.append(done / total), native=True)
    assert 0 < max(fractions) < 0.1
