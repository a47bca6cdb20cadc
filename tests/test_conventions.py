"""Project conventions that the linters do not enforce, and completeness of the registries."""

import importlib.util
import re
import tomllib
from itertools import chain
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from exo_cli.commands import COMMANDS
from exo_cli.engine.core.engines import ENGINES
from exo_cli.engine.core.strategies import STRATEGIES
from exo_cli.engine.inference import ENGINES as INFERENCE

ROOT = Path(__file__).parent.parent
SOURCE_DIRS = ("exo_cli", "exo_kernels", "exo_serve", "tests", "tools", "bench")
FILES = sorted(
    path for package in SOURCE_DIRS for path in (ROOT / package).rglob("*.py") if "__pycache__" not in path.parts
)
TODO_PATTERN = re.compile(r"\b(FIXME|XXX|TODO)\b|#.*\b[Hh]ack(s|y|ish)?\b")
TODO_WORDS = ("FIXME", "XXX", "TODO", "Hack", "hack")
"""A search for these is much faster than one for the pattern."""


def relative_path(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


@pytest.mark.long
def test_source_has_no_todo_markers():
    texts = {path: path.read_text() for path in FILES if path != Path(__file__)}
    violations = [
        f"{relative_path(path)}:{number}: {line.strip()}"
        for path, text in texts.items()
        if any(word in text for word in TODO_WORDS)
        for number, line in enumerate(text.splitlines(), 1)
        if TODO_PATTERN.search(line)
    ]
    assert not violations


def test_pytest_finds_every_test():
    definition = re.compile(r"^(async )?def test_", re.MULTILINE)
    others = [
        path
        for path in ROOT.glob("tests/**/*.py")
        if not path.name.startswith("test_") and not path.is_relative_to(ROOT / "tests/data")
    ]
    assert [relative_path(path) for path in others if definition.search(path.read_text())] == []


def test_every_zero_version_dependency_is_bounded_at_the_locked_release():
    """Users get the newest version that the bounds allow, and a 0.x package may break in any minor release."""
    locks = "".join(file.read_text() for file in ROOT.glob("requirements/*.txt"))
    minor_by_name = dict(re.findall(r"^([\w-]+)==0\.(\d+)", locks, re.MULTILINE))
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    requirements = map(Requirement, chain(project["dependencies"], *project["optional-dependencies"].values()))
    bounded = [requirement for requirement in requirements if requirement.name in minor_by_name]
    assert "typer" in {requirement.name for requirement in bounded}
    for requirement in bounded:
        next_minor = int(minor_by_name[requirement.name]) + 1
        assert f"0.{next_minor}" not in requirement.specifier, requirement


def test_only_the_console_prints():
    """Ruff allows `print` with a `file` argument."""
    printers = {
        relative_path(path)
        for path in (ROOT / "exo_cli").rglob("*.py")
        if re.search(r"print\((?<![.\w]print\()", path.read_text())
    }
    assert printers == {"exo_cli/ui/console.py"}


def test_every_command_module_is_registered():
    targets = {entry.target.partition(":")[0] for entry in COMMANDS}
    files = {f"exo_cli.commands.{path.stem}" for path in (ROOT / "exo_cli/commands").glob("[!_]*.py")}
    packages = {f"exo_cli.commands.{path.parent.name}" for path in (ROOT / "exo_cli/commands").glob("*/__init__.py")}
    assert targets == (files | packages | {"exo_serve.batch", "exo_serve.launch"}) - {"exo_cli.commands.ollama"}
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
