"""What pip puts beside the program: the manual where `man` finds it, and the example of a plugin as a command."""

import os
import re
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from tests.support.fake_rpc_server import result
from tests.support.system_requirements import needs

CHECKOUT = Path(__file__).parents[1]
EXAMPLE = CHECKOUT / "examples" / "exo-where"
PAGE = (CHECKOUT / "docs" / "plugins.md").read_text()


def install(project, folder, *where):
    """Build a project's wheel, and install it without what it needs."""
    build = [sys.executable, "-m", "hatchling", "build", "--target", "wheel", "--directory", folder]
    subprocess.run(build, cwd=project, check=True, capture_output=True)
    command = ["sh", CHECKOUT / "tools/uv.sh", "pip", "install", "--quiet", "--no-cache", "--no-deps", *where]
    subprocess.run([*command, *folder.glob("*.whl")], check=True)


@pytest.fixture(scope="module")
def environment(tmp_path_factory):
    """A virtual environment with our wheel alone."""
    needs("man")
    folder = tmp_path_factory.mktemp("installed")
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", folder / "venv"], check=True)
    install(CHECKOUT, folder, "--python", folder / "venv/bin/python")
    return folder / "venv"


@pytest.mark.system
@pytest.mark.parametrize("page", ["exo", "exo-replay", "exo-exit-codes"])
def test_man_finds_the_pages_of_an_environment(environment, page):
    variables = {"PATH": f"{environment}/bin:/usr/bin:/bin", "MANWIDTH": "120", "LC_ALL": "C.UTF-8"}
    where = subprocess.run(["man", "-w", page], env=variables, capture_output=True, text=True, check=True).stdout
    assert where.startswith(f"{environment}/share/man/")
    shown = subprocess.run(["man", page], env=variables, capture_output=True, text=True, check=True).stdout
    assert f"{page} - " in shown


@pytest.mark.system
def test_an_environment_has_the_completions(environment):
    """The libraries come from ours, which has no exo_cli among them: it runs from the checkout."""
    libraries = {"PYTHONPATH": sysconfig.get_path("purelib")}
    command = [environment / "bin/python", "-P", "-m", "exo_cli", "completion", "fish"]
    done = subprocess.run(command, env=libraries, cwd=environment, capture_output=True, text=True, check=True)
    assert done.stdout == (CHECKOUT / "completions/exo.fish").read_text()


def test_the_example_is_a_command_once_it_is_installed(program, node, tmp_path):
    install(EXAMPLE, tmp_path, "--python", sys.executable, "--target", tmp_path / "site")
    items = [{"node_id": "n-a", "model": "org/Qwen3-4B-4bit"}, {"node_id": "n-b\x1b", "model": None}]
    node(runners=result({"revision": 1, "items": items}))
    site = {"PYTHONPATH": str(tmp_path / "site")}
    assert program("where", "qwen3-4b", **site).out == "n-a\n"
    assert re.search(r"^ +where +List the nodes that run a model$", program("--help", **site).out, re.MULTILINE)
    assert program("where", **site).code == 2


def test_the_page_shows_the_example():
    blocks = re.findall(r"```(?:python|toml)\n(.*?)```", PAGE, re.DOTALL)
    assert blocks == [(EXAMPLE / name).read_text() for name in ("exo_where.py", "pyproject.toml")]


@pytest.mark.system
def test_the_program_that_the_page_shows(program, node, tmp_path):
    needs("jq")
    (text,) = re.findall(r"```sh\n(.*?)```", PAGE, re.DOTALL)
    loaded = tmp_path / "exo-loaded"
    loaded.write_text(text)
    loaded.chmod(0o755)
    node(runners=result({"revision": 1, "items": [{"model": "b"}, {"model": "a"}, {"model": "b"}]}))
    path = f"{tmp_path}:{Path(sys.executable).parent}:{os.environ['PATH']}"
    assert program("loaded", PATH=path).out == "a\nb\n"
