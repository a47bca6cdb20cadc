"""The command-line form of placement options, derived from `core.placement_options`."""

import inspect
import re
from collections.abc import Callable, Mapping
from typing import Annotated, Any, Literal, TypeVar, get_args

import typer

from exo_cli.api import UsageError, normalize_model_name, parse_keep_alive
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.placement_options import HelpGroup, Option, PlacementOptions, options_of

_CommandT = TypeVar("_CommandT", bound=Callable[..., None])
_HELP_HINT = "exo place --help"


def with_option_flags(scope: type) -> Callable[[_CommandT], _CommandT]:
    """Decorate a command with a flag for each option that the class `scope` declares. `**flags` gets the values."""

    def decorate(command: _CommandT) -> _CommandT:
        parameters = inspect.signature(command).parameters.values()
        own_parameters = [parameter for parameter in parameters if parameter.kind is not parameter.VAR_KEYWORD]
        options = options_of(scope)
        group_order = get_args(HelpGroup)
        keys_in_help_order = sorted(options, key=lambda key: group_order.index(options[key].group))
        flag_parameters = [_build_parameter(key, options[key]) for key in keys_in_help_order]
        vars(command)["__signature__"] = inspect.Signature([*own_parameters, *flag_parameters])  # typer reads it
        return command

    return decorate


def _build_parameter(key: str, option: Option) -> inspect.Parameter:
    """Build the typer parameter of a placement option. Lists and durations arrive as text, to be parsed later."""
    is_list = option.value_type is tuple
    is_duration = option.metavar == "TIME"
    value_type: Any = str if is_list or is_duration else option.value_type
    if option.choices:
        value_type = Literal[option.choices]
    can_be_negated = option.value_type is bool and option.default is not False  # Off by default needs no --no-... form.
    declaration = f"{option.flag}/{option.flag_for(False)}" if can_be_negated else option.flag  # --x/--no-x, or --x
    typer_option = typer.Option(
        declaration,
        help=option.help,
        metavar=option.metavar,
        min=option.minimum,
        max=option.maximum,
        show_default=option.default_help or True,
        rich_help_panel=f"{option.group} options",
    )
    default = None if is_list else option.default
    return inspect.Parameter(
        key, inspect.Parameter.KEYWORD_ONLY, default=default, annotation=Annotated[value_type, typer_option]
    )


def parse_option_flags(flags: Mapping[str, Any]) -> JsonObject:
    """Convert the values of option flags to RPC parameters, omitting unset ones. Raises UsageError."""
    params: JsonObject = {}
    for key, option in options_of(PlacementOptions).items():
        value: Any = flags.get(key)
        if not option.is_set(value):
            continue
        if option.metavar == "NODE=N,...":
            params |= parse_layer_split(value)
        elif option.metavar == "NODE,NODE":
            params[key] = parse_node_list(value)
        else:
            params[key] = parse_option_text(option, value)
    return params


def parse_option_text(option: Option, value: Any) -> Any:
    """Parse an option's value if it is a duration or a model name, and return any other value unchanged."""
    if option.metavar == "TIME":
        return parse_keep_alive(value)
    # Keywords, as in `--draft mtp`, are kept: normalizing one could turn it into the path of a directory of that name.
    if option.metavar == "MODEL" and value not in {*option.keywords, ""}:
        return normalize_model_name(value)
    return value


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
