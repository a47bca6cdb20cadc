"""Discover command plugins without importing them; `loader` runs them.

Plugins are entry points in the group `exo.commands.v1` or `exo-NAME` executables on PATH. Built-in commands shadow
entry points, which shadow executables. Shell completion imports this module, so keep its imports cheap.
"""

import os
import sys

from exo_cli.commands import COMMANDS
from exo_cli.completion.table import write_cache

TYPE_CHECKING = False  # importing typing would slow down completion
if TYPE_CHECKING:
    from exo_cli.api import Host

ENTRY_POINT_GROUP = "exo.commands.v1"
# Known exo-NAME executables that are not plugins.
RESERVED_NAMES = frozenset({"cli", "bench", "tools"})
OWN_EXECUTABLE = "exo-cli"
"""Alternate name of the `exo` executable."""
ENTRY_POINT, PROGRAM = "entry point", "program"
ACTIVE = "active"
_CACHE_COLUMNS = 6


class Plugin:
    """A discovered plugin command. `status` is `active`, or the reason it is inactive."""

    __slots__ = ("dist", "name", "source", "status", "summary", "target", "version")

    def __init__(self, name: str, source: str, target: str, dist: str, version: str, summary: str) -> None:
        """Store the metadata. `target` is `module:attribute` or an executable's path."""
        self.name = name
        self.source = source
        self.target = target
        self.dist = dist
        self.version = version
        self.summary = summary
        self.status = ACTIVE

    def to_cache_row(self) -> tuple[str, ...]:
        """Return the fields stored in the discovery cache."""
        return (self.name, self.source, self.target, self.dist, self.version, self.summary)

    def run(self, host: Host, arguments: list[str]) -> int:
        """Run the plugin with the given arguments and return its exit code."""
        from exo_cli.plugins.loader import run_plugin

        return run_plugin(host, self, arguments)

    def __str__(self) -> str:
        """Identify the plugin in error messages."""
        return f"{self.name} ({self.dist} {self.version})" if self.dist else f"{self.name} ({self.target})"


def discover_plugins(*, cached: bool = True) -> list[Plugin]:
    """Return all installed plugins. Of several with the same name, only the first is active.

    EXO_NO_PLUGINS disables all plugins, and EXO_PLUGINS is an allowlist.

    With `cached=False`, the distributions are scanned instead of reading the cache. This is for shell completion,
    which would otherwise spend more time importing the module that locates the cache than the scan takes.
    """
    if os.environ.get("EXO_NO_PLUGINS"):
        return []
    shadow_reasons = {row.name: "shadowed by the built-in command" for row in COMMANDS}
    entry_points = find_entry_points() if cached else scan_entry_points(sys.path)
    plugins = [*entry_points, *find_executable_plugins()]
    if allowlist := os.environ.get("EXO_PLUGINS"):
        plugins = [plugin for plugin in plugins if plugin.name in allowlist.split(",")]
    for plugin in plugins:
        if not is_valid_command_name(plugin.name):
            plugin.status = "reserved name" if plugin.name in RESERVED_NAMES else "invalid name"
        elif plugin.name in shadow_reasons:
            plugin.status = shadow_reasons[plugin.name]
        else:  # This plugin stays active, and shadows any later one of its name.
            shadow_reasons[plugin.name] = f"shadowed by {plugin.dist or plugin.target}"
    return plugins


def is_valid_command_name(name: str) -> bool:
    """Return whether a name is lowercase alphanumeric ASCII, starts with a letter and is not reserved."""
    return name.isascii() and name.isalnum() and name[0].isalpha() and name.islower() and name not in RESERVED_NAMES


def find_entry_points() -> list[Plugin]:
    """Return the entry-point plugins, cached in a TSV file until a directory on `sys.path` changes."""
    key = _cache_key(sys.path)
    cache_path = _cache_path()
    try:
        with open(cache_path, encoding="utf-8") as file:  # noqa: PTH123 - pathlib is too slow to import for completion
            cached_key, *rows = file.read().split("\n")
        if cached_key == key:
            cell_rows = [row.split("\t") for row in rows]
            return [Plugin(*cells) for cells in cell_rows if len(cells) == _CACHE_COLUMNS]
    except OSError, ValueError:
        pass

    plugins = scan_entry_points(sys.path)
    rows = ["\t".join(plugin.to_cache_row()) for plugin in plugins]
    write_cache(cache_path, "\n".join([key, *rows]).encode(errors="replace"))
    return plugins


def _cache_path() -> str:
    from exo_cli.engine.system.home.paths import find_paths

    return f"{find_paths().cache}/plugins-{sys.version_info[0]}.{sys.version_info[1]}.tsv"


def _cache_key(directories: list[str]) -> str:
    """Return one line of text that changes whenever one of the directories is modified."""
    parts: list[str] = []
    for directory in directories:
        try:
            parts.append(f"{directory}:{os.stat(directory or '.').st_mtime_ns}")  # noqa: PTH116
        except OSError:
            continue
    return "\x1f".join(parts).replace("\n", " ")


def scan_entry_points(directories: list[str]) -> list[Plugin]:
    """Read the plugin entry points of every distribution in the directories."""
    plugins: list[Plugin] = []
    for directory in directories:
        try:
            names = sorted(os.listdir(directory or "."))  # noqa: PTH208
        except OSError:
            continue
        for name in names:
            if name.endswith((".dist-info", ".egg-info")):
                plugins += _read_distribution(f"{directory or '.'}/{name}", directories)
    return plugins


def _read_distribution(directory: str, import_paths: list[str]) -> list[Plugin]:
    """Return the plugins that the `entry_points.txt` of a `NAME-VERSION.dist-info` or `.egg-info` directory lists."""
    entry_points_text = _read_text(f"{directory}/entry_points.txt")
    if ENTRY_POINT_GROUP not in entry_points_text:
        return []
    _, _, directory_name = directory.rpartition("/")
    stem, _, _ = directory_name.rpartition(".")
    dist, _, version = stem.partition("-")
    dist_summary = _read_distribution_summary(directory)

    plugins: list[Plugin] = []
    for name, target in _parse_entry_points(entry_points_text):
        module, _, _ = target.partition(":")
        summary = _read_module_summary(module, import_paths) or dist_summary
        cells = (name, ENTRY_POINT, target, dist.replace("_", "-"), version, summary)
        plugins.append(Plugin(*(cell.replace("\t", " ") for cell in cells)))  # Tabs delimit the cache's cells.
    return plugins


def _parse_entry_points(text: str) -> list[tuple[str, str]]:
    """Return the name and `module:attribute` of each entry in exo's section of an `entry_points.txt`."""
    entries: list[tuple[str, str]] = []
    in_exo_group = False
    for line in map(str.strip, text.split("\n")):
        if line.startswith("["):
            in_exo_group = line == f"[{ENTRY_POINT_GROUP}]"
        elif in_exo_group and "=" in line:
            name, _, value = line.partition("=")
            target, _, _extras = value.strip().partition(" ")
            entries.append((name.strip(), target))
    return entries


def _read_distribution_summary(directory: str) -> str:
    metadata = _read_text(f"{directory}/METADATA") or _read_text(f"{directory}/PKG-INFO")
    summary = ""
    for line in metadata.split("\n"):
        if not line.strip():  # the end of the headers
            break
        if line.startswith("Summary:"):
            summary = " ".join(line.removeprefix("Summary:").split())
    return summary


def _read_module_summary(module: str, directories: list[str]) -> str:
    """Read the first line of a module's docstring, or "", without importing it. It is that command's summary."""
    stem = module.replace(".", "/")
    for directory in directories:
        for path in (f"{directory or '.'}/{stem}/__init__.py", f"{directory or '.'}/{stem}.py"):
            before_quotes, quotes, rest = _read_text(path)[:4000].partition('"""')
            starts_with_docstring = quotes and not before_quotes.strip()
            if starts_with_docstring:
                docstring = rest.partition('"""')[0]
                first_line = docstring.partition("\n")[0]
                return first_line.strip().rstrip(".")
    return ""


def _read_text(path: str) -> str:
    try:
        with open(path, encoding="utf-8", errors="replace") as file:  # noqa: PTH123
            return file.read()
    except OSError:
        return ""


def find_executable_plugins() -> list[Plugin]:
    """Return a plugin for each `exo-NAME` executable on PATH."""
    plugins: list[Plugin] = []
    for directory in trusted_path_dirs():
        try:
            names = sorted(os.listdir(directory))  # noqa: PTH208
        except OSError:
            continue
        for name in names:
            if not name.startswith("exo-") or name == OWN_EXECUTABLE:
                continue
            path = f"{directory}/{name}"
            if is_executable(path):
                command = name.removeprefix("exo-")
                summary = f"program {name} on PATH"
                plugins.append(Plugin(command, source=PROGRAM, target=path, dist="", version="", summary=summary))
    return plugins


def trusted_path_dirs() -> list[str]:
    """Return the PATH entries that are absolute and not world-writable."""
    directories: list[str] = []
    for directory in os.environ.get("PATH", "").split(os.pathsep):
        try:
            if directory.startswith("/") and not os.stat(directory).st_mode & 0o002:  # noqa: PTH116
                directories.append(directory)
        except OSError:
            continue
    return directories


def is_executable(path: str) -> bool:
    """Return whether the path is an executable file."""
    return os.path.isfile(path) and os.access(path, os.X_OK)  # noqa: PTH113
