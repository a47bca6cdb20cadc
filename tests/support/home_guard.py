"""Refuse and record a process's access to exo's real folders, whether or not they exist on this machine.

`tests/conftest.py` guards pytest's processes. `tools/test-installed.sh` guards every Python process of its environment,
so this module imports only what Python loads at start-up.
"""

import os
import pwd
import sys

_BASES = (".local/share", ".local/state", ".cache", ".config", "Library/Application Support", "Library/Caches")
_VARIABLES = ("XDG_DATA_HOME", "XDG_STATE_HOME", "XDG_CACHE_HOME", "XDG_CONFIG_HOME")
_N_PATHS_BY_EVENT = {
    "open": 1, "os.listdir": 1, "os.scandir": 1, "os.mkdir": 1, "os.remove": 1, "os.rmdir": 1, "os.chmod": 1,
    "sqlite3.connect": 1, "os.rename": 2, "os.link": 2, "os.symlink": 2,
}  # fmt: skip


def list_real_folders():
    """Return the folders that exo would use with this environment, and with an empty one."""
    homes = {os.environ.get("HOME"), *(user.pw_dir for user in pwd.getpwall() if user.pw_uid == os.getuid())}
    bases = [f"{home.rstrip('/')}/{base}" for home in homes if home for base in _BASES]
    bases += filter(None, map(os.environ.get, _VARIABLES))
    folders = [f"{base}/exo-cli" for base in bases]
    folders += filter(None, [os.environ.get("EXO_HOME")])
    return sorted(map(os.path.normpath, folders))


def guard_folders(folders, log):
    """From now on, raise PermissionError for a path in `folders`. Callers may ignore that, so log it too."""
    prefixes = tuple(f"{folder}/" for folder in folders)

    def check(event, arguments):
        if event not in _N_PATHS_BY_EVENT:
            return
        for argument in arguments[: _N_PATHS_BY_EVENT[event]]:
            if not isinstance(argument, str | bytes | os.PathLike):
                continue
            path = os.fsdecode(argument).removeprefix("file://")
            if f"{path}/".startswith(prefixes):
                with open(log, "a") as file:  # noqa: PTH123
                    file.write(f"{os.environ.get('PYTEST_CURRENT_TEST') or sys.orig_argv}: {event} {path}\n")
                raise PermissionError(13, "a test must not touch the real home", path)

    sys.addaudithook(check)
