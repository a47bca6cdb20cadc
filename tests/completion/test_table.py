"""The command table is generated on first use, and again whenever its cache cannot be trusted."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.long


@pytest.fixture
def installation(tmp_path):
    for package in ("exo_cli", "exo_serve"):
        shutil.copytree(Path(__file__).parents[2] / package, tmp_path / package)
    shutil.rmtree(tmp_path / "exo_cli/completion/__pycache__", ignore_errors=True)
    for extra in ("starlette", "hypercorn", "mlx"):
        (tmp_path / f"{extra}.py").write_text("raise ImportError('the table must need no extra')")
    return tmp_path


def run(installation, *argv):
    command = [sys.executable, "-m", "exo_cli", *argv]
    return subprocess.run(command, cwd=installation, capture_output=True, text=True, check=False)


def complete(installation):
    return run(installation, "__complete", "bash", "exo delete --ig").stdout.split()[0]


def test_table_is_reused_until_a_source_changes(installation):
    assert complete(installation) == "--ignore-not-found"
    [cache] = installation.glob("exo_cli/completion/__pycache__/commands.*")
    written_at = cache.stat().st_mtime_ns
    assert complete(installation) == "--ignore-not-found"
    assert cache.stat().st_mtime_ns == written_at

    source = installation / "exo_cli/commands/delete.py"
    source.write_text(source.read_text().replace("--ignore-not-found", "--ignore-absent"))
    assert complete(installation) == "--ignore-absent"


def test_unwritable_installation_uses_the_home_and_repairs_a_damaged_cache(installation, home):
    (installation / "exo_cli/completion/__pycache__").touch()  # Unlike permissions, this stops root too.
    assert complete(installation) == "--ignore-not-found"
    [cache] = home.glob("cache/commands.*")
    cache.write_bytes(cache.read_bytes()[:1000])
    assert complete(installation) == "--ignore-not-found"
    assert cache.stat().st_size > 1000


def test_failed_generation_is_reported_and_hides_no_other_error(installation):
    (installation / "exo_cli/command_table.py").write_text("import absent_package")
    assert "error: cannot load exo's commands: ModuleNotFoundError" in run(installation, "ls").stderr
    assert run(installation, "node", "list").returncode == 5
