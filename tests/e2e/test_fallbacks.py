"""What a real runner does without, as `exo place`, `exo runners` and `exo doctor` show it."""

import signal
import sys
from pathlib import Path

import mlx.core as mx
import pytest
from tokenizers import Tokenizer

from exo_cli.engine.system.node_options import emulates_gpu
from tests.e2e.cluster import wait_until
from tests.support.tiny_architectures import write_tiny_model

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(sys.platform != "linux" or emulates_gpu(), reason="needs the CPU kernels"),
]


def list_fallbacks(home):
    return [each["kind"] for runner in home.runners() for each in runner.get("fallbacks", ())]


def test_kernels_run_under_any_path_and_clamping_is_reported_when_it_happens(new_home, tmp_path):
    model = write_tiny_model(tmp_path / "m", "llama")
    weights = mx.load(str(file := model / "model.safetensors"))
    # Only the token "~" has a first feature, which the first layer turns into huge values.
    weights["model.embed_tokens.weight"][:, 0] = 0
    weights["model.layers.0.self_attn.v_proj.weight"][:, 0] = 1e6
    weights["model.embed_tokens.weight"][Tokenizer.from_file(str(model / "tokenizer.json")).encode("~").ids[-1], 0] = 1
    mx.eval(weights)
    mx.save_safetensors(str(file), weights)
    home = new_home(cache=tmp_path / "My Models: all")
    home.start()
    assert "warning" not in home.exo("place", model, seconds=200).ok().err
    [runner] = home.runners()
    assert ("fallbacks" in runner, "CPU kernels" in runner["memory"]["note"]) == (False, True)

    home.exo("chat", "-m", model, "--max-tokens", 2, "--seed", 0, "~").ok()
    assert wait_until(lambda: list_fallbacks(home), "a fallback") == ["kv_range"]
    for command in (("runners",), ("place", model)):
        text = home.exo(*command).ok().err
        assert text.count("has clamped keys or values: they exceed 65,504") == 1
        assert "hint: exo node restart --cpu-dtype stored" in text

    home.exo("node", "restart", "--cpu-dtype", "stored", seconds=200).ok()
    assert "warning" not in home.exo("place", model, seconds=200).ok().err
    home.exo("chat", "-m", model, "--max-tokens", 2, "--seed", 0, "~").ok()
    assert list_fallbacks(home) == []


def test_broken_compiler_is_reported_and_reserved_for(new_home, tmp_path):
    model = write_tiny_model(tmp_path / "m", "llama")
    (package := tmp_path / "site" / "llvmlite").mkdir(parents=True)
    (package / "__init__.py").write_text("raise OSError('cannot load libllvmlite.so')")
    home = new_home(cache=tmp_path / "cache", forks=False)
    home.environment["PYTHONPATH"] = str(package.parent)
    home.start()
    [node] = home.call("state")["item"]["nodes"].values()
    assert "fast_kernels" not in node["facts"]
    placed = home.exo("place", model, seconds=200).ok()
    [finding] = [item for item in home.exo("doctor", "-o", "json").items if item["check"] == "runners"]
    for text in (placed.err, home.exo("runners").ok().err, f"{finding['detail']} {finding['remedy']}"):
        assert "runs without the CPU kernels: llvmlite does not work (OSError: cannot load libllvmlite.so)" in text
        assert "several times slower" in text
        assert "--force-reinstall llvmlite" in text
    assert home.exo("replay", "--check").code == 0


def test_runner_that_the_gpu_watchdog_aborts_returns_with_smaller_chunks(new_home, tmp_path):
    home, model = new_home(), write_tiny_model(tmp_path / "m", "llama")
    home.start()
    home.exo("place", model, seconds=200).ok()
    [process] = home.runner_processes()
    Path(f"/proc/{process.pid}/fd/2").write_text("[METAL] Command buffer execution failed: Impacting Interactivity\n")
    process.send_signal(signal.SIGABRT)
    assert wait_until(lambda: list_fallbacks(home), "a fallback") == ["prefill_chunks"]
    assert [event["cause"] for event in home.events("RecoveryDecided")] == ["stall"]
    assert "a chunk now has 64 tokens" in home.exo("runners").ok().err
    home.exo("chat", "-m", model, "--max-tokens", 2, "--seed", 0, "one " * 50).ok()
