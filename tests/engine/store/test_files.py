"""Atomic import of model files from another program's directory."""

import pytest

from exo_cli.engine.core.errors import BadDataError
from exo_cli.engine.store import files as store_files
from tests.engine.store.test_locations import a_model, in_the_hub_s_cache
from tests.support.fake_hub import LARGE, NEEDED


def nobody(_here, _total):
    pass


def files(folder):
    return {file.name: file.read_bytes() for file in folder.iterdir()}


@pytest.fixture
def source(tmp_path):
    return a_model(tmp_path / "other/tiny", **{"evil.py": b"raise SystemExit", "notes.md": b"#"})


def test_import_hard_links_required_files(tmp_path, source):
    store_files.import_model_files(source, tmp_path / "models/tiny", nobody)
    assert files(tmp_path / "models/tiny") == NEEDED
    assert (tmp_path / "models/tiny" / LARGE).samefile(source / LARGE)


def test_import_resolves_symlinks(tmp_path):
    store_files.import_model_files(in_the_hub_s_cache(tmp_path), tmp_path / "models/tiny", nobody)
    assert files(tmp_path / "models/tiny") == NEEDED
    assert not any(file.is_symlink() for file in (tmp_path / "models/tiny").iterdir())


def test_copy_fallback_works_in_chunks(tmp_path, source, monkeypatch):
    monkeypatch.setattr(store_files, "_CHUNK_BYTES", 1 << 19)
    assert len(list(store_files._copy_chunks(source / LARGE, tmp_path / "copy"))) == 3
    assert (tmp_path / "copy").read_bytes() == NEEDED[LARGE]


def test_interrupted_import_leaves_no_files(tmp_path, source):
    def gone(_here, _total):
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        store_files.import_model_files(source, tmp_path / "models/tiny", gone)
    assert list((tmp_path / "models").iterdir()) == []


def test_import_fails_if_source_changes(tmp_path, source):
    def change(_here, _total):
        (source / LARGE).write_bytes(b"x" * 100)

    with pytest.raises(BadDataError, match=LARGE):
        store_files.import_model_files(source, tmp_path / "models/tiny", change)
    assert not (tmp_path / "models/tiny").exists()
