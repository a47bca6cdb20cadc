"""Making a thing once: one maker at a time, however many want it, and no lock that stays."""

import fcntl
from concurrent.futures import ThreadPoolExecutor

from exo_cli.engine.system.files import _locked, cleared, made_once


def test_it_is_made_once_and_no_lock_stays(tmp_path):
    made = []

    def make(draft):
        made.append(draft)
        draft.mkdir()

    with ThreadPoolExecutor(4) as pool:
        assert set(pool.map(lambda _: made_once(tmp_path / "m", make), range(8))) == {tmp_path / "m"}
    assert len(made) == 1
    assert [path.name for path in tmp_path.iterdir()] == ["m"]


def test_a_lock_whose_file_was_deleted_keeps_somebody_out_all_the_same(tmp_path):
    inside, most = 0, 0

    def work(_number):
        nonlocal inside, most
        for _ in range(30):
            with _locked(tmp_path / "m", "w", fcntl.LOCK_EX):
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
    with _locked(tmp_path / "m", "w", fcntl.LOCK_EX):
        cleared(tmp_path / "m")
        assert draft.exists()
    (tmp_path / ".m.lock").touch()
    cleared(tmp_path / "m")
    assert list(tmp_path.iterdir()) == []
