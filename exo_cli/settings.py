"""Settings: what an option is where it is not on the command line.

By one rule, for every long option: a variable (`EXO_PLACE_TIMEOUT`), then `timeout` under `[place]` in this user's
`config.toml`, then in the system's. A file that is not there costs a look, and nobody reads one for a TAB.
"""

import os
from collections.abc import Iterator, Sequence
from itertools import takewhile
from pathlib import Path
from typing import Any, cast

from exo_cli.engine.core.errors import BadDataError, ExoError
from exo_cli.engine.system.paths import NAME, find_paths, unusable

FILE = "config.toml"
OFF = "EXO_NO_CONFIG"
# What says how one call goes, and would make a nonsense of every other one. Of plugins EXO_NO_PLUGINS speaks.
NEVER = frozenset({"detach", "help", "plugins", "print", "version", "watch", "why"})
# What has to work whatever the files say: it helps to mend them, or is read by a shell that starts.
WITHOUT = frozenset({"completion", "doctor", "help", "schema", "version"})
_META = "exo.settings"
_RANKS = ("DEFAULT", "DEFAULT_MAP", "ENVIRONMENT", "COMMANDLINE")
_YES, _NO = frozenset({"1", "true", "yes", "on"}), frozenset({"0", "false", "no", "off"})


class Found:
    """A value, and the variable or the file that has it."""

    __slots__ = ("source", "value")

    def __init__(self, value: Any, source: str) -> None:
        """Take both."""
        self.value, self.source = value, source


def variable_of(key: str) -> str:
    """`EXO_PLACE_KEEP_ALIVE` for `place.keep-alive`."""
    return f"EXO_{key.replace('.', '_').replace('-', '_').upper()}"


def files() -> tuple[Path, ...]:
    """The user's file, then those of the system."""
    folders = [each for each in os.environ.get("XDG_CONFIG_DIRS", "").split(":") if each.startswith("/")]
    return (find_paths().config / FILE, *(Path(each) / NAME / FILE for each in folders or ("/etc/xdg",)))


class Settings:
    """What this process was told by its environment and by files. `sources`: where an option's value is from, if not
    from the command line.
    """

    def __init__(self) -> None:
        """Read the files that are there. One that cannot be read is the `fault`, and then none says anything.

        `slip`: what is wrong with a value that stands for an option of every command.
        """
        self.sources: dict[str, str] = {}
        self.slip: Exception | None = None
        self.tables: list[tuple[str, dict[str, Any]]] = []
        self.fault: ExoError | None = None
        try:
            self.tables = [] if os.environ.get(OFF) else [(str(file), read(file)) for file in files()]
        except ExoError as error:
            self.fault = error

    def find(self, key: str) -> Found | None:
        """What stands for an option; nothing where that is up to the command."""
        if os.environ.get(OFF):
            return None
        if written := os.environ.get(name := variable_of(key)):
            return Found(written, name)
        for file, table in self.tables:
            if (value := inside(table, key)) is not None:
                return Found(value, file)
        return None

    def written(self) -> Iterator[str]:
        """The keys that the files have."""
        for _, table in self.tables:
            yield from keys_in(table)


def read(file: Path) -> dict[str, Any]:
    """What a file holds; nothing where there is none. Raises ExoError."""
    try:
        if file.is_fifo():  # it might never end
            raise BadDataError(f"{file} is a pipe, and no file", f"ls -l {file}")
        with file.open("rb") as stream:
            # Imported late: most invocations have no config file.
            from exo_cli.engine.core.limits import MAX_FILE_BYTES
            from exo_cli.input_files import check_file_size, parse_toml

            content = stream.read(MAX_FILE_BYTES + 1)
        check_file_size(content, str(file), str(file))
        text = content.decode()
    except (FileNotFoundError, NotADirectoryError):
        return {}
    except OSError as error:
        raise unusable(file, error, "cannot read") from None
    except UnicodeDecodeError:
        raise BadDataError(f"{file} is not UTF-8 text", f"file {file}") from None
    try:
        return parse_toml(text, str(file), str(file))
    except ValueError as error:
        raise BadDataError(f"{file} is no TOML: {error}", f"{OFF}=1 exo config path") from None


def inside(table: dict[str, Any], key: str) -> object:
    """What a file says of `place.timeout`; None: nothing."""
    found: object = table
    for name in key.split("."):
        if not isinstance(found, dict):
            return None
        found = cast("dict[str, object]", found).get(name)
    return None if isinstance(found, dict) else found


def keys_in(table: dict[str, Any], before: str = "") -> Iterator[str]:
    """The keys of all values."""
    for name, each in table.items():
        if isinstance(each, dict):
            yield from keys_in(cast("dict[str, Any]", each), f"{before}{name}.")
        else:
            yield f"{before}{name}"


def settings_of(ctx: Any) -> Settings:
    """Those of this process, read once."""
    if _META not in ctx.meta:
        ctx.meta[_META] = Settings()
    return cast("Settings", ctx.meta[_META])


def check(ctx: Any, name: str, rest: Sequence[str]) -> None:
    """Raise what is wrong with the settings, unless this command helps to mend just that, or needs none of them."""
    settings = settings_of(ctx)
    wrong = settings.fault or (None if name == "config" else settings.slip)
    if wrong is None or name in WITHOUT or (name, *rest[:1]) == ("config", "path"):
        return
    if {"-h", "--help"}.isdisjoint(takewhile(lambda word: word != "--", rest)):
        raise wrong


def source_of(ctx: Any, name: str) -> str | None:
    """The variable or file that an option's value is from; None for the command line, or where it has none."""
    source = ctx.get_parameter_source(name)
    if source is None or source.name in {"COMMANDLINE", "DEFAULT"}:
        return None
    return settings_of(ctx).sources.get(name, variable_of(name))


def is_given(ctx: Any, name: str) -> bool:
    """Whether somebody says what an option is, now or for good."""
    return bool(ctx.get_parameter_source(name).name != "DEFAULT")


def untyped(ctx: Any) -> dict[str, list[str]]:
    """The parameters that are not from the command line, each with its options: they give way to those that are."""
    there = ctx.command.params
    return {each.name: list(each.opts) for each in there if ctx.get_parameter_source(each.name).name != "COMMANDLINE"}


def configure(command: Any) -> Any:
    """The command, with its options and those below it taken from the settings where they are not given."""
    for parameter in dict.fromkeys(_parameters(command)):
        if (name := long_name(parameter)) is not None:
            _configure(parameter, name)
    return command


def forgive(root: Any) -> Any:
    """The root, with what is wrong in a setting of its options kept for `check`, which knows the command's name."""
    for parameter in root.params:
        _forgive(parameter)
    return root


def _forgive(parameter: Any) -> None:
    strictly = parameter.process_value

    def process_value(ctx: Any, given: Any) -> Any:
        try:
            return strictly(ctx, given)
        except Exception as error:
            if ctx.get_parameter_source(parameter.name).name == "COMMANDLINE":
                raise
            if not isinstance(error, ExoError):
                error.__dict__.update(ctx=ctx, param=parameter)  # as typer has it say whose value it was
            settings_of(ctx).slip = error
            return None

    parameter.process_value = process_value


def _parameters(command: Any) -> Iterator[Any]:
    """Its own and those below it; commands share some."""
    yield from command.params
    for child in getattr(command, "commands", {}).values():
        yield from _parameters(child)


def long_name(parameter: Any) -> str | None:
    """`keep-alive` of `--keep-alive`; None for what no setting can stand for."""
    names = [each.removeprefix("--") for each in parameter.opts if each.startswith("--")]
    return names[0] if names and names[0] not in NEVER and not parameter.hidden else None


def _configure(parameter: Any, name: str) -> None:
    by_typer = parameter.consume_value

    def consume_value(ctx: Any, opts: Any) -> Any:
        value, source = by_typer(ctx, opts)
        if source.name == "COMMANDLINE":
            return value, source
        settings = settings_of(ctx)
        found = settings.find(".".join([*ctx.command_path.split()[1:], name]))
        if found is None:
            return value, source
        rank = "ENVIRONMENT" if found.source.startswith("EXO_") else "DEFAULT_MAP"
        if any(_RANKS.index(each) > _RANKS.index(rank) for each in (source.name, *_above(ctx, parameter.name))):
            return value, source
        settings.sources[parameter.name] = found.source
        return _as_typed(parameter, found.value), type(source)[rank]

    parameter.consume_value = consume_value


def _above(ctx: Any, name: str) -> Iterator[str]:
    """Where the same option is from before the command's name: what counts more there is not undone here."""
    above = ctx.parent
    while above is not None:
        if (source := above.get_parameter_source(name)) is not None:
            yield source.name
        above = above.parent


def _as_typed(parameter: Any, value: Any) -> Any:
    """A value as the command line would have given it."""
    if getattr(parameter, "is_flag", False):
        word = str(value).lower()
        return word in _YES if word in _YES | _NO else value
    if getattr(parameter, "multiple", False) or parameter.nargs != 1:
        return [str(each) for each in (value if isinstance(value, list) else str(value).split())]
    return str(value)
