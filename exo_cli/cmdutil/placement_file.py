"""Parse a placement file, and submit it to the node."""

from collections.abc import Mapping
from typing import Annotated, Any, NamedTuple, cast

import typer

from exo_cli.api import BadDataError, Client, Host, UsageError, normalize_model_name
from exo_cli.cmdutil.adopted_tables import ADOPTED_KEY_TYPES, AdoptedTable, parse_adopted_table, reconcile_adopted
from exo_cli.cmdutil.option_flags import parse_option
from exo_cli.config.input_files import load_toml
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.lib.units import parse_token_count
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
_OPTION_TYPES = {key: option.value_type for key, (_, option) in FILE_OPTIONS.items()}
_KEY_TYPES = {"replicas": int, **_OPTION_TYPES, "unloaded": int, "nodes": str, "layers": str, "keep-alive": str}
_TYPE_NAMES = {int: "a number", str: "a string", bool: "true or false"}

FILE_OPTION = typer.Option("--file", "-f", metavar="FILE", help="TOML placement file; - reads stdin.")
PruneOption = Annotated[bool, typer.Option("--prune", help="Also delete unlisted models, adopted ones included.")]

_PLANNED_ACTIONS = {"created": "create", "changed": "change", "unchanged": "keep", "deleted": "delete"}
"""The table shows only what has yet to happen. JSON has the same words before and after."""
CHANGE = views.Kind(
    "Change",
    "instance",
    "instance_id",
    (
        views.Column("ACTION", lambda item: _PLANNED_ACTIONS.get(item["action"], item["action"])),
        views.Column("INSTANCE", views.field_formatter("instance_id")),
        views.Column("MODEL", views.field_formatter("model")),
        views.Column("REASON", views.field_formatter("why")),
    ),
)


class PlacementFile(NamedTuple):
    """The `models` of the `apply` RPC, and the adopted servers."""

    models: list[JsonObject]
    adopted: list[AdoptedTable]


def load_placement_file(file: str) -> PlacementFile:
    """Load a placement file. Raises NotFoundError or BadDataError."""
    return parse_placement_file(load_toml(file, "--file", _HELP_HINT))


def parse_placement_file(document: JsonObject) -> PlacementFile:
    """Validate the TOML document of a placement file. Raises BadDataError."""
    if not document:  # otherwise --prune would delete everything after a failed pipe
        raise _file_error("file is empty; use an empty [models] table to declare no models")
    models, servers = document.pop("models", {}), document.pop("adopted", [])
    unknown_keys = list(document)
    if unknown_keys or not isinstance(models, dict):
        bad_key = unknown_keys[0] if unknown_keys else "models"
        raise _file_error(f"{bad_key!a} is not a table of models (e.g. [models.smollm2])")
    specs = list[JsonObject]()
    for name, value in cast("Mapping[str, object]", models).items():
        tables = value if value and isinstance(value, list) else [value]
        specs += [_parse_model_spec(name, table) for table in tables]
    if not isinstance(servers, list) or not all(isinstance(table, dict) for table in servers):
        raise _file_error("each adopted model needs a table [[adopted]], in double brackets")
    return PlacementFile(specs, [_parse_adopted(number, table) for number, table in enumerate(servers, 1)])


def _parse_adopted(number: int, table: dict[str, Any]) -> AdoptedTable:
    subject = f"[[adopted]] table {number}"
    table = _to_flag_values(subject, table)
    for key, value in table.items():
        _check_table_entry(subject, key, value, ADOPTED_KEY_TYPES)
    try:
        return parse_adopted_table(table)
    except UsageError as error:
        raise _file_error(f"{subject}: {error.message}") from None


def _parse_model_spec(name: str, raw: object) -> JsonObject:
    """Validate the table `[models.NAME]` and convert it to a spec. Raises BadDataError."""
    if not isinstance(raw, dict):
        raise _file_error(f"{name!a} must be a table: [models.{name}]")
    table = _to_flag_values(name, cast("dict[str, Any]", raw))
    for key, value in table.items():
        _check_table_entry(name, key, value, _KEY_TYPES)
    replicas = table.get("replicas", 1)
    if not 0 <= replicas <= 1000:
        raise _file_error(f"{name}: replicas must be between 0 and 1000")
    if "layers" in table and "nodes" in table:
        raise _file_error(f"{name}: nodes cannot be used with layers that name their nodes")
    params: JsonObject = {}
    try:
        for key, (param, option) in FILE_OPTIONS.items():
            if key in table:
                params |= parse_option(param, option, table[key])
    except UsageError as error:
        raise _file_error(f"{name}: {error.message.removeprefix('--')}") from None
    if "unloaded" in table:
        params["unloaded"] = table["unloaded"]
    return {"name": name, "replicas": replicas, "model": normalize_model_name(name), **params}


def _to_flag_values(name: str, table: dict[str, Any]) -> dict[str, Any]:
    """Return a table with its values as their flags have them: lists and durations as text, and `32k` as a number."""
    table = dict(table)
    if isinstance(counts := table.get("layers"), list):
        nodes = table.pop("nodes", None)
        if not isinstance(nodes, list) or not 0 < len(counts) == len(nodes):
            raise _file_error(f"{name}: layers must have one count for each of nodes")
        table["layers"] = ",".join(f"{node}={count}" for node, count in zip(nodes, counts, strict=True))
    if isinstance(table.get("nodes"), list):
        table["nodes"] = ",".join(map(str, table["nodes"]))
    if type(table.get("keep-alive")) is int:
        table["keep-alive"] = str(table["keep-alive"])
    if "context" in table:
        table["context"] = parse_token_count(table["context"])
    return table


def _check_table_entry(name: str, key: str, value: object, key_types: Mapping[str, type]) -> None:
    """Raise BadDataError if a table's key is unknown, or its value has the wrong type."""
    if (expected_type := key_types.get(key)) is None:
        if (
            isinstance(value, dict) and key_types is _KEY_TYPES
        ):  # TOML reads [models.qwen2.5] as the table `5` inside `qwen2`.
            full_name = _join_dotted_name(f"{name}.{key}", value)
            raise _file_error(f'a model name that contains a dot must be quoted: [models."{full_name}"]')
        # Not just a warning: ignoring a misspelled `replicas` would delete instances.
        raise _file_error(f"{name}: unknown key {key!a}; expected one of {', '.join(key_types)}")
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


def submit_file(host: Host, client: Client, file: PlacementFile, *, prune: bool, dry_run: bool) -> rpc.Applied:
    """Declare the models of a file, or with `dry_run` only compare them. Print the node's notes and warnings.

    Servers are adopted once the file is known to fit, and before anything is pruned.
    """

    def submit(*, dry_run: bool) -> rpc.Applied:
        adopted = [table.entry for table in file.adopted]
        request = rpc.apply(
            models=file.models, adopted=adopted, prune=prune, dry_run=dry_run, **host.command_metadata()
        )
        return host.follow(client.stream(request))

    applied = submit(dry_run=dry_run or bool(file.adopted))
    if file.adopted:
        adoptions = reconcile_adopted(host, client, file.adopted, applied["adoptions"], dry_run=dry_run)
        if not dry_run:
            applied = submit(dry_run=False)
        applied["items"] += adoptions
    print_notes(host, applied)
    return applied


def print_notes(host: Host, applied: rpc.Applied) -> None:
    """Print the node's notes and warnings about a change."""
    for note in applied["notes"]:
        host.console.info(views.format_cell(note))
    for line in dict.fromkeys(line for item in applied["planned"] for line in views.format_hardware_warnings(item)):
        host.console.info(line)
    for warning in applied["warnings"]:
        host.console.info(f"warning: {views.format_cell(warning)}")
