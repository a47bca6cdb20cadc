"""Atomic writes, file locks and create-once under concurrency."""

import fcntl
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from exo_cli.engine.store.files import import_model_files
from exo_cli.engine.system.filesystem.files import (
    atomic_write,
    clean_up_partial,
    create_once,
    exclusive_lock,
    lock_target,
    open_private,
)
from tests.support.fake_hub import write_stub_model


@pytest.mark.parametrize(("create", "mode"), [(Path.mkdir, 0o700), (Path.touch, 0o600)])
def test_converted_or_imported_weights_are_owner_only(tmp_path, create, mode):
    assert create_once(tmp_path / "m", create).stat().st_mode & 0o777 == mode


def test_file_system_without_modes_takes_outputs_and_imports(tmp_path, monkeypatch):
    def refuse(*_arguments, **_options):
        raise PermissionError

    (tmp_path / "out").touch()
    (tmp_path / "out").chmod(0o777)
    monkeypatch.setattr(os, "fchmod", refuse)
    monkeypatch.setattr(Path, "chmod", refuse)
    with open_private(tmp_path / "out", "w") as file:
        assert file.write(b"a") == 1
    import_model_files(write_stub_model(tmp_path / "source"), tmp_path / "m", lambda *_: None)
    assert (tmp_path / "m/config.json").exists()


def test_create_once_runs_once_and_removes_lock(tmp_path):
    created = []

    def make(temporary):
        created.append(temporary)
        temporary.mkdir()

    with ThreadPoolExecutor(4) as pool:
        assert set(pool.map(lambda _: create_once(tmp_path / "m", make), range(8))) == {tmp_path / "m"}
    assert len(created) == 1
    assert [path.name for path in tmp_path.iterdir()] == ["m"]


@pytest.mark.long
def test_lock_stays_exclusive_when_lock_file_is_deleted(tmp_path):
    holders, max_holders = 0, 0

    def contend(_number):
        nonlocal holders, max_holders
        for _ in range(30):
            with lock_target(tmp_path / "m", "w", fcntl.LOCK_EX):
                holders += 1
                max_holders = max(max_holders, holders)
                (tmp_path / "work").touch()  # lets the others run
                holders -= 1

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(contend, range(8)))
    assert max_holders == 1
    assert not (tmp_path / ".m.lock").exists()


def test_cleanup_removes_partial_files_unless_locked(tmp_path):
    (temporary := tmp_path / ".m.draft-x").mkdir()
    with lock_target(tmp_path / "m", "w", fcntl.LOCK_EX):
        clean_up_partial(tmp_path / "m")
        assert temporary.exists()
    (tmp_path / ".m.lock").touch()
    clean_up_partial(tmp_path / "m")
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(("overwrite", "expected"), [(True, b"second"), (False, b"first")])
def test_atomic_write_replaces_only_with_overwrite(tmp_path, overwrite, expected):
    path = tmp_path / "file"
    (tmp_path / "file.tmp").write_text("left by a crash")
    for data in (b"first", b"second"):
        atomic_write(path, data, mode=0o600, overwrite=overwrite)
    assert (path.read_bytes(), path.stat().st_mode & 0o777) == (expected, 0o600)
    assert list(tmp_path.glob("file*")) == [path]


def test_failed_atomic_write_removes_the_temporary_file(tmp_path):
    (path := tmp_path / "file").mkdir()
    with pytest.raises(IsADirectoryError):
        atomic_write(path, b"data")
    assert list(tmp_path.glob("file*")) == [path]


def test_lock_is_private_and_creates_no_folder(tmp_path):
    with exclusive_lock(tmp_path / "lock"):
        assert (tmp_path / "lock").stat().st_mode & 0o777 == 0o600
    with pytest.raises(FileNotFoundError), exclusive_lock(tmp_path / "removed/lock"):
        pass
    assert not (tmp_path / "removed").exists()


def test_lock_and_a_plain_flock_exclude_each_other(tmp_path):
    with (tmp_path / "lock").open("w") as file:
        with exclusive_lock(tmp_path / "lock"), pytest.raises(BlockingIOError):
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        with pytest.raises(BlockingIOError), exclusive_lock(tmp_path / "lock"):
            pass


def test_exclusive_lock_rejects_a_second_holder_until_released(tmp_path):
    for _ in range(2):
        with exclusive_lock(tmp_path / "lock"), pytest.raises(BlockingIOError), exclusive_lock(tmp_path / "lock"):
            pass
