"""Project conventions that the linters do not enforce, and completeness of the registries."""

import ast
import importlib.util
import re
from pathlib import Path

import pytest

from exo_cli.commands import COMMANDS
from exo_cli.engine.core.placement.engines import ENGINES
from exo_cli.engine.core.strategies import STRATEGIES
from exo_cli.engine.inference import ENGINES as INFERENCE

ROOT = Path(__file__).parent.parent
SOURCE_DIRS = ("exo_cli", "exo_serve", "tests", "tools", "bench")
FILES = sorted(
    path for package in SOURCE_DIRS for path in (ROOT / package).rglob("*.py") if "__pycache__" not in path.parts
)
PACKAGE_FILES = [path for path in FILES if path.is_relative_to(ROOT / "exo_cli")]
TODO_PATTERN = re.compile(r"\b(FIXME|XXX|TODO)\b|#.*\b[Hh]ack(s|y|ish)?\b")
MAY_PRINT = {"exo_cli/ui/console.py"}


def relative_path(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


@pytest.fixture(scope="module")
def trees():
    return {path: ast.parse(path.read_text()) for path in FILES}


def test_source_has_no_todo_markers():
    violations = [
        f"{relative_path(path)}:{number}: {line.strip()}"
        for path in FILES
        if path != Path(__file__)
        for number, line in enumerate(path.read_text().splitlines(), 1)
        if TODO_PATTERN.search(line)
    ]
    assert not violations


def test_only_the_console_prints(trees):
    violations = [
        f"{relative_path(path)}:{node.lineno}"
        for path in PACKAGE_FILES
        if relative_path(path) not in MAY_PRINT
        for node in ast.walk(trees[path])
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id == "print"
    ]
    assert not violations


def test_imports_are_absolute(trees):
    violations = [
        f"{relative_path(path)}:{node.lineno}"
        for path in FILES
        for node in ast.walk(trees[path])
        if isinstance(node, ast.ImportFrom) and node.level
    ]
    assert not violations


def test_every_module_has_docstring(trees):
    assert [
        relative_path(path) for path in PACKAGE_FILES if path.read_text().strip() and not ast.get_docstring(trees[path])
    ] == []


def test_every_command_module_is_registered():
    targets = {entry.target.partition(":")[0] for entry in COMMANDS}
    files = {f"exo_cli.commands.{path.stem}" for path in (ROOT / "exo_cli/commands").glob("[!_]*.py")}
    packages = {f"exo_cli.commands.{path.parent.name}" for path in (ROOT / "exo_cli/commands").glob("*/__init__.py")}
    assert targets == files | packages
    assert all(importlib.util.find_spec(target) for target in targets)
    assert len({entry.name for entry in COMMANDS}) == len(COMMANDS)
    assert all(entry.summary and not entry.summary.endswith(".") and len(entry.summary) <= 64 for entry in COMMANDS)


def test_every_strategy_registers_placement_and_runtime_modules():
    packages = ["exo_cli.engine.core.strategies", "exo_cli.engine.inference.mlx.parallel"]
    placement_modules, runtime_modules = (
        {path.stem for path in (ROOT / package.replace(".", "/")).glob("[!_]*.py")} for package in packages
    )
    assert set(STRATEGIES) == placement_modules <= runtime_modules
    assert {name: (entry.placement, entry.runtime) for name, entry in STRATEGIES.items()} == {
        name: (f"{packages[0]}.{name}", f"{packages[1]}.{name}") for name in placement_modules
    }


def test_placement_and_inference_register_same_engines():
    assert set(ENGINES) == set(INFERENCE)
