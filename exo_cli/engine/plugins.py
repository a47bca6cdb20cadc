"""Engines that other packages bring: entry points of the group `exo.engines.v1`, by name.

Each names a factory as the seam in `exo_cli.engine.inference` has it. Nothing of a package is imported here, so a
broken one fails the runner that was to use it, and no node. Names of our own engines are never looked up here.
"""

import re
from importlib.metadata import EntryPoint, entry_points

from exo_cli.engine.core.placement.engines import AUTO, ENGINES

GROUP = "exo.engines.v1"
_NAME = re.compile(r"[a-z][a-z0-9_-]{0,31}")


def plugged_engines() -> dict[str, EntryPoint]:
    """What is installed; of two with one name the first that is found."""
    found: dict[str, EntryPoint] = {}
    for each in entry_points(group=GROUP):
        if _NAME.fullmatch(each.name):
            found.setdefault(each.name, each)
    return found


def engine_fault(engine: str) -> str | None:
    """Why nothing could be placed with an engine of this name on this machine; None where it could."""
    name, _, argument = engine.partition(":")
    if (name == "scripted" and argument) or engine in (AUTO, "llamacpp", "mlx"):
        return None
    if name not in ENGINES and name in plugged_engines():
        return None
    return f"there is no engine {engine!a} (known: {AUTO}, llamacpp, mlx)"
