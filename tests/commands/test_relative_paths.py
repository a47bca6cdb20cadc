"""Model arguments that are relative paths."""

import pytest

from exo_cli.api import normalize_model_name
from exo_cli.engine.system.home.paths import find_paths
from tests.engine.store.test_external_gguf import write_file
from tests.support.fake_hub import write_stub_model


@pytest.fixture(autouse=True)
def _working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("dir/folder", "mine", "smollm2", "imported", find_paths().models / "imported"):
        write_stub_model(tmp_path / name)
    for name in ("dir/x.gguf", "x.gguf", "model/x.gguf", "sha256-ab"):
        write_file(tmp_path / name)
    write_file(tmp_path / "laptop/notes.txt", b"")


@pytest.mark.parametrize(
    "name",
    [
        "dir/x.gguf",
        "dir/folder",
        "x.gguf",
        "mine",
        "mine/",
        ".",
        "model/x.gguf",
        "sha256-ab",
        "dir/typo.gguf",
        "laptop/notes.txt",
        "./smollm2",
    ],
)
def test_path_is_made_absolute(name, tmp_path):
    assert normalize_model_name(name) == str(tmp_path / name)


@pytest.mark.parametrize("name", ["smollm2", "imported", "laptop", "dir/repo", "org/repo.gguf", "", "a\0/b.gguf"])
def test_name_is_unchanged(name):
    assert normalize_model_name(name) == name


def test_new_name_may_equal_a_directory(exo):
    assert exo("models", "import", "mine", "mine").code == 0
    assert exo("models", "rm", "mine").code == 0
