"""`exo config`: get and set default options."""

import json
import math
import os
import re
import tomllib
from collections.abc import Sequence
from difflib import get_close_matches
from pathlib import Path
from typing import Annotated, Any, cast

import typer

from exo_cli.api import HeadersOption, Host, NotFoundError, OutputOption, UsageError
from exo_cli.completion.table import load_command_table
from exo_cli.config.settings import (
    Settings,
    SettingValue,
    anchor_setting,
    config_files,
    get_settings,
    iter_keys,
    lookup_key,
    read_config,
)
from exo_cli.engine.core.errors import BadDataError
from exo_cli.engine.core.hints import quote
from exo_cli.engine.system.filesystem.files import open_atomic, quote_path
from exo_cli.engine.system.filesystem.text import decode_text, find_declared_encoding
from exo_cli.engine.system.home.paths import ensure_dir
from exo_cli.engine.system.serve_address import check_serve_scheme
from exo_cli.ui import views
from exo_cli.ui.console import format_json, sanitize


def update_config_file(file: Path, key: str, values: Sequence[str]) -> None:
    """Set a key in a config file, or remove it if `values` is empty. Comments, encoding and CRLF are preserved.

    Raises:
        BadDataError: the file's layout cannot be edited automatically.
        FailedError, AuthError: the file cannot be written.
    """
    real_path = Path(os.path.realpath(file))  # config files are often symlinks
    old_config = read_config(real_path)
    old_bytes = real_path.read_bytes() if real_path.exists() else b""
    value = _to_toml_value(values)
    try:
        text = edit_toml(decode_text(old_bytes), key, value)
        # Parse the result to verify the edit: tomlkit can misplace a key among dotted keys and split tables.
        new_config = tomllib.loads(text)
        has_same_other_keys = {*iter_keys(new_config), key} == {*iter_keys(old_config), key}
        if not has_same_other_keys or lookup_key(new_config, key) != value:
            raise ValueError("unsupported layout")
    except ValueError as error:
        raise BadDataError(f"cannot update {file}: {error}; edit it by hand", f"cat {quote_path(file)}") from None

    ensure_dir(real_path.parent)
    encoding = find_declared_encoding(old_bytes) or "utf-8"
    if "\r\n" in old_bytes.decode(encoding):
        text = text.replace("\n", "\r\n")
    with open_atomic(real_path, replace=True) as stream:
        stream.write(text.encode(encoding))


def _to_toml_value(values: Sequence[str]) -> object:
    """Return None, one value or a list, with booleans and whole numbers converted from their text."""
    items = [json.loads(value) if re.fullmatch(r"true|false|0|[1-9][0-9]{0,17}", value) else value for value in values]
    if not items:
        return None
    return items[0] if len(items) == 1 else items


def edit_toml(text: str, key: str, value: object) -> str:
    """Return the TOML text with a dotted key set, or removed if `value` is None. Raises ValueError."""
    import tomlkit

    *sections, name = key.split(".")
    document = tomlkit.parse(text)
    table: Any = document
    for section in sections:
        if section not in table:
            if value is None:
                return text
            table[section] = {}
        table = table[section]
        if not isinstance(table, dict):
            raise ValueError(f"{section} is not a table")
    if value is None:
        table.pop(name, None)
    else:
        # Serialize as JSON, whose escapes are valid TOML 1.0. tomlkit would write `\e`, which tomllib rejects.
        # TOML also forbids a raw DEL character, which JSON leaves unescaped.
        table[name] = tomlkit.value(json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f"))
    return document.as_string()


app = typer.Typer(
    help="Get and set default options.", rich_markup_mode=None, add_completion=False, no_args_is_help=True
)
SETTING = views.Kind(
    "Setting",
    "setting",
    "key",
    (
        views.Column("KEY", views.field_formatter("key")),
        views.Column("VALUE", views.field_formatter("value"), elastic=True),
        views.Column("SOURCE", views.field_formatter("source"), elastic=True),
    ),
)
_VALUE_PATTERNS = {"number": re.compile(r"-?[0-9]+(\.[0-9]+)?"), "time": re.compile(r"[0-9]+(\.[0-9]+|[smhd])?")}
KeyArgument = Annotated[
    str, typer.Argument(metavar="KEY", help="Option name prefixed by its command, e.g. output, place.timeout.")
]


@app.command()
def get(ctx: typer.Context, key: KeyArgument) -> None:
    """Print the configured value of an option. Exits with 3 if it is not set."""
    _lookup_option_kind(ctx, key)  # raises for an unknown key
    if (setting := get_settings(ctx).find(key)) is None:
        raise NotFoundError(f"{key} is not set", f"exo config set {quote(key)} VALUE")
    values = setting.value if isinstance(setting.value, list) else [setting.value]
    for value in map(_to_json_value, values):
        text = value if isinstance(value, str) else format_json(value)
        Host.of(ctx).console.data(sanitize(text))


@app.command("set")
def set_value(
    ctx: typer.Context,
    key: KeyArgument,
    values: Annotated[
        list[str] | None,
        typer.Argument(metavar="VALUE", help="Value, or several for a list.", show_default="unset the key"),
    ] = None,
) -> None:
    """Save a default in the user's config file and print the file's path. Command-line options take precedence."""
    file = config_files()[0]  # the user's file
    values = [anchor_setting(key, value) for value in values or ()]
    removes_stored_key = not values and lookup_key(read_config(file), key) is not None
    if not removes_stored_key:  # An unknown key that is already in the file can still be removed.
        _validate_setting(ctx, key, values)
    update_config_file(file, key, values)
    host = Host.of(ctx)
    host.console.data(sanitize(str(file)))
    effective = Settings().find(key)
    if effective is not None and effective.source != str(file):
        host.console.info(f"the effective value comes from {effective.source}")


@app.command()
def unset(ctx: typer.Context, key: KeyArgument) -> None:
    """Remove a default from the user's config file (same as set without a value)."""
    set_value(ctx, key, None)


@app.command()
def explain(
    ctx: typer.Context,
    key: Annotated[
        str | None, typer.Argument(metavar="KEY", help="Option to explain.", show_default="all that are set")
    ] = None,
    output: OutputOption = None,
    headers: HeadersOption = True,
) -> None:
    """Show configured values and the variable or file that sets each."""
    host = Host.of(ctx)
    settings = get_settings(ctx)
    option_kinds = load_command_table()["settings"]
    if key is not None:
        _lookup_option_kind(ctx, key)  # raises for an unknown key
    keys = [key] if key else list(option_kinds)
    values = {name: settings.find(name) for name in keys}
    default = SettingValue(None, "default")
    # Leave out the options that are not set, unless one was asked for by name.
    items = [_setting_item(name, value or default) for name, value in values.items() if value or key]
    host.show_list(SETTING, {"items": items}, "nothing is set")


@app.command()
def path(ctx: typer.Context) -> None:
    """Print the path of the user's config file, even if it does not exist."""
    Host.of(ctx).console.data(sanitize(str(config_files()[0])))


def _setting_item(key: str, setting: SettingValue) -> dict[str, Any]:
    return {"key": key, "value": _to_json_value(setting.value), "source": setting.source}


def _to_json_value(value: object) -> object:
    """Convert a TOML value for JSON output. Dates, times and non-finite numbers become strings."""
    if isinstance(value, list):
        return [_to_json_value(item) for item in cast("list[object]", value)]
    is_plain = value is None or isinstance(value, str | int) or (isinstance(value, float) and math.isfinite(value))
    return value if is_plain else str(value)


def _validate_setting(ctx: typer.Context, key: str, values: list[str]) -> None:
    """Raise UsageError for an unknown key, or for a value that does not match the option's type or choices."""
    kind = _lookup_option_kind(ctx, key)
    pattern = _VALUE_PATTERNS.get(kind) if isinstance(kind, str) else None
    for value in values:
        try:
            value.encode()
        except UnicodeEncodeError:
            raise UsageError(f"{value!a} is not UTF-8 text", f"exo config explain {quote(key)}") from None
        if pattern and not pattern.fullmatch(value):
            raise UsageError(f"{key} must be a {kind}, not {value!a}", f"exo config explain {quote(key)}")
        if kind == "number":
            cast("Any", ctx.find_root().command).check_setting(ctx, key, value)
        if key == "serve.listen" or key.endswith(".serve"):
            check_serve_scheme(value, f"exo config set {quote(key)}")
    if kind is None:  # The option is a flag.
        _check_choices(key, values, ("true", "false"))
    elif isinstance(kind, tuple):
        _check_choices(key, values, kind)


def _check_choices(key: str, values: list[str], choices: tuple[str, ...]) -> None:
    for value in values:
        prefix = value.partition("=")[0] + "="  # The choice `value=` accepts any `value=PATH`.
        if value not in choices and prefix not in choices:
            raise UsageError(
                f"{key} must be one of {', '.join(choices)}, not {value!a}", f"exo config set {quote(key)} {choices[0]}"
            )


def _is_plugin_key(host: Host, key: str) -> bool:
    """Return whether the key is under an active plugin's name. A plugin's options are unknown until it runs."""
    return any(key.startswith(f"{plugin.name}.") for plugin in host.plugins() if plugin.status == "active")


def _lookup_option_kind(ctx: typer.Context, key: str) -> str | tuple[str, ...] | None:
    """Return an option's type name, its tuple of choices, or None for a flag. Raises UsageError for an unknown key."""
    option_kinds: dict[str, str | tuple[str, ...] | None] = load_command_table()["settings"]
    if key in option_kinds:
        return option_kinds[key]
    if _is_plugin_key(Host.of(ctx), key):
        return ""  # any text
    hints = [f"exo config explain {quote(name)}" for name in get_close_matches(key, option_kinds, n=2)]
    raise UsageError(f"unknown option {key!a}", *(hints or ["exo config --help"]))
