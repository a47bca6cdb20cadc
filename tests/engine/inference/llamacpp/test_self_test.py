"""The llama.cpp trials of the self-test, with a "GPU" that is the CPU, sound or broken."""

import pytest

from exo_cli.engine.inference.llamacpp import self_test
from tests.engine.inference.llamacpp_env import require_llamacpp_env
from tests.support.fake_gpus import write_program

pytestmark = [pytest.mark.long, pytest.mark.system]

WRAPPER = """#!/bin/sh
for argument; do
    shift
    case $argument in
    Sound0) set -- "$@" none ;;
    Broken0) set -- "$@" none --rope-freq-base 5000 ;;
    *) set -- "$@" "$argument" ;;
    esac
done
exec {program} "$@"
"""


def test_wrong_and_missing_devices_fail_their_own_trials(tmp_path, monkeypatch):
    environment = require_llamacpp_env()
    wrapper = write_program(tmp_path / "llama-server", WRAPPER.format(program=environment["EXO_LLAMA_SERVER"]))
    for name, value in (environment | {"EXO_LLAMA_SERVER": str(wrapper)}).items():
        monkeypatch.setenv(name, value)
    monkeypatch.delitem(self_test.MODELS, "gguf-dense")
    cpu, sound, broken, missing = self_test.run_trials(tmp_path, {"a": "Sound0", "b": "Broken0", "c": "Missing0"})
    assert [trial["status"] for trial in (cpu, sound, broken, missing)] == ["ok", "ok", "failed", "failed"]
    assert broken["detail"] == "wrong logits: alone, batched"
    assert "Missing0" in missing["detail"]
