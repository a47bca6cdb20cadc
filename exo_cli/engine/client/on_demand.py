"""A command's side of a node that starts on demand: which options it takes, and whether a running one has them."""

import hashlib
import json
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import exo_cli
from exo_cli.engine.client import Client
from exo_cli.engine.core.errors import UnavailableError
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.system.filesystem.files import read_json
from exo_cli.engine.system.home.paths import Paths
from exo_cli.engine.system.home.remembered_options import ONE_OFF_OPTIONS, REMEMBERED_TYPES, merge_options, read_options
from exo_cli.engine.system.node_environment import (
    SETTINGS_ENV,
    STARTER_ENV,
    select_minimal_variables,
    select_setting_variables,
)
from exo_cli.engine.system.working_directory import make_paths_absolute

ON_DEMAND_OPTIONS = (
    *("name", "engine", "llama_server", "device", "threads", "cpu_dtype", "max_memory"),
    *("save_prefixes", "keep_alive", "fsync", "share", "beacon", "idle_timeout"),
)
"""The parameters of `exo node start` that such a node takes. None of them opens a port or extends trust."""


def is_cluster_member(paths: Paths) -> bool:
    """Return whether other nodes may share this home's event log, so that a node on its own must not write to it."""
    with suppress(OSError, ValueError):  # `known_peers` would import pydantic before the standby runner has started.
        if read_json(paths.peers).get("addresses"):
            return True
    return paths.secret.exists()


def read_start_options(
    paths: Paths, find_setting: Callable[[str], object], typed: JsonObject, *, reset: bool
) -> JsonObject:
    """Return the options that `exo node start` would be given: configured, remembered and `typed`. Raises ExoError."""
    names = (*REMEMBERED_TYPES, *ONE_OFF_OPTIONS, "idle_timeout")
    configured = {name: value for name in names if (value := find_setting(f"node.start.{name.replace('_', '-')}"))}
    return configured | merge_options({} if reset else read_options(paths), typed)


def separate_node_error() -> UnavailableError:
    """Build the error for a lasting change that only a separate node would record."""
    return UnavailableError("this machine's cluster node is not running", "exo node start --detach")


def hash_settings(options: JsonObject) -> dict[str, str]:
    """Hash, by name, what a node would run with if it started on demand now. A hash hides a token."""
    package = Path(exo_cli.__file__)
    settings: dict[str, object] = {
        "installation": (exo_cli.__version__, sys.prefix, package, package.stat().st_mtime_ns),
        **{name: value for name, value in options.items() if name in ON_DEMAND_OPTIONS},
        **make_paths_absolute(select_setting_variables(os.environ)),
    }
    return {name: hashlib.sha256(ascii(value).encode()).hexdigest()[:16] for name, value in settings.items()}


def build_environment(options: JsonObject) -> dict[str, str]:
    """Return the environment of a node that this process starts on demand."""
    own = {SETTINGS_ENV: json.dumps(hash_settings(options)), STARTER_ENV: str(os.getpid())}
    return select_minimal_variables(os.environ) | own


def list_changed_settings(node: rpc.OnDemand, options: JsonObject) -> list[str]:
    """Return the names of the settings in which a running node differs from one that would start now."""
    return sorted({name for name, _ in node["settings"].items() ^ hash_settings(options).items()})


def needs_restart(node: rpc.OnDemand, options: JsonObject) -> bool:
    """Return whether a running node differs from one that `exo node start` would start with `options`."""
    is_outdated = {*list_changed_settings(node, options)} - {"idle_timeout"}
    return bool(node["is_separate"] or is_outdated or options.keys() - {*ON_DEMAND_OPTIONS})


def claim_node(client: Client, *, replace: bool) -> bool:
    """Keep a node running while `client` is open. Return False if it stops, as with `replace` when it is unused."""
    try:
        return not client.call(rpc.claim(replace=replace))["is_stopping"]
    except UnavailableError as error:
        if error.details.get("reason") != "lost":
            raise
        return False
