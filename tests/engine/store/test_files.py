"""Atomic import of model files from another program's directory."""

import pytest

from exo_cli.engine.core.errors import BadDataError
from exo_cli.engine.store import files as store_files
from tests.engine.store.test_locations import write_hub_snapshot
from tests.support.fake_hub import REQUIRED_FILES, WEIGHTS_FILE, write_stub_model


def ignore_progress(_done, _total):
    pass


def read_files(folder):
    return {file.name: file.read_bytes() for file in folder.glob("[!.]*")}


@pytest.fixture
def source(tmp_path):
    return write_stub_model(tmp_path / "other/tiny", **{"evil.py": b"raise SystemExit", "notes.md": b"#"})


def test_import_copies_required_files(tmp_path, source):
    store_files.import_model_files(source, tmp_path / "models/tiny", ignore_progress)
    assert read_files(tmp_path / "models/tiny") == REQUIRED_FILES
    (source / WEIGHTS_FILE).write_bytes(b"retrained")
    assert read_files(tmp_path / "models/tiny") == REQUIRED_FILES


def test_import_of_private_weights_is_private(tmp_path, source):
    (source / WEIGHTS_FILE).chmod(0o600)
    store_files.import_model_files(source, tmp_path / "models/tiny", ignore_progress)
    assert (tmp_path / "models/tiny" / WEIGHTS_FILE).stat().st_mode & 0o777 == 0o600


def test_import_resolves_symlinks(tmp_path):
    store_files.import_model_files(write_hub_snapshot(tmp_path), tmp_path / "models/tiny", ignore_progress)
    assert read_files(tmp_path / "models/tiny") == REQUIRED_FILES
    assert not any(file.is_symlink() for file in (tmp_path / "models/tiny").iterdir())


def test_copy_fallback_works_in_chunks(tmp_path, source, monkeypatch):
    monkeypatch.setattr(store_files, "_CHUNK_BYTES", 1 << 19)
    assert len(list(store_files._import_file(source / WEIGHTS_FILE, tmp_path / "copy"))) == 3
    assert (tmp_path / "copy").read_bytes() == REQUIRED_FILES[WEIGHTS_FILE]


def test_interrupted_import_leaves_no_files(tmp_path, source):
    def interrupt(_done, _total):
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        store_files.import_model_files(source, tmp_path / "models/tiny", interrupt)
    assert list((tmp_path / "models").iterdir()) == []


def test_import_fails_if_source_changes(tmp_path, source):
    def modify_source(_done, _total):
        (source / WEIGHTS_FILE).write_bytes(b"x" * 100)

    with pytest.raises(BadDataError, match=WEIGHTS_FILE):
        store_files.import_model_files(source, tmp_path / "models/tiny", modify_source)
    assert not (tmp_path / "models/tiny").exists()
