"""A model that cannot be loaded is refused before it is placed, and otherwise fails once."""

import json

import pytest

from tests.support.fake_hub import SKIP_MODEL_CHECK
from tests.support.tiny_architectures import write_tiny_model

pytestmark = pytest.mark.long


def test_unloadable_model_is_refused_or_fails_once(new_home, tmp_path):
    folder = write_tiny_model(tmp_path / "m", "llama")
    config = (folder / "config.json").read_text()
    (folder / "config.json").write_text(json.dumps(json.loads(config) | {"intermediate_size": 96}))
    home = new_home()
    home.start()
    for options in ((), ("--dry-run",)):
        home.exo("place", folder, *options).failed(12, "do not match its config.json")
    assert home.call("instances")["items"] == []
    home.stop()

    home.environment |= SKIP_MODEL_CHECK
    home.start()
    result = home.exo("place", folder)
    result.failed(7, "do not match its config.json")
    assert "hint: exo delete" in result.err
    statuses = [record["event"].get("runner_status", {}) for record in home.records()]
    assert [status.get("is_permanent") for status in statuses if status.get("type") == "RunnerFailed"] == [True]
    (folder / "config.json").write_text(config)
    [instance] = home.call("instances")["items"]
    home.exo("runners", "restart", instance["instance_id"]).ok()
    home.exo("chat", "hello", "--logit-bias", "97=100", "--max-tokens", 2).ok()
