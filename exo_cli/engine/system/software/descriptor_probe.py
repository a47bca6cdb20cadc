"""Prints the descriptor of the engine plugin that its argument names. It runs as a program, to isolate the import."""

import sys
from importlib.metadata import entry_points

from exo_cli.engine.core.engine_descriptor import EngineDescriptor
from exo_cli.engine.core.engines import validate_plugin_descriptor
from exo_cli.engine.system.software.engine_plugins import DESCRIPTOR_ENTRY_POINT_GROUP


def main(name: str) -> None:
    """Write the descriptor as the last line of stdout, or exit with the reason on the last line of stderr."""
    try:
        descriptor = entry_points(group=DESCRIPTOR_ENTRY_POINT_GROUP)[name].load()
    except Exception as error:
        sys.exit(" ".join(f"{type(error).__name__}: {error}".split()))
    if not isinstance(descriptor, EngineDescriptor):
        sys.exit("its entry point is not an EngineDescriptor")
    if problem := validate_plugin_descriptor(descriptor):
        sys.exit(problem)
    sys.stdout.write(f"\n{descriptor.model_dump_json()}\n")


if __name__ == "__main__":
    main(sys.argv[1])
