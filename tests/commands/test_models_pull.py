"""Tests for `exo models pull` and `search` against a fake hub, without a node."""

import json
import signal

import pytest

from tests.e2e.cluster import wait_until
from tests.support.fake_hub import COMMIT, REQUIRED_FILES, SKIP_MODEL_CHECK, WEIGHTS_FILE, FakeHub, serve_hub

pytestmark = pytest.mark.long


def test_interrupted_pull_resumes(home, program, start_program, monkeypatch):
    folder = home / "models/org--tiny"
    partial = folder / f".{WEIGHTS_FILE}.partial"
    with serve_hub(FakeHub(stall_at=300_000)) as hub:
        monkeypatch.setenv("HF_ENDPOINT", hub.url)
        monkeypatch.setenv("EXO_SKIP_MODEL_CHECK", "1")
        process = start_program("models", "pull", "org/tiny")
        wait_until(lambda: partial.exists() and partial.stat().st_size == 300_000, "300 kB")
        process.send_signal(signal.SIGINT)
        out, err = process.communicate(timeout=60)
        assert (process.returncode, out) == (-signal.SIGINT, b"")
        assert err.decode().splitlines()[-1].endswith("exo models pull org/tiny")
        outcome = program("models", "pull", "org/tiny")
        assert (outcome.code, outcome.out) == (0, f"{folder}\n")
        assert hub.requested_ranges() == [None, "bytes=300000-"]
    assert {name: (folder / name).read_bytes() for name in REQUIRED_FILES} == REQUIRED_FILES
    assert program("models", "verify", "org/tiny").code == 0


def test_pinned_revision_gets_its_own_directory(home, program):
    with serve_hub(FakeHub()) as hub:
        outcome = program("models", "pull", "org/tiny", "--revision", COMMIT, HF_ENDPOINT=hub.url, **SKIP_MODEL_CHECK)
    assert (outcome.code, outcome.out) == (0, f"{home / 'models'}/org--tiny@{COMMIT}\n")


def test_model_that_cannot_be_loaded_is_not_downloaded(home, program):
    with serve_hub(FakeHub()) as hub:
        outcome = program("models", "pull", "org/tiny", HF_ENDPOINT=hub.url, timeout=600)
    assert (outcome.code, outcome.out) == (12, "")
    assert "error: org/tiny cannot be loaded: " in outcome.err
    assert not (home / "models/org--tiny").exists()


@pytest.mark.parametrize(("status", "code"), [(401, 4), (403, 4), (404, 3)])
def test_hub_client_error_prints_one_error_without_retrying(home, program, status, code):
    with serve_hub(FakeHub(status=status)) as hub:
        outcome = program("models", "pull", "org/tiny", HF_ENDPOINT=hub.url)
        assert len(hub.requests) == 1
    first, *hints = outcome.err.splitlines()
    assert (outcome.code, outcome.out, first.startswith("error: ")) == (code, "", True)
    assert all(hint.startswith(("hint: ", "      (")) for hint in hints)
    assert not (home / "models").exists()


def test_search_merges_catalog_and_hub_results(program):
    hub_results = [
        {"id": "mlx-community/Qwen3-8B-4bit", "downloads": 9},
        {"id": "org/qwen3-8b-tuned", "downloads": 1},
        {"id": "../etc"},
    ]
    with serve_hub(FakeHub(search_results=hub_results)) as hub:
        outcome = program("models", "search", "qwen3-8b", "-o", "json", HF_ENDPOINT=hub.url)
    items = [(item["name"], item["model"], item["downloads"]) for item in json.loads(outcome.out)["items"]]
    assert items == [
        ("qwen3-8b", "mlx-community/Qwen3-8B-4bit", 9),
        ("qwen3-8b-8bit", "mlx-community/Qwen3-8B-8bit", None),
        (None, "org/qwen3-8b-tuned", 1),
    ]
    assert (outcome.code, outcome.err) == (0, "")


def test_pull_warns_before_it_downloads_to_the_default_directory(home, program):
    with serve_hub(FakeHub()) as hub:
        environment = {"HF_ENDPOINT": hub.url, "EXO_MODELS_DIRS": str(home / "disk/models"), **SKIP_MODEL_CHECK}
        first, second = (program("models", "pull", "org/tiny", **environment) for _ in range(2))
    assert (first.code, first.out) == (0, f"{home}/models/org--tiny\n")
    assert first.err.startswith(f"warning: storing the model in {home}/models, not in EXO_MODELS_DIRS: {home}/disk")
    assert "warning" not in second.err
