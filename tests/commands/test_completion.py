"""`exo completion install`: one file in a folder of the user's, and a line that is printed and written nowhere."""

import os
import subprocess

import pytest

from exo_cli.commands.completion import SHELL_SCRIPTS, Shell
from tests.support.shells import COMPLETIONS
from tests.support.system_requirements import needs


@pytest.fixture
def shares(tmp_path, monkeypatch):
    """Where this user's programs put what belongs to them."""
    folder = tmp_path / "it's mine"
    monkeypatch.setenv("XDG_DATA_HOME", str(folder))
    return folder


@pytest.mark.parametrize("shell", Shell)
def test_it_writes_one_file(exo, shares, shell):
    ended = exo("completion", "install", "--shell", shell)
    name, place, line = SHELL_SCRIPTS[shell]
    assert ended.code == 0
    assert [path for path in shares.rglob("*") if path.is_file()] == [shares / place]
    assert (shares / place).read_text() == (COMPLETIONS / name).read_text()
    assert f"written: {shares / place}\n" in ended.err
    assert ended.out.count("\n") == bool(line)


def test_it_is_for_the_shell_that_one_has(exo, home, monkeypatch):
    monkeypatch.setenv("SHELL", "/opt/bin/fish")
    monkeypatch.setenv("XDG_DATA_HOME", "relative, so it does not count")
    exo("completion", "install")
    assert (home.parent / ".local/share/fish/vendor_completions.d/exo.fish").is_file()
    monkeypatch.setenv("SHELL", "/bin/tcsh")
    ended = exo("completion", "install")
    assert (ended.code, ended.out) == (2, "")
    assert ended.err == "error: 'tcsh' is none of bash, zsh, fish\nhint: exo completion install --shell bash\n"


def test_a_folder_that_cannot_be_written_to_is_an_error(exo, shares):
    shares.write_text("a file where a folder should be")
    ended = exo("completion", "install", "--shell", "zsh")
    assert ended.code == 1
    assert ended.err.endswith("hint: exo completion zsh\n")


@pytest.mark.system
@pytest.mark.parametrize(
    ("shell", "options", "ask"),
    [
        ("bash", ["--norc"], "complete -p exo"),
        ("zsh", ["-f"], "print $_comps[exo]"),
        ("fish", [], "complete -C 'exo pla'"),
    ],
)
def test_the_shell_reads_it_by_that_line(exo, shares, program_path, shell, options, ask):
    needs(shell)
    line = exo("completion", "install", "--shell", shell).out
    environment = {**os.environ, "PATH": f"{program_path.parent}:/usr/bin:/bin"}
    done = subprocess.run(
        [shell, *options, "-c", line + ask], env=environment, capture_output=True, text=True, check=True
    )
    assert ("place" if shell == "fish" else "_exo") in done.stdout
    assert done.stderr == ""
