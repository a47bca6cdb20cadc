"""`--kv-bits` from the command line to the runner."""

import pytest

from tests.support.tiny_architectures import write_tiny_model

pytestmark = pytest.mark.long


def test_kv_bits_in_place_presets_and_placement_files(new_home, tmp_path):
    model, latent = (write_tiny_model(tmp_path / name, name) for name in ("llama", "deepseek_v3"))
    home = new_home()
    home.start()
    for argv in (("place", latent), ("models", "add", "small", "--from", latent)):
        refusal = home.exo(*argv, "--kv-bits", 8)
        assert (refusal.code, "cannot be quantized" in refusal.err) == (9, True), refusal.err
    plain, quantized = (home.call("place", model=str(model), kv_bits=bits, dry_run=True)["item"] for bits in (None, 4))
    assert quantized["needed_bytes"] < plain["needed_bytes"]
    assert quantized["request"]["kv_bits"] == 4

    home.exo("models", "add", "small", "--from", model, "--kv-bits", 4).ok()
    assert home.exo("place", "small", "-o", "json", seconds=200).ok().item["kv_bits"] == 4
    home.exo("chat", "-m", "small", "--max-tokens", 2, "--logit-bias", "97=100", "hello").ok()

    file = tmp_path / "models.toml"
    for bits, actions in ((4, ["unchanged"]), (8, ["created", "deleted"])):
        file.write_text(f'[models."{model}"]\nkv-bits = {bits}\n')
        changes = home.exo("apply", "-f", file, "-o", "json", seconds=200).ok().items
        assert [change["action"] for change in changes] == actions
    assert [item["kv_bits"] for item in home.call("instances")["items"]] == [8]
