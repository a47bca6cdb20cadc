"""Installed wheels: man pages, completion scripts and the example plugin."""

import json
import os
import re
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from tests.support.fake_rpc_server import reply_with
from tests.support.system_requirements import require_programs

CHECKOUT = Path(__file__).parents[1]
EXAMPLE = CHECKOUT / "examples" / "exo-where"
PLUGIN_DOCS = (CHECKOUT / "docs/guides/plugins.md").read_text()


def install(project, directory, *install_args):
    """Build a project's wheel and install it without dependencies."""
    build = [sys.executable, "-m", "hatchling", "build", "--target", "wheel", "--directory", directory]
    subprocess.run(build, cwd=project, check=True, capture_output=True)
    command = ["sh", CHECKOUT / "tools/uv.sh", "pip", "install", "--quiet", "--no-cache", "--no-deps", *install_args]
    subprocess.run([*command, *directory.glob("*.whl")], check=True)


@pytest.fixture(scope="module")
def environment(tmp_path_factory):
    """A virtual environment that contains only the exo-cli wheel."""
    require_programs("man")
    directory = tmp_path_factory.mktemp("installed")
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", directory / "venv"], check=True)
    install(CHECKOUT, directory, "--python", directory / "venv/bin/python")
    return directory / "venv"


@pytest.mark.system
@pytest.mark.parametrize("page", ["exo", "exo-replay", "exo-exit-codes"])
def test_man_finds_installed_pages(environment, page):
    variables = {"PATH": f"{environment}/bin:/usr/bin:/bin", "MANWIDTH": "120", "LC_ALL": "C.UTF-8"}
    location = subprocess.run(["man", "-w", page], env=variables, capture_output=True, text=True, check=True).stdout
    assert location.startswith(f"{environment}/share/man/")
    rendered = subprocess.run(["man", page], env=variables, capture_output=True, text=True, check=True).stdout
    assert f"{page} - " in rendered


@pytest.mark.system
def test_wheel_includes_completion_scripts(environment):
    """Dependencies come from the development site-packages, which holds no copy of exo_cli."""
    libraries = {"PYTHONPATH": sysconfig.get_path("purelib")}
    command = [environment / "bin/python", "-P", "-m", "exo_cli", "completion", "fish"]
    process = subprocess.run(command, env=libraries, cwd=environment, capture_output=True, text=True, check=True)
    assert process.stdout == (CHECKOUT / "completions/exo.fish").read_text()


@pytest.mark.long
def test_installed_example_plugin_adds_command(program, node, tmp_path):
    install(EXAMPLE, tmp_path, "--python", sys.executable, "--target", tmp_path / "site")
    items = [{"node_id": "n-a", "model": "org/Qwen3-4B-4bit"}, {"node_id": "n-b\x1b", "model": None}]
    node(runners=reply_with({"revision": 1, "items": items}))
    site = {"PYTHONPATH": str(tmp_path / "site")}
    assert program("where", "qwen3-4b", **site).out == "NODE  MODEL\nn-a   org/Qwen3-4B-4bit\n"
    document = json.loads(program("where", "qwen3-4b", "-o", "json", **site).out)
    assert document == {"kind": "LocationList", "schema": 1, "revision": 1, "items": items[:1]}
    assert re.search(r"^ +where +List the nodes that run a model$", program("--help", **site).out, re.MULTILINE)
    assert program("where", **site).code == 2


def test_plugin_docs_match_example_source():
    blocks = re.findall(r"```(?:python|toml)\n(.*?)```", PLUGIN_DOCS, re.DOTALL)
    assert blocks[:2] == [(EXAMPLE / name).read_text() for name in ("exo_where.py", "pyproject.toml")]


@pytest.mark.system
def test_documented_shell_plugin_runs(program, node, tmp_path):
    require_programs("jq")
    (text,) = re.findall(r"```sh\n(.*?)```", PLUGIN_DOCS, re.DOTALL)
    plugin_path = tmp_path / "exo-loaded"
    plugin_path.write_text(text)
    plugin_path.chmod(0o755)
    node(runners=reply_with({"revision": 1, "items": [{"model": "b"}, {"model": "a"}, {"model": "b"}]}))
    path = f"{tmp_path}:{Path(sys.executable).parent}:{os.environ['PATH']}"
    assert program("loaded", PATH=path).out == "a\nb\n"
