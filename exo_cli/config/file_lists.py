"""List the files that a folder or a recursive pattern stands for, without those that nobody means to send."""

import os
import re
import subprocess
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from enum import StrEnum
from pathlib import Path
from typing import NamedTuple

from exo_cli.engine.core.errors import BadDataError, UsageError
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.limits import MAX_FILE_BYTES, MAX_REQUEST_BYTES
from exo_cli.engine.system.filesystem.files import quote_path
from exo_cli.engine.system.filesystem.text import find_declared_encoding

_DEPENDENCY_FOLDERS = ("node_modules", "__pycache__")
_GENERATED_FOLDER_MARKERS = ("pyvenv.cfg", "CACHEDIR.TAG")
_SECRET_NAME = re.compile(
    r"(.*\.(env|pem|key|ppk|p12|pfx|jks|kdbx|secret|token|tfvars|tfstate)|\.env\..*|\.(netrc|npmrc|pypirc|pgpass)"
    r"|kubeconfig|secret\.next|.*-key(\.previous)?|keys(\.txt)?|(.*[._-])?token(\.txt|\.json)?|env(?=\.)"
    r"|(.*[._-])?(secrets?|credentials?|passwords?|api[_-]?keys?)(([._-].*)?\.(json|ya?ml|toml|ini|txt|csv))?)"
    r"(~|\.(bak|backup|old|orig|enc|local|dev|development|staging|prod|production))*",
    re.IGNORECASE,
)
_SECRET_TEXT = re.compile(
    r"-----BEGIN [A-Z ]{0,20}PRIVATE KEY( BLOCK)?-----"
    r"|\b(AKIA[A-Z0-9]{16}|gh[opsu]_\w{36}|github_pat_\w{40}|hf_[A-Za-z0-9]{34}|xox[bp]-[\w-]{24}"
    r"|sk-(ant-|proj-)[\w-]{40}|sk-[A-Za-z0-9]{48}|sk_live_\w{24}|AIza[\w-]{35})"
)
_HEAD_BYTES = 8192
_MAX_LISTED_NAMES = 3


class SkipReason(StrEnum):
    """Why a file is left out, in the words of the report."""

    HIDDEN = "hidden"
    IGNORED = "ignored"
    SECRET = "possibly secret"
    LINK = "links or special files"
    IMAGE = "images"
    NOT_TEXT = "not readable as text"


class _IgnoreFile(NamedTuple):
    """The patterns of a `.gitignore`. `prefix` is the real path, with a final slash, that they are relative to."""

    prefix: str
    matches: Callable[[str], bool]


class FileLister:
    """Walks folders, and collects what it has skipped. Beyond `max_entries` in total, it raises UsageError."""

    def __init__(self, max_entries: int) -> None:
        self._max_entries = max_entries
        self._n_entries = 0
        self._skipped = defaultdict[SkipReason, list[str]](list)
        self._rules_by_folder = dict[Path, list[_IgnoreFile]]()

    def walk(self, folder: str, pattern: str = "*") -> Iterator[str]:
        """Yield the files in and below `folder` by name, if they match the gitignore-style `pattern`.

        An unreadable subfolder is yielded like a file, for the caller to report. Raises BadDataError for `folder`.
        """
        real_path = Path(os.path.realpath(folder))
        rules = _load_outer_rules(real_path)
        wanted = _parse_ignore_lines(real_path, [pattern])
        try:
            yield from self._walk(Path(folder), real_path, rules, lambda path: _is_ignored(path, [wanted]))
        except OSError as error:
            raise BadDataError(f"cannot read {folder}: {error.strerror}", f"ls -l {quote_path(folder)}") from None

    def _walk(
        self, folder: Path, real_folder: Path, rules: list[_IgnoreFile], is_wanted: Callable[[Path], bool]
    ) -> Iterator[str]:
        rules = [*rules, *_load_rules(real_folder, real_folder / ".gitignore")]
        for entry in self._scan(folder):
            path = folder / entry.name
            real_path = real_folder / entry.name
            is_folder = entry.is_dir(follow_symlinks=False)
            if not is_folder and not is_wanted(real_path):
                continue
            if entry.name.startswith("."):
                self.skip(str(path), SkipReason.HIDDEN)
            elif not is_folder and not entry.is_file(follow_symlinks=False):
                self.skip(str(path), SkipReason.LINK)
            elif _is_ignored(real_path, rules) or (is_folder and _is_generated(path)):
                self.skip(str(path), SkipReason.IGNORED)
            elif _may_be_secret(path):
                self.skip(str(path), SkipReason.SECRET)
            elif is_folder:
                try:
                    yield from self._walk(path, real_path, rules, is_wanted)
                except OSError:
                    yield str(path)
            else:
                yield str(path)

    def _scan(self, folder: Path) -> list[os.DirEntry[str]]:
        entries = []
        with os.scandir(folder) as scanner:
            for entry in scanner:
                self._n_entries += 1
                if self._n_entries > self._max_entries:
                    hint = Hint.advice("name a smaller folder")
                    raise UsageError(f"more than {self._max_entries:,} files to look through, at {folder}", hint)
                entries.append(entry)
        return sorted(entries, key=lambda entry: entry.name)

    def accepts_match(self, name: str) -> bool:
        """Check a name that a wildcard may have matched, as if it were found in its folder. It may be a link."""
        path = Path(name)
        real_folder = Path(os.path.realpath(path.parent))
        if path.name in ("", ".."):  # No wildcard matches these.
            return True
        if real_folder not in self._rules_by_folder:
            own_rules = _load_rules(real_folder, real_folder / ".gitignore")
            self._rules_by_folder[real_folder] = [*_load_outer_rules(real_folder), *own_rules]
        if path.name.startswith("."):
            self.skip(name, SkipReason.HIDDEN)
        elif _is_ignored(real_folder / path.name, self._rules_by_folder[real_folder]) or _is_generated(path):
            self.skip(name, SkipReason.IGNORED)
        elif _may_be_secret(path) or (os.path.islink(path) and _may_be_secret(Path(os.path.realpath(path)))):  # noqa: PTH114
            self.skip(name, SkipReason.SECRET)
        else:
            return True
        return False

    def skip(self, name: str, reason: SkipReason) -> None:
        self._skipped[reason].append(name)

    def format_skipped(self) -> list[str]:
        """Return one line for each reason."""
        return [f"skipped as {reason}: {format_names(names)}" for reason, names in self._skipped.items()]


def format_names(names: Sequence[str]) -> str:
    """Join the first few names, and count the rest."""
    listed = ", ".join(names[:_MAX_LISTED_NAMES])
    n_more = len(names) - _MAX_LISTED_NAMES
    return f"{listed} and {n_more} more" if n_more > 0 else listed


def is_binary(file: str) -> bool:
    """Return whether a regular file starts with binary data. Raises OSError."""
    with Path(file).open("rb") as stream:
        head = stream.read(_HEAD_BYTES)
    return b"\0" in head and not find_declared_encoding(head)


def _may_be_secret(path: Path) -> bool:
    """Return whether a file has a typical name for credentials, or holds a private key or a well-known token."""
    if _SECRET_NAME.fullmatch(path.name):
        return True
    with suppress(OSError):  # Whoever reads the file reports that.
        if path.is_file() and not is_binary(str(path)):
            with path.open("rb") as stream:
                data = stream.read(MAX_REQUEST_BYTES)
            return bool(_SECRET_TEXT.search(data.decode(find_declared_encoding(data) or "utf-8", "replace")))
    return False


def _is_generated(folder: Path) -> bool:
    has_marker = any(os.path.lexists(folder / name) for name in _GENERATED_FOLDER_MARKERS)
    return has_marker or folder.name in _DEPENDENCY_FOLDERS


def _is_ignored(real_path: Path, rules: Sequence[_IgnoreFile]) -> bool:
    """Return whether any of the files ignores a path. Unlike in Git, a `!` line acts only within its own file."""
    name = f"{real_path}/" if os.path.isdir(real_path) else str(real_path)  # noqa: PTH112 - this never raises
    return any(each.matches(name.removeprefix(each.prefix)) for each in rules)


def _load_outer_rules(real_path: Path) -> list[_IgnoreFile]:
    """Return the rules that a Git repository applies to a folder from above it, or none outside a repository.

    The user has named the folder, so the rules that exclude all of it are left out.
    """
    folders = [real_path, *real_path.parents]
    root = next((folder for folder in folders if os.path.lexists(folder / ".git")), None)
    if root is None:
        return []
    rules = [*_load_rules(root, _find_global_ignore_file()), *_load_rules(root, root / ".git/info/exclude")]
    for folder in folders[1 : folders.index(root) + 1]:
        rules += _load_rules(folder, folder / ".gitignore")
    return [each for each in rules if not _is_ignored(real_path, [each])]


def _find_global_ignore_file() -> Path:
    with suppress(OSError, subprocess.SubprocessError):
        command = ["git", "config", "--global", "--includes", "--path", "core.excludesFile"]
        process = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, check=True, timeout=5)
        return Path(os.fsdecode(process.stdout.rstrip(b"\n")))
    return Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config", "git/ignore")


def _load_rules(folder: Path, file: Path) -> list[_IgnoreFile]:
    with suppress(OSError):
        if file.is_file():
            with file.open(encoding="utf-8-sig", errors="surrogateescape") as stream:
                return [_parse_ignore_lines(folder, stream.read(MAX_FILE_BYTES).split("\n"))]
    return []


def _parse_ignore_lines(folder: Path, lines: Sequence[str]) -> _IgnoreFile:
    from pathspec import GitIgnoreSpec

    valid_lines = []
    for line in lines:
        with suppress(ValueError, re.error):  # Git also skips an invalid pattern.
            GitIgnoreSpec.from_lines([line])
            valid_lines.append(line)
    return _IgnoreFile(f"{folder}/".replace("//", "/"), GitIgnoreSpec.from_lines(valid_lines).match_file)
