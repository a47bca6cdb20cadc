"""Project conventions that the linters do not enforce, and completeness of the registries."""

import importlib.util
import re
from pathlib import Path

from exo_cli.commands import COMMANDS
from exo_cli.engine.core.placement.engines import ENGINES
from exo_cli.engine.core.strategies import STRATEGIES
from exo_cli.engine.inference import ENGINES as INFERENCE

ROOT = Path(__file__).parent.parent
SOURCE_DIRS = ("exo_cli", "exo_serve", "tests", "tools", "bench")
FILES = sorted(
    path for package in SOURCE_DIRS for path in (ROOT / package).rglob("*.py") if "__pycache__" not in path.parts
)
TODO_PATTERN = re.compile(r"\b(FIXME|XXX|TODO)\b|#.*\b[Hh]ack(s|y|ish)?\b")
TODO_WORDS = ("FIXME", "XXX", "TODO", "Hack", "hack")
"""A search for these is much faster than one for the pattern."""


def relative_path(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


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
