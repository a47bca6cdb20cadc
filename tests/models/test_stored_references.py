"""A stored output of a reference program is reused only for the same inputs."""

import pytest

from tests.models import model_cache
from tests.models.model_cache import run_reference

pytestmark = pytest.mark.long


@pytest.fixture(autouse=True)
def empty_store(tmp_path, monkeypatch):
    monkeypatch.setattr(model_cache, "REFERENCES_DIR", tmp_path / "references")


def test_reference_runs_again_only_when_an_input_changes(tmp_path, monkeypatch):
    calls = []

    def count_calls(*arguments):
        calls.append(arguments)
        return len(calls)

    def run(folder_name, weights, prompt, version):
        (folder := tmp_path / folder_name).mkdir(exist_ok=True)
        (folder / "weights").write_text(weights)
        return run_reference(count_calls, folder, prompt, versions=version)

    assert run("a", "1", (7,), "v1") == run("b", "1", (7,), "v1") == 1
    assert run("a", "2", (7,), "v1") == 2
    assert run("a", "1", (8,), "v1") == 3
    assert run("a", "1", (7,), "v2") == 4
    monkeypatch.setattr(model_cache, "describe_cpu", lambda: "another")
    assert run("a", "1", (7,), "v1") == 5


def test_failed_run_stores_nothing():
    divisors = [0, 2]

    def divide():
        return 8 / divisors.pop(0)

    with pytest.raises(ZeroDivisionError):
        run_reference(divide, versions=())
    assert run_reference(divide, versions=()) == 4
