"""`--draft` from the command line to the runner."""

import shutil

import pytest

from tests.engine.inference.llamacpp_env import require_llamacpp_env
from tests.engine.inference.mlx.test_mtp import write_mtp_model
from tests.support.tiny_architectures import write_tiny_model

pytestmark = pytest.mark.long


@pytest.mark.gpu_path
def test_draft_model_is_validated_reserved_and_loaded_on_a_peer(new_home, tmp_path):
    model = write_tiny_model(tmp_path / "large", "llama")
    draft = shutil.copytree(model, tmp_path / "small")
    home, peer = new_home(), new_home()
    home.start()
    peer.start(peer=home)
    refusal = home.exo("place", model, "--draft", write_tiny_model(tmp_path / "other", "llama", vocab_size=2048))
    assert (refusal.code, "different vocabularies" in refusal.err) == (9, True), refusal.err
    plain, drafted = (
        home.call("place", model=str(model), draft=name, dry_run=True)["item"] for name in ("none", str(draft))
    )
    assert drafted["needed_bytes"] > plain["needed_bytes"]

    home.exo("models", "add", "fast", "--from", model, "--draft", draft).ok()
    assert (
        home.exo("place", "fast", "--nodes", peer.show()["node_id"], "-o", "json", seconds=200).ok().item["draft"]
        == "small"
    )
    assert "100% of" in home.exo("chat", "-m", "fast", "--max-tokens", 8, "--seed", 1, "--stats", "hello").ok().err

    file = tmp_path / "models.toml"
    # The file omits the nodes, which changes the declaration but needs no reload.
    for name, actions in ((draft, ["changed"]), ("none", ["created", "deleted"])):
        file.write_text(f'[models."{model}"]\ndraft = "{name}"\n')
        changes = home.exo("apply", "-f", file, "--no-wait", "-o", "json").ok().items
        assert [change["action"] for change in changes] == actions


@pytest.mark.model
def test_llamacpp_looks_up_by_default(new_home, homes_root):
    home = new_home(cache=homes_root / "cache-with-llamacpp")
    home.environment |= require_llamacpp_env()
    home.start()
    home.exo("place", "smollm2", "--engine", "llamacpp", "--context", 256).ok()
    prompt = "The quick brown fox jumps over the lazy dog near the old river bank. " * 3 + "The quick"
    request = {"messages": [{"role": "user", "content": prompt}], "sampling": {"temperature": 0, "max_tokens": 30}}
    usage = home.call("chat", raw=True, deadline_seconds=100, **request)["item"]["usage"]
    assert 0 < usage["accepted_draft_tokens"] <= usage["draft_tokens"]


@pytest.mark.slow
def test_mtp_is_placed_and_measured_or_refused(new_home, tmp_path):
    home = new_home()
    home.start()
    home.exo("place", write_tiny_model(tmp_path / "dense", "llama"), "--draft", "mtp").failed(9, "mtp supports")
    refusal = home.exo("place", write_tiny_model(tmp_path / "plain", "qwen3_5"), "--draft", "mtp", seconds=200)
    assert (refusal.code, "plain has no MTP weights" in refusal.err) == (7, True), refusal.err
    model = write_mtp_model(tmp_path / "headed", "qwen3_5")
    assert home.exo("place", model, "--draft", "mtp", "-o", "json", seconds=200).ok().item["draft"] == "mtp"
    *_, plain, drafted = home.exo("bench", model, "--concurrency", 1, "--runs", 1, "-o", "json", seconds=200).ok().items
    assert (plain["draft_tokens"], drafted["test"], drafted["draft"]) == (0, "prose", "mtp")
    assert drafted["draft_tokens"] > 0
