"""Parse the values of placement options' flags into RPC parameters."""

import re
from collections.abc import Mapping
from typing import Any

from exo_cli.api import UsageError, normalize_model_name, parse_keep_alive
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.options import Option
from exo_cli.engine.core.placement_options import PlacementOptions, options_of

_HELP_HINT = "exo place --help"


def parse_option_flags(flags: Mapping[str, Any]) -> JsonObject:
    """Convert the values of option flags to RPC parameters, omitting unset ones. Raises UsageError."""
    params: JsonObject = {}
    for key, option in options_of(PlacementOptions).items():
        if option.is_set(flags.get(key)):
            params |= parse_option(key, option, flags[key])
    return params


def parse_option(key: str, option: Option, value: Any) -> JsonObject:
    """Convert the value of a flag, or of a placement file's key, to RPC parameters. Raises UsageError."""
    if option.metavar == "NODE=N,...":
        return parse_layer_split(value)
    if option.metavar == "NODE,NODE":
        return {key: parse_node_list(value) if value else []}
    if option.metavar == "TIME":
        return {key: parse_keep_alive(value)}
    # Keywords, as in `--draft mtp`, are kept: normalizing one could turn it into the path of a directory of that name.
    if option.metavar == "MODEL" and value not in {*option.keywords, ""}:
        return {key: normalize_model_name(value)}
    return {key: value}


def parse_node_list(nodes: str) -> list[str]:
    """Parse a list such as `a,node/b` into node names or IDs. Raises UsageError."""
    names = [entry.strip().removeprefix("node/") for entry in nodes.split(",")]
    if not all(names):
        raise UsageError(f"--nodes: {nodes!a} has an empty name", _HELP_HINT)
    if duplicates := [name for name in names if names.count(name) > 1]:
        raise UsageError(f"--nodes: {duplicates[0]!a} is listed twice", _HELP_HINT)
    return names


def parse_layer_split(layers: str) -> JsonObject:
    """Parse a split such as `a=2,b=38` into the `nodes` and `layers` RPC parameters. Raises UsageError."""
    layer_counts: dict[str, int] = {}
    for entry in layers.split(","):
        name, _, count = entry.strip().removeprefix("node/").partition("=")
        if not name or not re.fullmatch(r"0*[1-9][0-9]{0,3}", count):  # 1 to 9999
            raise UsageError(f"--layers: {entry!a} is not NODE=LAYERS with at least one layer", _HELP_HINT)
        if name in layer_counts:
            raise UsageError(f"--layers: {name!a} is listed twice", _HELP_HINT)
        layer_counts[name] = int(count)
    return {"nodes": list(layer_counts), "layers": list(layer_counts.values())}
