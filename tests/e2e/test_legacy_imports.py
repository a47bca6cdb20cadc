"""Running a model that exo 0.1.0 may have corrupted on import."""

import json

import pytest

from tests.commands.test_gguf_imports import LEGACY_CONFIG
from tests.support.fake_hub import SKIP_MODEL_CHECK
from tests.support.tiny_architectures import write_tiny_model

pytestmark = pytest.mark.long


def test_suspect_import_runs_only_without_the_model_check(new_home):
    home, config = new_home(), LEGACY_CONFIG | {"vocab_size": 256, "max_position_embeddings": 512}
    folder = write_tiny_model(home.path / "models/old", "llama", narrow=True, dtype="float16", head_dim=32, **config)
    (folder / "config.json").write_text(json.dumps(config))
    chat = ("chat", "-m", "old", "hi", "--logit-bias", "97=100", "--max-tokens", 1)
    home.start()
    for command in (("place", "old", "--dry-run"), ("place", "old"), chat):
        outcome = home.exo(*command)
        assert (outcome.code, "error: old may be corrupt" in outcome.err) == (12, True)
    home.exo("node", "stop").ok()
    home.exo(*chat, **SKIP_MODEL_CHECK).ok()
