"""Running a model that exo 0.1.0 may have corrupted on import."""

import json

import pytest

from tests.commands.test_gguf_imports import LEGACY_CONFIG
from tests.support.tiny_architectures import write_tiny_model

pytestmark = pytest.mark.long


def test_place_and_chat_warn_about_a_suspect_import(new_home):
    home, config = new_home(), LEGACY_CONFIG | {"vocab_size": 256, "max_position_embeddings": 512}
    folder = write_tiny_model(home.path / "models/old", "llama", narrow=True, dtype="float16", head_dim=32, **config)
    (folder / "config.json").write_text(json.dumps(config))
    home.start()
    for command in (("place", "old", "--dry-run"), ("place", "old"), ("chat", "hi", "--max-tokens", 1)):
        assert home.exo(*command).ok().err.count("warning: old may be corrupt") == 1
