"""The reader of folders for `exo chat --file`, /file and `exo batch`. It skips secrets and generated files."""

import math
import os
import re
import subprocess
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from enum import StrEnum
from functools import cache, partial
from itertools import dropwhile, takewhile
from pathlib import Path
from stat import S_IFDIR, S_IFMT, S_IFREG
from typing import NamedTuple

from exo_cli.config.input_files import is_image_name
from exo_cli.engine.core.errors import BadDataError, UsageError
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.limits import MAX_FILE_BYTES, MAX_REQUEST_BYTES
from exo_cli.engine.system.filesystem.files import quote_path
from exo_cli.engine.system.filesystem.text import find_declared_encoding

# ruff: noqa: PTH112, PTH113, PTH114 - pathlib normalizes what the user typed
_GENERATED_FOLDERS = ("node_modules", "site-packages", "__pycache__")
_GENERATED_FOLDER_MARKERS = ("pyvenv.cfg", "conda-meta", "CACHEDIR.TAG")
_SECRET_NAME = re.compile(
    r"(.*\.(env|pem|key|ppk|p12|pfx|jks|kdbx|secret|token|tfvars|tfstate)|\.env\..*|\.(netrc|npmrc|pypirc|pgpass)"
    r"|kubeconfig|secret\.next|.*-key(\.previous)?|keys(\.txt)?|(.*[._-])?token(\.txt|\.json)?|env(?=\.)"
    r"|id_(rsa|dsa|ecdsa|ed25519)([_-][\w-]+)?(\.txt)?"
    r"|(.*[._-])?(secrets?|credentials?|passwords?|api[_-]?keys?)(([._-].*)?\.(json|ya?ml|toml|ini|txt|csv))?)"
    r"(~|[._-](bak|backup|old|orig|enc|local|dev|development|staging|prod|production))*",
    re.IGNORECASE,
)
_COPY_MARK = re.compile(r"^copy of |(\s?\(\d+\)|(\s-)?\scopy|\s\d+)(?=[\s.(]|$)", re.IGNORECASE)
"""What browsers and file managers add to the name of a second copy."""
_WORD_SEPARATORS = re.compile(r"[\s()\[\]{}]+")
_SECRET_TEXT = re.compile(
    r"-----BEGIN [A-Z ]{0,20}PRIVATE KEY( BLOCK)?-----"
    r"|\b(AKIA[A-Z0-9]{16}|gh[opsu]_\w{36}|github_pat_\w{40}|hf_[A-Za-z0-9]{34}|xox[bp]-[\w-]{24}"
    r"|sk-(ant-|proj-)[\w-]{40}|sk-[A-Za-z0-9]{48}|sk_live_\w{24}|AIza[\w-]{35})"
)
_HEAD_BYTES = 8192
_MAX_LISTED_NAMES = 3


class SkipReason(StrEnum):
    """Why a file is left out. The report has the value, and JSON has the name in lower case."""

    HIDDEN = "hidden"
    IGNORED = "ignored by Git"
    GENERATED = "dependencies or caches"
    SECRET = "possibly secret"
    LINK = "links or special files"
    IMAGE = "images"
    NOT_TEXT = "not readable as text"
    EMPTY = "empty"


class _IgnoreRule(NamedTuple):
    """A line of a `.gitignore`. `prefix` is the real path, with a final slash, that it is relative to."""

    prefix: str
    regex: re.Pattern[str]
    ignores: bool

    def matches(self, real_path: str, *, is_folder: bool) -> bool:
        """Match the path itself. pathspec also matches its parents, and captures the slash after them."""
        name = real_path.removeprefix(self.prefix)
        if (match := self.regex.search(name)) and not match.lastgroup:
            return True
        return is_folder and any(each.lastgroup and each.end() > len(name) for each in self.regex.finditer(f"{name}/"))


class _Entry(NamedTuple):
    """A file, or a folder that is not entered."""

    name: str
    real_path: str
    reason: SkipReason | None


class FileLister:
    """Lists the files of folders, and collects in `skipped` what it leaves out.

    Args:
        max_entries: How many files and folders one walk may look through before it raises UsageError.
        encoding: The encoding of files without a byte order mark.
    """

    def __init__(self, max_entries: float = math.inf, encoding: str | None = None) -> None:
        self.skipped = dict[str, SkipReason]()
        self._max_entries = max_entries
        self._encoding = encoding or "utf-8"
        self._binding_rules = dict[str, list[_IgnoreRule]]()
        """Git's rules for each folder that `check_names` has passed. They do not give way in its next walk."""
        self._ignored_but_read = list[str]()

    def check_names(self, names: Sequence[str], hint: str | None = None) -> list[str]:
        """Return names that a wildcard may have matched, without secrets, dependencies, caches and what Git ignores.

        With `hint`, a file that may be secret raises BadDataError instead.
        """
        secrets = dict.fromkeys(filter(self._is_secret_file, names), SkipReason.SECRET)
        if secrets and hint:
            raise BadDataError(f"possibly secret, so nothing is sent: {', '.join(secrets)}", hint)
        generated = dict.fromkeys(filter(_is_generated, names), SkipReason.GENERATED)
        skipped = dict.fromkeys(self._find_ignored(names), SkipReason.IGNORED) | generated | secrets
        self.skipped |= skipped
        return [name for name in names if name not in skipped]

    def _find_ignored(self, names: Sequence[str]) -> list[str]:
        """Return the names that Git ignores below their common folder, or none if its rules would leave no file."""
        paths = {name: _resolve_parent(name) for name in names if os.path.lexists(name)}
        if not paths:
            return []
        top = Path(os.path.commonpath([_resolve_parent(name).parent for name in names]))

        @cache
        def load_rules(folder: Path) -> list[_IgnoreRule]:
            return _add_rules(folder, _load_outer_rules(top) if folder == top else load_rules(folder.parent))

        def is_ignored(path: Path, *, is_folder: bool) -> bool:
            if path == top:
                return False
            if is_ignored(path.parent, is_folder=True):
                return True
            return _is_ignored(path, load_rules(path.parent), is_folder=is_folder)

        ignored = list[str]()
        rules_by_folder = dict[str, list[_IgnoreRule]]()
        for name, path in paths.items():
            if is_ignored(path, is_folder=os.path.isdir(name)):
                ignored.append(name)
            elif os.path.isdir(name):
                is_inside = path != top and not os.path.islink(path)
                rules_by_folder[name] = load_rules(path.parent) if is_inside else _load_outer_rules(path.resolve())
        emptied = [name for name, rules in rules_by_folder.items() if self._is_emptied(name, rules)]
        if {*ignored, *emptied} == set(names):
            self._ignored_but_read += names
            return []
        if _is_in_ignored_folder(top):
            self._ignored_but_read += paths
        self._binding_rules |= rules_by_folder
        return ignored

    def _is_emptied(self, folder: str, rules: list[_IgnoreRule]) -> bool:
        """Return whether Git's rules leave no file in a folder."""
        has_ignored = False
        for entry in self._scan(Path(folder), Path(os.path.realpath(folder)), rules):
            if entry.reason is None:
                return False
            has_ignored |= entry.reason is SkipReason.IGNORED
        return has_ignored

    def _is_secret_file(self, name: str) -> bool:
        if not os.path.isfile(name):
            return False
        paths = (Path(name), Path(os.path.realpath(name)))
        return any(_is_secret_name(path.name) for path in paths) or self._inspect(name) is SkipReason.SECRET

    def walk(
        self, folder: str, pattern: str = "*", *, binary_suffixes: tuple[str, ...] = (), outputs: Collection[str] = ()
    ) -> Iterator[str]:
        """Yield the files in and below `folder` by name. Raises BadDataError if `folder` cannot be read.

        An unreadable file or subfolder is yielded too, for the caller to report.

        Args:
            pattern: What the files must match, as a line of a `.gitignore`.
            binary_suffixes: The endings of the files that the caller reads although they are not text.
            outputs: The real paths of the caller's own files, which count as absent.
        """
        real_folder = Path(os.path.realpath(folder))
        judge = partial(self._judge, binary_suffixes=binary_suffixes)
        self.skipped.pop(folder, None)  # It may be named alone after a wildcard.
        attempts: list[list[_IgnoreRule] | None]
        if folder in self._binding_rules:
            attempts = [self._binding_rules.pop(folder)]
        else:  # Git's rules never empty a folder that is named alone. Those from above it give way first.
            attempts = [_load_outer_rules(real_folder), [], None]
        for rules in attempts:
            scanned = self._scan(Path(folder), real_folder, rules)
            entries = {entry.real_path: entry for entry in scanned if entry.real_path not in outputs}
            has_ignored = any(entry.reason is SkipReason.IGNORED for entry in entries.values())
            if not has_ignored or None in map(judge, entries.values()):
                break
        wanted = _parse_rules(real_folder, [pattern])
        for entry in entries.values():
            if not _is_wanted(entry, wanted) and not os.path.isdir(entry.name):
                continue
            reason = judge(entry)
            if reason is SkipReason.LINK and not judge(entries.get(os.path.realpath(entry.name), entry)):
                reason = None
            if reason:
                self.skipped[entry.name] = reason
            else:
                yield entry.name

    def _scan(self, top: Path, real_top: Path, top_rules: list[_IgnoreRule] | None) -> Iterator[_Entry]:
        """Yield the entries in the order of their paths, judged by name. Without `top_rules`, Git ignores nothing."""
        stack = [(top, real_top, top_rules)]
        n_entries = 0
        while stack:
            path, real_path, rules = stack.pop()
            is_folder = path is top or (os.path.isdir(path) and not os.path.islink(path))
            reason = None if path is top else _judge_name(real_path, rules or [], is_folder=is_folder)
            if reason or not is_folder:
                yield _Entry(str(path), str(real_path), reason)
                continue
            try:
                names = sorted(os.listdir(path), reverse=True)  # noqa: PTH208 - only the names are needed
            except OSError as error:
                if path is top:
                    raise BadDataError(f"cannot read {top}: {error.strerror}", f"ls -l {quote_path(top)}") from None
                yield _Entry(str(path), str(real_path), None)
                continue
            n_entries += len(names)
            if n_entries > self._max_entries:
                hint = Hint.advice("name a smaller folder")
                raise UsageError(f"more than {self._max_entries:,} files to look through, at {path}", hint)
            if rules is not None:
                rules = _add_rules(real_path, rules)
            stack += [(path / name, real_path / name, rules) for name in names]

    def _judge(self, entry: _Entry, binary_suffixes: tuple[str, ...]) -> SkipReason | None:
        if entry.reason:
            return entry.reason
        with suppress(OSError):
            if S_IFMT(os.lstat(entry.name).st_mode) not in (S_IFREG, S_IFDIR):
                return SkipReason.LINK
        reason = self._inspect(entry.name)
        if entry.name.lower().endswith(binary_suffixes):
            return None if reason is SkipReason.NOT_TEXT else reason
        return SkipReason.IMAGE if is_image_name(entry.name) else reason

    def _inspect(self, file: str) -> SkipReason | None:
        """Return whether a file is binary, is blank, or holds a private key or a well-known token."""
        try:
            with Path(file).open("rb") as stream:
                head = stream.read(_HEAD_BYTES)
                encoding = find_declared_encoding(head) or self._encoding
                if head.startswith(b"%PDF-") or "\0" in head.decode(encoding, "replace"):
                    return SkipReason.NOT_TEXT
                text = (head + stream.read(MAX_REQUEST_BYTES)).decode(encoding, "replace")
        except OSError, UnicodeError:  # The caller reports that when it reads the file.
            return None
        if _SECRET_TEXT.search(text):
            return SkipReason.SECRET
        return None if text.strip() else SkipReason.EMPTY

    def format_skipped(self) -> list[str]:
        """Return one line for each reason, and one for the names that are read although Git ignores them.

        Every possible secret is named, because that is a guess.
        """
        names_by_reason = defaultdict[SkipReason, list[str]](list)
        for name, reason in self.skipped.items():
            names_by_reason[reason].append(name)
        lines = [
            f"skipped as {reason}: {', '.join(names) if reason is SkipReason.SECRET else format_names(names)}"
            for reason, names in names_by_reason.items()
        ]
        if read := [name for name in self._ignored_but_read if name not in self.skipped]:
            lines.append(f"read although Git ignores them all: {format_names(read)}")
        return lines

    def list_skipped(self) -> list[JsonObject]:
        """Return a `SkippedFile` of the JSON output for each name."""
        return [{"path": name, "reason": reason.name.lower()} for name, reason in self.skipped.items()]


def format_names(names: Sequence[str]) -> str:
    """Join the first few names, and count the rest."""
    listed = ", ".join(names[:_MAX_LISTED_NAMES])
    n_more = len(names) - _MAX_LISTED_NAMES
    return f"{listed} and {n_more} more" if n_more > 0 else listed


def _judge_name(real_path: Path, rules: Sequence[_IgnoreRule], *, is_folder: bool) -> SkipReason | None:
    if real_path.name.startswith("."):
        return SkipReason.HIDDEN
    if is_folder and _is_generated(str(real_path)):
        return SkipReason.GENERATED
    if not is_folder and _is_secret_name(real_path.name):
        return SkipReason.SECRET
    return SkipReason.IGNORED if _is_ignored(real_path, rules, is_folder=is_folder) else None


def _is_ignored(real_path: Path, rules: Sequence[_IgnoreRule], *, is_folder: bool) -> bool:
    for rule in reversed(rules):  # As in Git, the last line of the innermost file decides.
        if rule.matches(str(real_path), is_folder=is_folder):
            return rule.ignores
    return False


def _is_secret_name(name: str) -> bool:
    """Return whether a file's name suggests a secret. Spaces and brackets separate words as dashes do."""
    parts = _COPY_MARK.sub("", name).split(".")
    tidy_name = ".".join(_WORD_SEPARATORS.sub("-", part).strip("-") for part in parts)
    return bool(_SECRET_NAME.fullmatch(name) or _SECRET_NAME.fullmatch(tidy_name))


def _resolve_parent(name: str) -> Path:
    """Return the real path of a directory entry, without following the entry itself if it is a link."""
    path = Path(name)
    return Path(os.path.normpath(Path(os.path.realpath(path.parent), path.name)))


def _is_in_ignored_folder(real_folder: Path) -> bool:
    """Return whether a repository ignores a folder or one of its parents."""
    folders = takewhile(lambda folder: not os.path.lexists(folder / ".git"), [real_folder, *real_folder.parents])
    return any(_is_ignored(folder, _load_outer_rules(folder), is_folder=True) for folder in folders)


def _is_wanted(entry: _Entry, wanted: Sequence[_IgnoreRule]) -> bool:
    return any(rule.regex.search(entry.real_path.removeprefix(rule.prefix)) for rule in wanted)


def _is_generated(name: str) -> bool:
    has_marker = any(os.path.lexists(Path(name, marker)) for marker in _GENERATED_FOLDER_MARKERS)
    return has_marker or (Path(name).name in _GENERATED_FOLDERS and os.path.isdir(name))


def _load_outer_rules(real_folder: Path) -> list[_IgnoreRule]:
    """Return the rules that a Git repository applies to a folder from above it, or none outside a repository."""
    rules = list[_IgnoreRule]()
    for folder in dropwhile(lambda folder: not os.path.lexists(folder / ".git"), reversed(real_folder.parents)):
        rules = _add_rules(folder, rules)
    return rules


def _add_rules(folder: Path, outer_rules: list[_IgnoreRule]) -> list[_IgnoreRule]:
    """Return the rules for a folder's entries, weakest first. A repository inherits none."""
    if os.path.lexists(folder / ".git"):
        user_file = Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config", "git/ignore")
        user_file = _ask_git(folder, "config", "--path", "core.excludesFile") or user_file
        local_file = _ask_git(folder, "rev-parse", "--git-path", "info/exclude") or folder / ".git/info/exclude"
        outer_rules = _load_rules(folder, user_file) + _load_rules(folder, local_file)
    return outer_rules + _load_rules(folder, folder / ".gitignore")


def _ask_git(folder: Path, *args: str) -> Path | None:
    """Return the path that a Git command prints, or None if it fails."""
    with suppress(OSError, subprocess.SubprocessError):
        command = ["git", "-C", str(folder), *args]
        process = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, check=True, timeout=5)
        return folder / os.fsdecode(process.stdout.rstrip(b"\n"))
    return None


def _load_rules(folder: Path, file: Path) -> list[_IgnoreRule]:
    with suppress(OSError):
        if file.is_file():
            with file.open(encoding="utf-8-sig", errors="surrogateescape") as stream:
                return _parse_rules(folder, stream.read(MAX_FILE_BYTES).split("\n"))
    return []


def _parse_rules(folder: Path, lines: Sequence[str]) -> list[_IgnoreRule]:
    from pathspec.patterns.gitignore.spec import GitIgnoreSpecPattern

    rules = []
    for line in lines:
        with suppress(ValueError, re.error):  # Git also skips an invalid pattern.
            pattern = GitIgnoreSpecPattern(line)
            if pattern.regex:
                rules.append(_IgnoreRule(f"{folder}/".replace("//", "/"), pattern.regex, bool(pattern.include)))
    return rules
