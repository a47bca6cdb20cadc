"""Reads the descriptors of engine plugins, each in a subprocess, so that a node never imports a plugin."""

import logging
import sys
from collections.abc import Sequence
from functools import cache
from importlib.metadata import entry_points
from typing import NamedTuple

from exo_cli.engine.core.engine_descriptor import DescribedEngine, EngineDescriptor
from exo_cli.engine.core.engines import ENGINES
from exo_cli.engine.system.process_activity import run_probe
from exo_cli.engine.system.software.engine_plugins import DESCRIPTOR_ENTRY_POINT_GROUP

_LOG = logging.getLogger(__name__)
_PROBE_COMMAND = (sys.executable, "-P", "-m", "exo_cli.engine.system.software.descriptor_probe")
_TIMEOUT_SECONDS = 20.0


class OfferedEngines(NamedTuple):
    """The engines that a node offers to its cluster, and the descriptors of those plugins that have one."""

    names: tuple[str, ...]
    plugin_descriptors: tuple[DescribedEngine, ...]


def describe_engines(installed: Sequence[str]) -> OfferedEngines:
    """Describe the installed engines. A plugin with a broken descriptor is left out, since no plan for it is safe."""
    names = list(installed)
    described = list[DescribedEngine]()
    for name in installed:
        if name in ENGINES or name not in entry_points(group=DESCRIPTOR_ENTRY_POINT_GROUP).names:
            continue
        if descriptor := _read_descriptor(name):
            described.append(DescribedEngine(engine=name, descriptor=descriptor))
        else:
            names.remove(name)
    return OfferedEngines(tuple(names), tuple(described))


@cache
def _read_descriptor(name: str) -> EngineDescriptor | None:
    """Return a plugin's descriptor, or log why it is unusable. The result lasts until the node restarts."""
    try:
        process = run_probe((*_PROBE_COMMAND, name), _TIMEOUT_SECONDS)
        if process.returncode == 0:
            return EngineDescriptor.model_validate_json(_last_line(process.stdout))
        problem = _last_line(process.stderr) or f"its import exited with code {process.returncode}"
    except (OSError, ValueError) as error:
        problem = str(error)
    _LOG.warning("the %s engine is disabled, because its descriptor is unusable: %s", name, problem)
    return None


def _last_line(output: str) -> str:
    return output.strip().rpartition("\n")[2]
