"""Option defaults from the environment and config files.

Every long option resolves in the same order: the command line, a variable (`EXO_PLACE_TIMEOUT`), the user's
`config.toml` (`timeout` under `[place]`), then the system's. Shell completion reads no config.
"""

import os
from collections.abc import Callable, Iterator, Sequence
from itertools import takewhile
from pathlib import Path
from typing import Any, NamedTuple, cast

from exo_cli.engine.core.errors import BadDataError, ExoError, UsageError
from exo_cli.engine.core.hints import Hint, quote
from exo_cli.engine.system.home.paths import APP_NAME, find_paths, path_error
from exo_cli.engine.system.working_directory import make_absolute

CONFIG_FILE = "config.toml"
NO_CONFIG_ENV = "EXO_NO_CONFIG"
# These options only make sense for a single invocation. Use EXO_NO_PLUGINS to disable plugins.
UNCONFIGURABLE_OPTIONS = frozenset(
    {
        "continue", "conversation", "detach", "help", "install", "interactive", "plugins", "preview", "print", "reset",
        "save-as", "version", "watch", "why",
    }
)  # fmt: skip
# A restarted node and its server read these again, in the root directory.
_NODE_PATH_KEYS = frozenset(
    {
        "node.start.api-key-file", "node.start.llama-server", "node.start.record",
        "serve.api-key-file", "serve.tls-cert", "serve.tls-key",
    }
)  # fmt: skip
# These commands must work with a broken config: they help to fix it, or run at shell startup.
CONFIG_EXEMPT_COMMANDS = frozenset({"completion", "doctor", "help", "schema", "version"})
_CONTEXT_KEY = "exo.settings"
# typer's names for where a value came from, lowest precedence first. DEFAULT_MAP stands for a config file.
_SOURCE_PRECEDENCE = ("DEFAULT", "DEFAULT_MAP", "ENVIRONMENT", "COMMANDLINE")
_TRUE_VALUES = frozenset({"1", "true", "yes", "on"})
_FALSE_VALUES = frozenset({"0", "false", "no", "off"})


class SettingValue(NamedTuple):
    """A setting's value and the environment variable or file it came from."""

    value: Any
    source: str


def env_var_name(key: str) -> str:
    """Return the environment variable for a key: `EXO_PLACE_KEEP_ALIVE` for `place.keep-alive`."""
    return f"EXO_{key.replace('.', '_').replace('-', '_').upper()}"


def anchor_setting(key: str, value: str) -> str:
    """Return a setting's value as it must be for a node, or its server, in another working directory."""
    name, _, model = value.partition("=")
    if key == "serve.alias" and model.startswith(("./", "../")):
        return f"{name}={make_absolute(model)}"
    if key == "node.start.llama-server" and (os.sep not in value or value.startswith("~")):
        return value  # The option searches PATH for a name, and expands `~`.
    if key in _NODE_PATH_KEYS and value and not value.startswith(os.sep):
        return make_absolute(os.path.expanduser(value))  # noqa: PTH111 - Path raises for an unknown user
    return value


def _check_paths(key: str, setting: SettingValue) -> None:
    """Raise UsageError if a config file has a relative path that a node would read in its own working directory."""
    values = [str(item) for item in (setting.value if isinstance(setting.value, list) else [setting.value])]
    for value in values:
        if anchor_setting(key, value) != value:
            hint = Hint(f"exo config set {key} {' '.join(map(quote, values))}", "in the folder where that path begins")
            raise UsageError(f"{setting.source}: {key} needs an absolute path, not {value!a}", hint)


def config_files() -> tuple[Path, ...]:
    """Return the config file paths in precedence order: user, then system."""
    entries = os.environ.get("XDG_CONFIG_DIRS", "").split(":")
    system_dirs = [entry for entry in entries if entry.startswith("/")] or ["/etc/xdg"]
    system_files = [Path(directory) / APP_NAME / CONFIG_FILE for directory in system_dirs]
    return (find_paths().config / CONFIG_FILE, *system_files)


class Settings:
    """Settings from the environment and config files.

    Attributes:
        sources: the variable or file that supplied each option's value.
        value_error: the deferred error from an invalid setting of a root option.
        load_error: the error from reading a config file.
    """

    def __init__(self) -> None:
        """Read the config files. If one fails to load, record the error and ignore them all."""
        self.sources: dict[str, str] = {}
        self.value_error: Exception | None = None
        self.tables: list[tuple[str, dict[str, Any]]] = []
        self.load_error: ExoError | None = None
        if os.environ.get(NO_CONFIG_ENV):
            return
        try:
            self.tables = [(str(file), read_config(file)) for file in config_files()]
        except ExoError as error:
            self.load_error = error

    def find(self, key: str) -> SettingValue | None:
        """Return a key's value from the environment, or else from the first config file that sets it."""
        if os.environ.get(NO_CONFIG_ENV):
            return None
        name = env_var_name(key)
        if env_value := os.environ.get(name):
            return SettingValue(env_value, name)
        for file, table in self.tables:
            if (value := lookup_key(table, key)) is not None:
                return SettingValue(value, file)
        return None

    def format_warnings(self, plugin_names: Callable[[], Sequence[str]]) -> Iterator[str]:
        """Yield a warning for each unknown key. Third-party plugins are exempt: their options are unknown here."""
        for file, table in self.tables:
            if not table:
                continue
            from exo_cli.completion.table import load_command_table
            from exo_cli.config.input_files import format_unknown_keys

            root = load_command_table()
            known_keys = root["settings"]
            unknown_keys = [key for key in iter_keys(table) if key not in known_keys]
            if unknown_keys:
                plugin_prefixes = tuple(f"{name}." for name in plugin_names() if name not in root["commands"])
                unknown_keys = [key for key in unknown_keys if not key.startswith(plugin_prefixes)]
                yield from format_unknown_keys(file, unknown_keys, known_keys)


def read_config(file: Path) -> dict[str, Any]:
    """Parse a config file, treating a missing file as empty. Raises ExoError."""
    try:
        if file.is_fifo():  # reading could block forever
            raise BadDataError(f"{file} is a pipe, not a regular file", f"ls -l {quote(file)}")
        with file.open("rb") as stream:
            # Imported late: most invocations have no config file.
            from exo_cli.config.input_files import decode_input, parse_toml
            from exo_cli.engine.core.limits import MAX_FILE_BYTES

            content = stream.read(MAX_FILE_BYTES + 1)
    except FileNotFoundError, NotADirectoryError:
        return {}
    except OSError as error:
        raise path_error(file, error, "cannot read") from None
    return parse_toml(decode_input(content, str(file)), str(file), "exo config path")


def lookup_key(table: dict[str, Any], key: str) -> object:
    """Return the value at a dotted key such as `place.timeout`, or None if it is missing or a table."""
    value: object = table
    for name in key.split("."):
        if not isinstance(value, dict):
            return None
        value = cast("dict[str, object]", value).get(name)
    return None if isinstance(value, dict) else value


def iter_keys(table: dict[str, Any], prefix: str = "") -> Iterator[str]:
    """Yield the dotted key of every value in a nested table."""
    for name, value in table.items():
        if isinstance(value, dict):
            yield from iter_keys(cast("dict[str, Any]", value), f"{prefix}{name}.")
        else:
            yield f"{prefix}{name}"


def iter_config_options(node: dict[str, Any], prefix: str = "") -> Iterator[tuple[str, str | tuple[str, ...] | None]]:
    """Yield the dotted key and completion kind of each configurable option under a node of the completion table."""
    for option, (_, kind) in node["options"].items():
        name = option.removeprefix("--")
        # `--no-wait` has no key of its own if there is a `--wait`.
        is_negation = name.startswith("no-") and f"--{name.removeprefix('no-')}" in node["options"]
        if option.startswith("--") and name not in UNCONFIGURABLE_OPTIONS and not is_negation:
            yield f"{prefix}{name}", kind
    for name, child in node["commands"].items():
        yield from iter_config_options(child, f"{prefix}{name}.")


def get_settings(ctx: Any) -> Settings:
    """Return the settings cached on the context, loading them on first use."""
    if _CONTEXT_KEY not in ctx.meta:
        ctx.meta[_CONTEXT_KEY] = Settings()
    return cast("Settings", ctx.meta[_CONTEXT_KEY])


def check_settings(ctx: Any, name: str, rest: Sequence[str]) -> None:
    """Raise any error from a config file or a root option's setting, unless the subcommand `name` must run anyway."""
    settings = get_settings(ctx)
    error: Exception | None = settings.load_error
    if error is None and name != "config":  # `exo config` is how the user corrects an invalid value.
        error = settings.value_error
    if error is not None and not _runs_with_broken_config(name, rest):
        raise error


def _runs_with_broken_config(command: str, args: Sequence[str]) -> bool:
    is_config_path = command == "config" and list(args[:1]) == ["path"]
    options = takewhile(lambda arg: arg != "--", args)
    asks_for_help = any(option in {"-h", "--help"} for option in options)
    return command in CONFIG_EXEMPT_COMMANDS or is_config_path or asks_for_help


def option_source(ctx: Any, name: str) -> str | None:
    """Return the variable or file that set an option, or None for the command line or the default."""
    source = ctx.get_parameter_source(name)
    if source is None or source.name in {"COMMANDLINE", "DEFAULT"}:
        return None
    return get_settings(ctx).sources.get(name, env_var_name(name))


def is_option_set(ctx: Any, name: str) -> bool:
    """Return whether an option was set on the command line, in the environment or in a config file."""
    return bool(ctx.get_parameter_source(name).name != "DEFAULT")


def implicit_options(ctx: Any) -> dict[str, list[str]]:
    """Map each parameter that is not on the command line to its flags. In a conflict, these give way."""
    params = ctx.command.params
    return {
        param.name: list(param.opts) for param in params if ctx.get_parameter_source(param.name).name != "COMMANDLINE"
    }


def apply_settings(command: Any) -> Any:
    """Make omitted options in a command tree fall back to the settings, and return the command."""
    for parameter in dict.fromkeys(_iter_parameters(command)):  # Patch a shared parameter only once.
        if (name := setting_name(parameter)) is not None:
            _apply_setting(parameter, name)
    return command


def defer_setting_errors(root: Any) -> Any:
    """Defer errors in the root options' settings to `check_settings`, which knows the subcommand. Return the root."""
    for parameter in root.params:
        _defer_parameter_error(parameter)
    return root


def _defer_parameter_error(parameter: Any) -> None:
    """Make a parameter store an invalid setting's error in `value_error`. A bad command-line value still raises."""
    original_process_value = parameter.process_value

    def process_value(ctx: Any, raw: Any) -> Any:
        try:
            return original_process_value(ctx, raw)
        except Exception as error:
            if ctx.get_parameter_source(parameter.name).name == "COMMANDLINE":
                raise
            if not isinstance(error, ExoError):
                error.__dict__.update(ctx=ctx, param=parameter)  # typer uses these to name the option
            get_settings(ctx).value_error = error
            return None

    parameter.process_value = process_value


def _iter_parameters(command: Any) -> Iterator[Any]:
    """Yield the parameters of a command and its subcommands. Shared parameters repeat."""
    yield from command.params
    for child in getattr(command, "commands", {}).values():
        yield from _iter_parameters(child)


def setting_name(parameter: Any) -> str | None:
    """Return an option's setting name (`keep-alive` for `--keep-alive`), or None if it is not configurable."""
    names: list[str] = [flag.removeprefix("--") for flag in parameter.opts if flag.startswith("--")]
    if not names or names[0] in UNCONFIGURABLE_OPTIONS or parameter.hidden:
        return None
    return names[0]


def _apply_setting(parameter: Any, name: str) -> None:
    """Make a parameter take its value from the setting `name`, unless a source of higher precedence has set it."""
    typer_consume_value = parameter.consume_value

    def consume_value(ctx: Any, opts: Any) -> Any:
        typer_value, typer_source = typer_consume_value(ctx, opts)
        if typer_source.name == "COMMANDLINE":
            return typer_value, typer_source
        settings = get_settings(ctx)
        command_names = ctx.command_path.split()[1:]  # without `exo`
        key = ".".join([*command_names, name])
        setting = settings.find(key)
        if setting is None:
            return typer_value, typer_source

        setting_kind = "ENVIRONMENT" if setting.source.startswith("EXO_") else "DEFAULT_MAP"
        # Check the parent commands too, so that a setting does not override `exo -o json ...`.
        other_kinds = (typer_source.name, *_parent_sources(ctx, parameter.name))
        if any(_takes_precedence(kind, over=setting_kind) for kind in other_kinds):
            return typer_value, typer_source
        if setting_kind == "DEFAULT_MAP":
            _check_paths(key, setting)
        settings.sources[parameter.name] = setting.source
        source_enum = type(typer_source)  # typer's ParameterSource
        return _to_cli_value(parameter, setting.value), source_enum[setting_kind]

    parameter.consume_value = consume_value


def _takes_precedence(source: str, *, over: str) -> bool:
    return _SOURCE_PRECEDENCE.index(source) > _SOURCE_PRECEDENCE.index(over)


def _parent_sources(ctx: Any, name: str) -> Iterator[str]:
    """Yield where each parent command of the typer context `ctx` got its value for the option `name`.

    Each item is the name of a `ParameterSource`. For example, `exo -o json status` yields "COMMANDLINE" for `output`.
    """
    parent = ctx.parent
    while parent is not None:
        if (source := parent.get_parameter_source(name)) is not None:
            yield source.name
        parent = parent.parent


def _to_cli_value(parameter: Any, value: Any) -> Any:
    """Convert a setting to what the parser would produce: a bool for a flag, a list of strings, or a string."""
    if getattr(parameter, "is_flag", False):
        text = str(value).lower()
        if text in _TRUE_VALUES:
            return True
        if text in _FALSE_VALUES:
            return False
        return value  # typer validates it
    if getattr(parameter, "multiple", False) or parameter.nargs != 1:
        items = value if isinstance(value, list) else str(value).split()
        return [str(item) for item in items]
    return str(value)
