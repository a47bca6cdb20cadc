"""A placement as the `exo place` command line, the RPC parameters or the table of a file that would make it."""

import json
import shlex
from collections.abc import Collection, Mapping
from itertools import zip_longest
from typing import Any

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.engines import engine_profile
from exo_cli.engine.core.lib.units import format_duration
from exo_cli.engine.core.model_spec import ModelSpec
from exo_cli.engine.core.placement.engines import AUTO
from exo_cli.engine.core.placement_options import PlacementOptions, option_values, options_of
from exo_cli.engine.core.protocol.commands import PlaceInstance


def format_model_argument(card: ModelCard) -> str:
    """Return the command-line argument that names a model."""
    # A model given by path is named after its last component; a model bundled in a package is not.
    basename = (card.path or "").rpartition("/")[2].removesuffix(".gguf")
    return card.path if card.path and basename == card.model_id else card.model_id


def place_params(command: PlaceInstance) -> dict[str, object]:
    """Return the options that a command sets, as parameters of the `place` RPC."""
    return {
        key: format_model_argument(value) if isinstance(value, ModelCard) else value
        for key, value in option_values(command, PlacementOptions).items()
    }


def format_place_command(command: PlaceInstance, name: str | None = None, *, names_engine: bool = False) -> str:
    """Format a placement command as an `exo place` command line for the model `name`, by default the command's own.

    The line is shown as a hint, so it omits `--force` and a default context. It has `--engine` only for an optional
    engine, such as llama.cpp. Set `names_engine` to include `--engine` for any engine other than "auto".
    """
    params = place_params(command) | {"force": None}  # An option that is None is left out.
    if command.is_default_context:
        params["context_tokens"] = None
    needs_engine_flag = command.engine != AUTO and (names_engine or engine_profile(command.engine).is_optional)
    if not needs_engine_flag:
        params["engine"] = None
    if command.layers is not None:  # The layers are given as NODE=COUNT, which already names the nodes.
        layers_by_node = [f"{node}={count}" for node, count in zip(command.nodes, command.layers, strict=True)]
        params |= {"layers": layers_by_node, "nodes": None}
    options = options_of(PlacementOptions)
    arguments = list[str]()
    for key, value in params.items():
        if value is not None:
            arguments += options[key].format(value)
    return shlex.join(["exo", "place", name or format_model_argument(command.model_card), *arguments])


def file_values(spec: ModelSpec, keys: Collection[str] | None = None) -> dict[str, Any]:
    """Return some options of a spec, by default the stated ones, as the keys and values of a placement file."""
    values = dict[str, Any]()
    for key, option in options_of(PlacementOptions).items():
        if key not in (spec.stated if keys is None else keys):
            continue
        value = getattr(spec, key)
        if isinstance(value, ModelCard):
            value = _format_file_name(value)
        elif key == "nodes":
            value = [name or node_id for node_id, name in zip_longest(spec.nodes, spec.node_names)]
        elif key == "keep_alive_seconds":
            value = format_duration(value) if value else "forever"
        values[option.flag.removeprefix("--")] = list(value) if isinstance(value, tuple) else value
    return values


def _format_file_name(card: ModelCard) -> str:
    name = format_model_argument(card)
    return f"model/{name}" if name.startswith("model/") else name  # The reader strips one such prefix.


def format_model_table(spec: ModelSpec) -> list[str]:
    """Return the lines of a placement file that declare a spec: its header, its replicas and its stated options."""
    header = f"[models.{_format_toml(_format_file_name(spec.model_card))}]"
    return [header, *format_toml_pairs({"replicas": spec.replicas} | file_values(spec))]


def format_toml_pairs(values: Mapping[str, object]) -> list[str]:
    """Return a line of TOML for each value but None. The keys must be bare."""
    return [f"{key} = {_format_toml(value)}" for key, value in values.items() if value is not None]


def _format_toml(value: object) -> str:
    """Format a value as JSON, which is TOML if it has no surrogate pairs. Escape what a terminal would not show."""
    text = json.dumps(value, ensure_ascii=False)
    return "".join(char if char.isprintable() else f"\\U{ord(char):08x}" for char in text)
