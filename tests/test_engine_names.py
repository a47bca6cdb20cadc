"""The core asks an engine's profile, and never decides by its name."""

import ast
import re
from pathlib import Path

import pytest

from exo_cli.engine.core import engines

CORE = Path(engines.__file__).parent
EXEMPT = ("engines.py", "protocol/upgrade*.py")
"""The table of built-in engines, and the upgrades of stored formats."""
CONSTANTS = {key for key, value in vars(engines).items() if isinstance(value, str) and value in engines.ENGINES}
CANDIDATE = re.compile("|".join([*(f"[\"']{name}" for name in engines.ENGINES), *(rf"\b{key}\b" for key in CONSTANTS)]))
"""A search for this is much faster than parsing a file."""


def is_constant(node):
    """Return whether an expression is a constant that holds an engine's name, or a collection with one."""
    if isinstance(node, ast.Tuple | ast.List | ast.Set):
        return any(map(is_constant, node.elts))
    if isinstance(node, ast.Attribute):
        return node.attr in CONSTANTS
    return isinstance(node, ast.Name) and node.id in CONSTANTS


def names_an_engine(node):
    match node:
        case ast.Constant(value=str(text)):
            return text.partition(":")[0] in engines.ENGINES
        case ast.Compare():
            return any(map(is_constant, [node.left, *node.comparators]))
        case ast.MatchValue():
            return is_constant(node.value)
        case ast.Tuple() | ast.List() | ast.Set():
            return sum(map(is_constant, node.elts)) > 1
        case ast.Dict():
            return any(map(is_constant, node.keys))
        case ast.Call(func=ast.Attribute(attr="startswith")):
            return any(map(is_constant, node.args))
    return False


def find_violations(source):
    if not CANDIDATE.search(source):
        return []
    return sorted({node.lineno for node in ast.walk(ast.parse(source)) if names_an_engine(node)})


def test_core_does_not_decide_by_an_engines_name():
    exempt = {path for pattern in EXEMPT for path in CORE.glob(pattern)}
    files = sorted(set(CORE.rglob("*.py")) - exempt)
    assert [f"{path.relative_to(CORE)}:{line}" for path in files for line in find_violations(path.read_text())] == []


@pytest.mark.parametrize(
    ("source", "is_allowed"),
    [
        ('engine == "mlx"', False),
        ('kinds = ["llamacpp"]', False),
        ('engine.startswith("adopted:")', False),
        ("engine != MLX", False),
        ("engine in (MLX, LLAMACPP)", False),
        ("engine.startswith(engines.MLX)", False),
        ("PLANNED = {MLX, LLAMACPP}", False),
        ("slots = {MLX: 16}", False),
        ("match engine:\n case engines.MLX: pass", False),
        ('hint = copy_with(command, {"engine": MLX})', True),
        ('reason = "mlx needs a safetensors model"', True),
    ],
)
def test_rule(source, is_allowed):
    assert (find_violations(source) == []) == is_allowed
