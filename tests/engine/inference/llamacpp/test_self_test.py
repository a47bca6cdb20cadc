"""The llama.cpp trials of the self-test, with a "GPU" that is the CPU, sound or broken."""

import pytest

from exo_cli.engine.inference.llamacpp import self_test
from tests.engine.inference.llamacpp_env import require_llamacpp_env
from tests.support.fake_gpus import write_program

pytestmark = [pytest.mark.long, pytest.mark.system]

WRAPPER = """#!/bin/sh
unset MTMD_BACKEND_DEVICE
for argument; do
    shift
    case $argument in
    Sound0) set -- "$@" none; rounding="--cache-type-k q8_0 --cache-type-v q8_0 --no-repack" ;;
    Broken0) set -- "$@" none --rope-freq-base 5000 ;;
    Misrouted0) set -- "$@" none --override-kv llama.expert_used_count=int:1 ;;
    *) set -- "$@" "$argument" ;;
    esac
done
exec {program} "$@" $rounding
"""
"""The sound device uses other kernels than the CPU, and rounds its cache far more coarsely than a GPU does."""


def test_wrong_and_missing_devices_fail_their_own_trials(tmp_path, monkeypatch):
    environment = require_llamacpp_env()
    wrapper = write_program(tmp_path / "llama-server", WRAPPER.format(program=environment["EXO_LLAMA_SERVER"]))
    for name, value in (environment | {"EXO_LLAMA_SERVER": str(wrapper)}).items():
        monkeypatch.setenv(name, value)
    monkeypatch.delitem(self_test.MODELS, "gguf-dense")
    devices = {name: name for name in ("Sound0", "Broken0", "Misrouted0", "Missing0")}
    _cpu, sound, *wrong, missing = trials = list(self_test.run_trials(tmp_path, devices))
    assert [trial["status"] for trial in trials] == ["ok", "ok", "failed", "failed", "failed"], trials
    assert 0 < max(sound["errors"].values()) < self_test.LIMIT / 3
    for trial in wrong:
        assert trial["detail"] == "wrong logits: alone, batched"
        assert min(trial["errors"].values()) > 2 * self_test.LIMIT
    assert "Missing0" in missing["detail"]
