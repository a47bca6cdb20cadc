"""The command table: every command's help, subcommands, options and arguments, without importing the commands.

`exo_cli.command_table` builds it on first use. Like bytecode, it is cached in `__pycache__` until a source changes. A
read-only installation uses exo's cache directory instead. Shell completion imports this module, so keep it cheap.
"""

# ruff: noqa: PTH103, PTH105, PTH116, PTH120, PTH123 - pathlib is slow to import
import marshal
import os
import sys

TYPE_CHECKING = False  # importing typing would slow down completion
if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from typing import Any

_IMPORT_ROOT = __file__.removesuffix("exo_cli/completion/table.py")
_CACHE_NAME = f"commands.{sys.implementation.cache_tag}.marshal"
_table: dict[str, Any] = {}


def load_command_table() -> dict[str, Any]:
    """Return the root command's entry, as `render_completion_table` describes it. Raises InternalError."""
    if not _table:
        _table.update(_read_cached_table() or _generate_table())
    return _table


def _read_cached_table() -> dict[str, Any] | None:
    for path in _iter_cache_paths():
        try:
            with open(path, "rb") as file:
                stamp, table = marshal.loads(file.read())
            if stamp == _stamp_sources(table["sources"]):
                return dict(table)
        except OSError, EOFError, ValueError, TypeError, KeyError:  # The cache is missing or damaged.
            continue
    return None


def _generate_table() -> dict[str, Any]:
    """Generate and cache the table. A new process does it, as this one may have imported code that has changed."""
    import ast
    import subprocess

    from exo_cli.engine.core.errors import InternalError
    from exo_cli.engine.system.software.installation import reinstall_command

    command = [sys.executable, "-m", "exo_cli.command_table"]
    process = subprocess.run(command, cwd=_IMPORT_ROOT, stdin=subprocess.DEVNULL, capture_output=True, check=False)
    if process.returncode != 0:
        reason = process.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        raise InternalError(f"cannot load exo's commands: {reason}", reinstall_command())
    table: dict[str, Any] = ast.literal_eval(process.stdout.splitlines()[-1].decode())
    content = marshal.dumps((_stamp_sources(table["sources"]), table))
    for path in _iter_cache_paths():
        if write_cache(path, content):
            break
    return table


def _stamp_sources(sources: Iterable[str]) -> tuple[str, list[tuple[int, int]]]:
    stats = [os.stat(_IMPORT_ROOT + source) for source in sources]
    return _IMPORT_ROOT, [(stat.st_mtime_ns, stat.st_size) for stat in stats]


def _iter_cache_paths() -> Iterator[str]:
    yield f"{_IMPORT_ROOT}exo_cli/completion/__pycache__/{_CACHE_NAME}"
    from exo_cli.engine.system.home.paths import find_paths

    try:
        yield f"{find_paths().cache}/{_CACHE_NAME}"
    except Exception:  # An invalid EXO_HOME is for the command to report.
        return


def write_cache(path: str, content: bytes) -> bool:
    """Replace a cache file atomically, and return whether that succeeded."""
    temp_path = f"{path}.{os.getpid()}"
    try:
        os.makedirs(os.path.dirname(path), mode=0o700, exist_ok=True)
        with open(temp_path, "wb") as file:
            file.write(content)
        os.replace(temp_path, path)
    except OSError:
        return False
    return True
