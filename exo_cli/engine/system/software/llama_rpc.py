"""Detect whether a node's llama.cpp build can serve a part of a split over RPC."""

from pathlib import Path

from exo_cli.engine.core.topology import LlamaRpcFacts
from exo_cli.engine.system.private_ports import has_private_ports
from exo_cli.engine.system.software.llama_server import find_rpc_server, read_version


def probe_rpc(llama_server: Path | None, *, trusts_local_users: bool) -> LlamaRpcFacts | None:
    """Return the version and exposure of the RPC server beside `llama_server`, or None if there is no such server.

    It is exposed if other local users could reach its port: this system cannot hide it, and they are not trusted.
    """
    if llama_server is None or find_rpc_server(llama_server) is None:
        return None
    version = read_version(llama_server)
    return LlamaRpcFacts(
        build=version.name,
        commit=version.commit if version.number else None,  # Otherwise it is the name.
        is_exposed=not (trusts_local_users or has_private_ports()),
        may_overrun_scratch=version.may_overrun_scratch,
    )
