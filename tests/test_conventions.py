"""The rules of the house that no other tool applies: sizes, names, words, and tables that name every file."""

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
ROOMS = ("exo_cli", "exo_serve", "tests", "tools", "bench")
FILES = sorted(path for room in ROOMS for path in (ROOT / room).rglob("*.py") if "__pycache__" not in path.parts)
OURS = [path for path in FILES if path.is_relative_to(ROOT / "exo_cli")]
WORDS = re.compile(r"\b(FIXME|XXX|TODO)\b|#.*\b[Hh]ack(s|y|ish)?\b")
MAY_PRINT = {"exo_cli/ui/console.py"}


def name_of(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


@pytest.fixture(scope="module")
def trees():
    return {path: ast.parse(path.read_text()) for path in FILES}


def test_nothing_is_left_for_later():
    found = [
        f"{name_of(path)}:{number}: {line.strip()}"
        for path in FILES
        if path != Path(__file__)
        for number, line in enumerate(path.read_text().splitlines(), 1)
        if WORDS.search(line)
    ]
    assert not found


def test_only_the_console_prints(trees):
    found = [
        f"{name_of(path)}:{node.lineno}"
        for path in OURS
        if name_of(path) not in MAY_PRINT
        for node in ast.walk(trees[path])
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id == "print"
    ]
    assert not found


def test_imports_say_where_they_come_from(trees):
    found = [
        f"{name_of(path)}:{node.lineno}"
        for path in FILES
        for node in ast.walk(trees[path])
        if isinstance(node, ast.ImportFrom) and node.level
    ]
    assert not found


def test_every_module_says_what_it_is_for(trees):
    assert [name_of(path) for path in OURS if path.read_text().strip() and not ast.get_docstring(trees[path])] == []


def test_every_command_has_its_row():
    targets = {row.target.partition(":")[0] for row in COMMANDS}
    files = {f"exo_cli.commands.{path.stem}" for path in (ROOT / "exo_cli/commands").glob("[!_]*.py")}
    folders = {f"exo_cli.commands.{path.parent.name}" for path in (ROOT / "exo_cli/commands").glob("*/__init__.py")}
    assert targets == files | folders
    assert all(importlib.util.find_spec(target) for target in targets)
    assert len({row.name for row in COMMANDS}) == len(COMMANDS)
    assert all(row.summary and not row.summary.endswith(".") and len(row.summary) <= 64 for row in COMMANDS)


def test_every_strategy_has_its_row_and_somebody_who_obeys():
    rooms = ["exo_cli.engine.core.strategies", "exo_cli.engine.inference.mlx.parallel"]
    asks, obeys = ({path.stem for path in (ROOT / room.replace(".", "/")).glob("[!_]*.py")} for room in rooms)
    assert set(STRATEGIES) == asks <= obeys
    assert {name: (row.placement, row.runtime) for name, row in STRATEGIES.items()} == {
        name: (f"{rooms[0]}.{name}", f"{rooms[1]}.{name}") for name in asks
    }


def test_placement_knows_every_engine():
    assert set(ENGINES) == set(INFERENCE)
