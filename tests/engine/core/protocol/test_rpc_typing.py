"""A misspelt RPC key fails mypy."""

import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[4]
PROGRAM = """
from exo_cli.engine.client import Client
from exo_cli.engine.core.protocol import rpc

def correct(client: Client) -> list[str]:
    node = client.call(rpc.node(node_id="desk"))["item"]
    return [node["name"], node.get("state", ""), *(event["text"] for event in client.stream(rpc.node_logs()))]

def misspelt(client: Client) -> rpc.ItemResult[rpc.Node]:
    client.call(rpc.node(typo="desk"))
    client.call(rpc.node(), typo="desk")
    client.call(rpc.node())["item"]["typo"]
    client.call(rpc.node())["item"].get("typo")
    next(client.stream(rpc.node_logs())).get("typo")
    return {"item": {"node_id": "n", "name": "desk", "typo": 1}}
"""


@pytest.mark.long
def test_every_misspelt_key_is_an_error(tmp_path):
    plugins = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["mypy"]["plugins"]
    own_plugins = ",".join(str(ROOT / plugin) for plugin in plugins if plugin.endswith(".py"))
    (config := tmp_path / "mypy.ini").write_text(f"[mypy]\nfollow_imports = skip\nplugins = {own_plugins}\n")
    (program := tmp_path / "program.py").write_text(PROGRAM)
    # Following imports would analyze pydantic and trio, which takes ten times as long.
    sources = ["exo_cli/engine/client/__init__.py", *map(str, ROOT.glob("exo_cli/engine/core/protocol/rpc/*.py"))]
    command = [sys.executable, "-m", "mypy", "--config-file", config, "--cache-dir=/dev/null", program, *sources]
    output = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False).stdout
    rejected = {int(number) for number in re.findall(r"program\.py:(\d+): error", output)}
    assert rejected == {number for number, line in enumerate(PROGRAM.split("\n"), 1) if "typo" in line}, output
