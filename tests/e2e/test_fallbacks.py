"""What a real runner does without, as `exo place`, `exo runners` and `exo doctor` show it."""

import signal
import sys
from pathlib import Path

import mlx.core as mx
import pytest
from tokenizers import Tokenizer

from exo_cli.engine.inference.mlx_lm_imports import import_mlx_lm_full
from exo_cli.engine.system.node_options import emulates_gpu
from tests.e2e.cluster import wait_until
from tests.engine.inference.mlx.test_kv_overflow import write_overflowing_model
from tests.support.tiny_architectures import write_tiny_model

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(sys.platform != "linux" or emulates_gpu(), reason="needs the CPU kernels"),
]


def list_fallbacks(home):
    return [each["kind"] for runner in home.runners() for each in runner.get("fallbacks", ())]


def read_cache_format(home):
    [runner] = home.call("state")["item"]["runners"].values()
    return runner["status"]["cache_format"]


def test_kernels_run_under_any_path_and_an_overflow_fails_over_to_float32(new_home, tmp_path):
    model = write_overflowing_model(tmp_path / "m")
    home = new_home(cache=tmp_path / "My Models: all")
    home.start()
    assert "warning" not in home.exo("place", model, "--context", 256, seconds=200).ok().err
    [runner] = home.runners()
    assert ("fallbacks" in runner, "CPU kernels" in runner["memory"]["note"]) == (False, True)

    narrow_format = read_cache_format(home)

    # The first token is "~", so the cache overflows in the middle of the response.
    prompt, tilde = [70, 71, 72], Tokenizer.from_file(str(model / "tokenizer.json")).encode("~").ids[-1]
    request = {"messages": [{"role": "user", "content": ""}], "raw": True, "prompt_token_ids": prompt}
    options = {"sampling": {"max_tokens": 3, "temperature": 0}, "logit_bias": [[tilde, 100]], "top_logprobs": 5}
    with home.client() as client:
        events = list(client.stream("chat", deadline_seconds=200, **request, **options))
    entries = [entry for event in events for entry in event.get("logprobs", ())]
    assert [entry["token_id"] for entry in entries] == [tilde] * 3
    reference, _ = import_mlx_lm_full("utils").load(str(model))
    logits = reference(mx.array([[*prompt, tilde, tilde]]))[0, -2:]
    for entry, expected in zip(entries[1:], (logits - mx.logsumexp(logits, -1, keepdims=True)).tolist(), strict=True):
        actual = {top["token_id"]: top["logprob"] for top in entry["top_logprobs"]}
        assert actual == pytest.approx({token: expected[token] for token in actual}, abs=1e-3)

    assert list_fallbacks(home) == ["float16_cache"]
    assert read_cache_format(home) != narrow_format
    assert "keeps its KV cache in float32: a key or value exceeded" in home.exo("runners").ok().err
    assert [(event["cause"], event["action"]) for event in home.events("RecoveryDecided")] == [
        ("kv_overflow", "replace")
    ]
    assert home.exo("replay", "--check").code == 0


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
