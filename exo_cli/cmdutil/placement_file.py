"""Parse a placement file, and submit it to the node."""

from collections.abc import Mapping
from typing import Annotated, Any, cast

import typer

from exo_cli.api import BadDataError, Client, Host, UsageError, normalize_model_name
from exo_cli.cmdutil.option_flags import parse_option_text
from exo_cli.config.input_files import load_toml
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.placement_options import PlacementOptions, options_of
from exo_cli.engine.core.protocol import rpc
from exo_cli.ui import views

_HELP_HINT = "exo apply --help"
FILE_OPTIONS = {
    option.flag.removeprefix("--"): (param, option)
    for param, option in options_of(PlacementOptions).items()
    if option.in_files
}
"""The RPC parameter and the option for each key of a model's table."""
_KEY_TYPES: Mapping[str, type] = {"replicas": int} | {
    key: list if option.value_type is tuple else str if option.metavar == "TIME" else option.value_type
    for key, (_, option) in FILE_OPTIONS.items()
}
_TYPE_NAMES = {int: "a number", str: "a string", list: "a list", bool: "true or false"}

FileOption = Annotated[str, typer.Option("--file", "-f", metavar="FILE", help="TOML placement file; - reads stdin.")]
PruneOption = Annotated[bool, typer.Option("--prune", help="Also delete unlisted models and adopted replicas.")]


CHANGE = views.Kind(
    "Change",
    "instance",
    "instance_id",
    (
        views.Column("ACTION", views.field_formatter("action")),
        views.Column("INSTANCE", views.field_formatter("instance_id")),
        views.Column("MODEL", views.field_formatter("model")),
        views.Column("REASON", views.field_formatter("why")),
    ),
)


def load_model_specs(file: str) -> list[JsonObject]:
    """Load a placement file as the `models` of the `apply` RPC. Raises NotFoundError or BadDataError."""
    return parse_model_specs(load_toml(file, "--file", _HELP_HINT))


def parse_model_specs(document: JsonObject) -> list[JsonObject]:
    """Validate the TOML document of a placement file, and return its models. Raises BadDataError."""
    if not document:  # otherwise --prune would delete everything after a failed pipe
        raise _file_error("file is empty; use an empty [models] table to declare no models")
    models = document.pop("models", {})
    unknown_keys = list(document)
    if unknown_keys or not isinstance(models, dict):
        bad_key = unknown_keys[0] if unknown_keys else "models"
        raise _file_error(f"{bad_key!a} is not a table of models (e.g. [models.smollm2])")
    return [_parse_model_spec(name, table) for name, table in cast("Mapping[str, object]", models).items()]


def _parse_model_spec(name: str, raw: object) -> JsonObject:
    """Validate the table `[models.NAME]` and convert it to a spec. Raises BadDataError."""
    if not isinstance(raw, dict):
        raise _file_error(f"{name!a} must be a table: [models.{name}]")
    table = cast("dict[str, Any]", raw)
    for key, value in table.items():
        _check_table_entry(name, key, value)
    replicas = table.get("replicas", 1)
    if not 0 <= replicas <= 1000:
        raise _file_error(f"{name}: replicas must be between 0 and 1000")
    try:
        params = {
            param: parse_option_text(option, table[key])
            for key, (param, option) in FILE_OPTIONS.items()
            if key in table
        }
    except UsageError as error:
        raise _file_error(f"{name}: {error.message.removeprefix('--')}") from None
    return {"name": name, "replicas": replicas, "model": normalize_model_name(name), **params}


def _check_table_entry(name: str, key: str, value: object) -> None:
    """Raise BadDataError if a key of the table `[models.NAME]` is unknown, or its value has the wrong type."""
    if (expected_type := _KEY_TYPES.get(key)) is None:
        if isinstance(value, dict):  # TOML reads [models.qwen2.5] as the table `5` inside `qwen2`.
            full_name = _join_dotted_name(f"{name}.{key}", value)
            raise _file_error(f'a model name that contains a dot must be quoted: [models."{full_name}"]')
        # Not just a warning: ignoring a misspelled `replicas` would delete instances.
        raise _file_error(f"{name}: unknown key {key!a}; expected one of {', '.join(_KEY_TYPES)}")
    if type(value) is not expected_type:
        raise _file_error(f"{name}: {key} must be {_TYPE_NAMES[expected_type]}")


def _join_dotted_name(name: str, table: Mapping[str, object]) -> str:
    """Restore an unquoted model name that TOML split into nested tables."""
    for key, value in table.items():
        if isinstance(value, dict):
            return _join_dotted_name(f"{name}.{key}", value)
    return name


def _file_error(message: str) -> BadDataError:
    return BadDataError(f"--file: {message}", _HELP_HINT)


def submit_models(host: Host, client: Client, models: list[JsonObject], *, prune: bool, dry_run: bool) -> rpc.Applied:
    """Declare the models of a file, or with `dry_run` only compare them. Print the node's notes and warnings."""
    request = rpc.apply(models=models, prune=prune, dry_run=dry_run, **host.command_metadata())
    applied = host.follow(client.stream(request))
    for note in applied["notes"]:
        host.console.info(views.format_cell(note))
    for line in dict.fromkeys(line for item in applied["planned"] for line in views.format_hardware_warnings(item)):
        host.console.info(line)
    for warning in applied["warnings"]:
        host.console.info(f"warning: {views.format_cell(warning)}")
    return applied
