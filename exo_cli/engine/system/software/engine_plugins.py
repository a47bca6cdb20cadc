"""Discovery of engine plugins through the `exo.engines.v1` entry-point group.

Each entry point names a factory, as defined in `exo_cli.engine.inference`. Plugins are not imported here, so a broken
one fails only the runner that uses it. Plugins cannot override built-in engines.
"""

import os
import re
from collections.abc import Collection
from importlib.metadata import EntryPoint, entry_points

from exo_cli.engine.core.errors import UsageError
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.models.capabilities import CAPABILITY_LABELS

ENGINE_ENTRY_POINT_GROUP = "exo.engines.v1"
DESCRIPTOR_ENTRY_POINT_GROUP = f"{ENGINE_ENTRY_POINT_GROUP}.descriptor"
SCRIPTED_ENGINE_ENV = "EXO_SCRIPTED_ENGINE"
_ENGINE_NAME_PATTERN = re.compile(r"[a-z][a-z0-9_-]{0,31}")


def is_disabled(name: str) -> bool:
    """Return whether an engine must not exist in this process.

    A script of the test engine reads and writes any file, so only the node's own environment can enable that engine.
    """
    return name == "scripted" and os.environ.get(SCRIPTED_ENGINE_ENV) != "1"


def discover_engine_plugins() -> dict[str, EntryPoint]:
    """Return the installed engine plugins by name. The first of any duplicates wins."""
    plugins: dict[str, EntryPoint] = {}
    for entry_point in entry_points(group=ENGINE_ENTRY_POINT_GROUP):
        if _ENGINE_NAME_PATTERN.fullmatch(entry_point.name):
            plugins.setdefault(entry_point.name, entry_point)
    return plugins


def discover_plugin_capabilities(engines: Collection[str]) -> tuple[str, ...]:
    """Return `engine:capability` for each capability that a plugin among `engines` declares.

    A plugin declares one with an entry point of its own name in the group `exo.engines.v1.<capability>`.
    """
    from exo_cli.engine.core.engines import ENGINES  # A node imports this module before pydantic.

    plugins = set(engines) - ENGINES.keys()
    if not plugins:
        return ()
    declared = list[str]()
    for capability in CAPABILITY_LABELS:
        capable_plugins = plugins & entry_points(group=f"{ENGINE_ENTRY_POINT_GROUP}.{capability}").names
        declared += (f"{name}:{capability}" for name in sorted(capable_plugins))
    return tuple(declared)


def check_engine_argument(engine: str) -> None:
    """Raise UsageError if the argument in `name:argument` is a relative path, which no runner could find."""
    name, _, argument = engine.partition(":")
    if argument.startswith(("./", "../")):
        hint = Hint.advice("give the absolute path on the nodes that run the engine")
        raise UsageError(f"the argument of the engine {name!a} is a relative path: {argument!a}", hint)


def validate_engine(engine: str) -> str | None:
    """Return an error message if the spec `engine` (`name[:argument]`) is unknown on this machine, else None."""
    from exo_cli.engine.core.engines import ENGINES
    from exo_cli.engine.core.placement.engines import AUTO

    name, _, argument = engine.partition(":")
    is_test_engine = name == "scripted" and argument != "" and not is_disabled(name)
    if is_test_engine or engine in (AUTO, "llamacpp", "mlx"):
        return None
    # `ENGINES` also has internal engines, such as mlx-embedding. A plugin cannot take the name of any of them.
    is_built_in = name in ENGINES
    if not is_built_in and name in discover_engine_plugins():
        return None
    return f"unknown engine {engine!a} (known: {AUTO}, llamacpp, mlx)"
