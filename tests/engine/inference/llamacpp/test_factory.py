"""A build that is too old for a catalog model fails before the download."""

from types import SimpleNamespace

import pytest

from exo_cli.engine.core.failure_causes import NEEDS_NEWER_LLAMACPP
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.llamacpp.factory import create_engine
from exo_cli.engine.store.catalogue import load_catalog
from tests.support.fake_llama_rpc import write_dated_program


def test_build_that_predates_the_pre_tokenizer_is_refused(tmp_path, monkeypatch):
    monkeypatch.setenv("EXO_LLAMA_SERVER", str(write_dated_program(tmp_path, 12651)))
    instance = SimpleNamespace(model_card=load_catalog()["qwen4-35b-a3b"].gguf_card)
    with pytest.raises(EngineError, match=f"newer than this build; {NEEDS_NEWER_LLAMACPP}"):
        create_engine(SimpleNamespace(instance=instance, shard=SimpleNamespace(rank=0)), "")
