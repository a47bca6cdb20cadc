"""The part of `servers.toml` that a node reports to its cluster."""

from pathlib import Path

from exo_cli.engine.core.hosting import HostedServer
from exo_cli.engine.store.catalogue import list_model_ids
from exo_cli.engine.system.server_file import read_server_file


def describe_servers(path: Path) -> tuple[HostedServer, ...]:
    """Return each server's name, models and budget. Raises ExoError if the file is invalid."""
    return tuple(
        HostedServer(
            name=name,
            model_ids=list_model_ids(entry.served_as),
            ram_bytes=entry.ram,
            vram_bytes=entry.vram,
            context_tokens=entry.context,
        )
        for name, entry in read_server_file(path).items()
    )
