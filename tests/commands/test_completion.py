"""Tests for `exo completion install`."""

import os
import subprocess

import pytest

from exo_cli.commands.completion import SHELL_SCRIPTS, Shell
from tests.support.shells import COMPLETIONS
from tests.support.system_requirements import require_programs


@pytest.fixture
def data_home(tmp_path, monkeypatch):
    """Set XDG_DATA_HOME to a path that needs shell quoting."""
    folder = tmp_path / "it's mine"
    monkeypatch.setenv("XDG_DATA_HOME", str(folder))
    return folder


@pytest.mark.parametrize("shell", Shell)
def test_install_writes_only_the_completion_script(exo, data_home, shell):
    outcome = exo("completion", "install", "--shell", shell)
    name, relative_path, line = SHELL_SCRIPTS[shell]
    assert outcome.code == 0
    assert [path for path in data_home.rglob("*") if path.is_file()] == [data_home / relative_path]
    assert (data_home / relative_path).read_text() == (COMPLETIONS / name).read_text()
    assert f"wrote {data_home / relative_path}\n" in outcome.err
    assert outcome.out.count("\n") == bool(line)


@pytest.mark.parametrize("is_link", [False, True])
def test_install_replaces_only_its_own_script(exo, data_home, is_link):
    assert exo("completion", "install", "bash").code == exo("completion", "install", "bash").code == 0
    path = data_home / SHELL_SCRIPTS[Shell.BASH][1]
    if is_link:
        path.symlink_to(path.rename(data_home / "dotfile"))
    path.write_text("# another program named exo")
    assert (exo("completion", "install", "bash").code, path.read_text()) == (2, "# another program named exo")


def test_install_detects_shell_from_environment(exo, home, monkeypatch):
    monkeypatch.setenv("SHELL", "/opt/bin/fish")
    monkeypatch.setenv("XDG_DATA_HOME", "relative/paths/are/ignored")
    exo("completion", "install")
    assert (home.parent / ".local/share/fish/vendor_completions.d/exo.fish").is_file()
    monkeypatch.setenv("SHELL", "/bin/tcsh")
    outcome = exo("completion", "install")
    assert (outcome.code, outcome.out) == (2, "")
    assert outcome.err == "error: 'tcsh' is not one of bash, zsh, fish\nhint: exo completion install --shell bash\n"


def test_install_fails_when_directory_is_unwritable(exo, data_home):
    data_home.write_text("a file where a folder should be")
    outcome = exo("completion", "install", "--shell", "zsh")
    assert outcome.code == 1
    assert outcome.err.endswith("hint: exo completion zsh\n")


@pytest.mark.system
@pytest.mark.parametrize(
    ("shell", "options", "probe"),
    [
        ("bash", ["--norc"], "complete -p exo"),
        ("zsh", ["-f"], "print $_comps[exo]"),
        ("fish", [], "complete -C 'exo pla'"),
    ],
)
def test_printed_setup_line_enables_completion(exo, data_home, program_path, shell, options, probe):
    require_programs(shell)
    line = exo("completion", "install", "--shell", shell).out
    environment = {**os.environ, "PATH": f"{program_path.parent}:/usr/bin:/bin"}
    completed = subprocess.run(
        [shell, *options, "-c", line + probe], env=environment, capture_output=True, text=True, check=True
    )
    assert ("place" if shell == "fish" else "_exo") in completed.stdout
    assert completed.stderr == ""
