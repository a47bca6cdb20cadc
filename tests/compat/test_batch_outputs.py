"""`exo batch` continues released outputs, whose model answered "released", and repeats none of their rows."""

import shutil
from contextlib import closing

import pytest

from tests.compat.fixtures import V0_5, V0_6, V0_7, V0_8, V0_9, V0_10, read_fixture
from tests.e2e.cluster import Home
from tests.support.tables import read_table

pytestmark = pytest.mark.long
JOBS = [
    pytest.param(release / "batch", name, arguments, id=f"{release.name}-{name}")
    for release in (V0_5, V0_6, V0_7, V0_8, V0_9, V0_10)
    for name, arguments in read_fixture("batch/jobs.json", release).items()
]


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    root = tmp_path_factory.mktemp("compat")
    (root / "script").write_text("token current\n")
    with closing(Home(root / "home", root / "scratch", forks=True)) as home:
        home.start(engine=root / "script")
        home.place("org/tiny", root / "script")
        yield home


def read_cells(path):
    """Return a table's rows as if the release had answered them all, without `record_id`, whose form may change."""
    return [["released" if cell == "current" else cell for cell in row[:-1]] for row in read_table(path)]


@pytest.mark.parametrize(("jobs_dir", "name", "arguments"), JOBS)
@pytest.mark.parametrize(("folder", "n_missing"), [("finished", 0), ("killed", 2)])
@pytest.mark.sweep(12)
def test_only_missing_rows_run(home, tmp_path, monkeypatch, jobs_dir, name, arguments, folder, n_missing):
    out = shutil.copytree(jobs_dir / folder, tmp_path / folder) / name
    journal = out.with_name(f"{name}.jsonl") if out.suffix == ".xlsx" else out
    released = journal.read_bytes().splitlines()
    monkeypatch.chdir(jobs_dir)  # The rows of a folder contain its name as it was typed.
    home.exo("batch", *arguments, "-m", "org/tiny", "--out", out).ok()
    assert set(released) <= set(journal.read_bytes().splitlines())
    assert journal.read_bytes().count(b'"current"') == n_missing
    if out.suffix != ".jsonl":
        assert read_cells(out) == read_cells(jobs_dir / "finished" / name)
