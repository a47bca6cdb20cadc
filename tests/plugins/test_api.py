"""`exo_cli.api` is all that a plugin imports, and loads only what the plugin uses."""

import ast
import re
import subprocess
import sys
from pathlib import Path

import pytest

from exo_cli import api
from tests.support.packages import CHECKOUT

GUIDE = (CHECKOUT / "docs/guides/plugins.md").read_text()
EXAMPLES = sorted(folder.parent.name for folder in CHECKOUT.glob("examples/*/pyproject.toml"))


@pytest.mark.parametrize("name", EXAMPLES)
def test_example_imports_only_the_api(name):
    source = "".join(path.read_text() for path in CHECKOUT.glob(f"examples/{name}/**/*.py"))
    imports = set(re.findall(r"(?:from|import) (exo_\S+)", source))
    assert {module for module in imports if module.partition(".")[0] != name.replace("-", "_")} == {"exo_cli.api"}


def test_guide_names_only_the_api():
    assert set(re.findall(r"exo_cli[\w.]*\w", GUIDE)) == {"exo_cli.api"}
    assert set(re.findall(r"`([A-Z][a-z]\w+)[`.(]", GUIDE)) <= set(api.__all__)


def test_every_name_loads():
    assert [name for name in api.__all__ if not hasattr(api, name)] == []
    with pytest.raises(ImportError, match="cannot import name 'missing'"):
        from exo_cli.api import missing  # noqa: F401


def test_type_checkers_see_the_same_names():
    nodes = ast.walk(ast.parse(Path(api.__file__).read_text()))
    imports = [node for node in nodes if isinstance(node, ast.ImportFrom)]
    assert {alias.name: node.module for node in imports for alias in node.names if alias.asname} == api._MODULE_BY_NAME


def test_internal_imports_that_the_manual_of_0_7_showed():
    from exo_cli.engine.core.chunks import Usage
    from exo_cli.engine.core.tasks import ChatParams, GenerationParams
    from exo_cli.engine.inference import Engine

    assert (Usage, Engine) == (api.Usage, api.Engine)
    assert (ChatParams, GenerationParams) == (api.ChatParams, api.GenerationParams)


@pytest.mark.long
def test_runner_with_an_engine_plugin_loads_no_terminal_ui():
    code = "import sys, exo_cli.engine.runner.child, exo_echo; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-B", "-c", code], cwd=CHECKOUT / "examples/exo-echo", text=True)
    assert {"exo_cli.api", "exo_cli.engine.inference"} <= set(modules.split())
    assert {"exo_cli.ui", "rich", "typer"}.isdisjoint(modules.split())
