"""`Path.exists` is false for a file that cannot be examined. exo must not take such a file for a missing one."""

import pytest

from exo_cli.engine.node.bootstrap import next_incarnation
from exo_cli.engine.store.catalogue import load_catalog
from exo_cli.engine.system.home.cluster_files import archive_cluster_files
from exo_cli.engine.system.home.paths import find_paths, is_missing


def make_inaccessible(path):
    """Make `stat` fail on `path` with a symlink loop, because root ignores modes."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.symlink_to(path.name)
    return path


def test_only_absent_files_are_missing(tmp_path):
    (tmp_path / "file").touch()
    assert is_missing(tmp_path / "absent")
    assert is_missing(tmp_path / "file" / "child")
    assert not is_missing(tmp_path / "file")
    assert not is_missing(make_inaccessible(tmp_path / "loop"))


def test_history_is_not_listed_as_empty(exo):
    make_inaccessible(find_paths().state / "conversations.sqlite")
    assert "error: cannot use" in exo("history").err


def test_log_and_archive_are_not_reported_as_missing(exo, tmp_path):
    make_inaccessible(find_paths().log)
    assert "error: cannot read" in exo("state", "--at", "1").err
    assert "error: cannot read" in exo("engine", "install", "--archive", make_inaccessible(tmp_path / "a.tar.gz")).err


def test_catalog_is_not_ignored_silently(capsys):
    make_inaccessible(find_paths().config / "catalog.json")
    load_catalog.__wrapped__()
    assert "the names in your catalog are unavailable" in capsys.readouterr().err


def test_incarnation_is_not_reset(tmp_path):
    with pytest.raises(OSError, match="symbolic links"):
        next_incarnation(make_inaccessible(tmp_path / "incarnation"), 0)


def test_leaving_a_cluster_does_not_leave_its_log_behind():
    paths = find_paths()
    make_inaccessible(paths.log)
    archive_cluster_files(paths, "old")
    assert not paths.log.is_symlink()
