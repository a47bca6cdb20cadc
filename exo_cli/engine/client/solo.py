"""The client's side of a solo node: which options it takes, and whether a running one is the one that is wanted."""

import hashlib
import os
import sys
from collections.abc import Callable
from pathlib import Path

import exo_cli
from exo_cli.engine.client import Client
from exo_cli.engine.core.errors import UnavailableError
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.system.home.paths import Paths
from exo_cli.engine.system.home.remembered_options import read_options
from exo_cli.engine.system.node_environment import select_solo_variables
from exo_cli.engine.system.working_directory import make_paths_absolute

SOLO_OPTIONS = (
    *("name", "engine", "llama_server", "device", "threads", "cpu_dtype", "max_memory"),
    *("save_prefixes", "keep_alive", "idle_timeout"),
)
"""The parameters of `exo node start` that apply to a solo node. None of them opens a port or extends trust."""
NO_FINGERPRINT = "none"
"""Matches no node, so a claim with it stops any solo node that is not in use."""


def read_solo_options(paths: Paths) -> JsonObject:
    """Return the remembered options that apply to a solo node. Raises ExoError."""
    return {name: value for name, value in read_options(paths).items() if name in SOLO_OPTIONS}


def compute_fingerprint(paths: Paths, find_setting: Callable[[str], object]) -> str:
    """Hash what a solo node would run with if it started now: the installation, options and variables."""
    package = Path(exo_cli.__file__)
    installation = (exo_cli.__version__, sys.prefix, package, package.stat().st_mtime_ns)
    settings = [find_setting(f"node.start.{name.replace('_', '-')}") for name in SOLO_OPTIONS]
    variables = sorted(make_paths_absolute(select_solo_variables(os.environ)).items())
    return hashlib.sha256(ascii((installation, read_solo_options(paths), settings, variables)).encode()).hexdigest()


def claim_node(client: Client, fingerprint: str | None) -> rpc.Claim:
    """Keep a solo node running while `client` is open. One with another fingerprint stops if nobody else uses it."""
    if "fingerprint" not in client.hello:  # It is of an older release, and exits with its last client.
        return {"is_outdated": False, "is_stopping": False}
    try:
        return client.call(rpc.claim(fingerprint=fingerprint))
    except UnavailableError as error:
        if error.details.get("reason") != "lost":
            raise
        return {"is_outdated": False, "is_stopping": True}
