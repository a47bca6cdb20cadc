"""Making a thing once: one maker at a time, however many want it, and no lock that stays."""

import fcntl
from concurrent.futures import ThreadPoolExecutor

import pytest

from exo_cli.engine.system.files import _lock_target, atomic_write, clean_up_partial, create_once, exclusive_lock


def test_it_is_made_once_and_no_lock_stays(tmp_path):
    made = []

    def make(draft):
        made.append(draft)
        draft.mkdir()

    with ThreadPoolExecutor(4) as pool:
        assert set(pool.map(lambda _: create_once(tmp_path / "m", make), range(8))) == {tmp_path / "m"}
    assert len(made) == 1
    assert [path.name for path in tmp_path.iterdir()] == ["m"]


def test_a_lock_whose_file_was_deleted_keeps_somebody_out_all_the_same(tmp_path):
    inside, most = 0, 0

    def work(_number):
        nonlocal inside, most
        for _ in range(30):
            with _lock_target(tmp_path / "m", "w", fcntl.LOCK_EX):
                inside += 1
                most = max(most, inside)
                (tmp_path / "work").touch()  # lets the others run
                inside -= 1

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(work, range(8)))
    assert most == 1
    assert not (tmp_path / ".m.lock").exists()


def test_what_somebody_left_goes_unless_somebody_works_on_it(tmp_path):
    (draft := tmp_path / ".m.draft-x").mkdir()
    with _lock_target(tmp_path / "m", "w", fcntl.LOCK_EX):
        clean_up_partial(tmp_path / "m")
        assert draft.exists()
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


def test_exclusive_lock_rejects_a_second_holder_until_released(tmp_path):
    for _ in range(2):
        with exclusive_lock(tmp_path / "lock"), pytest.raises(BlockingIOError), exclusive_lock(tmp_path / "lock"):
            pass
