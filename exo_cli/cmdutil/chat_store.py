"""The saved conversations: an owner-only SQLite database in the state directory, which no node reads.

Each save gives its row the next `revision`. That orders conversations whatever the clock does, and shows a chat that
another one has continued its conversation.
"""

import json
import math
import os
import re
import sqlite3
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from exo_cli.api import BadDataError, ConflictError, FailedError, Host, NotFoundError, UsageError
from exo_cli.cmdutil.transcript import load_transcript
from exo_cli.engine.core.hints import Hint, quote
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.lib.units import format_bytes
from exo_cli.engine.system.home.paths import ensure_dir, is_missing
from exo_cli.engine.system.software.installation import upgrade_command
from exo_cli.schemas.documents import TokenCounts

LARGE_STORE_BYTES = 1 << 30
INPUT_HISTORY_FILE = "chat-history.json"
_OLD_SESSION_FILE = "last-chat.json"
_OLD_FILES = (_OLD_SESSION_FILE, "last-question.json")
"""Where 0.6.0 kept its two conversations, the older one first."""
_LOCK_TIMEOUT_SECONDS = 10
_MIGRATIONS = (
    # 0.7.0 created this table without setting a version.
    """CREATE TABLE IF NOT EXISTS conversations (
        id INTEGER PRIMARY KEY AUTOINCREMENT,
        revision INTEGER NOT NULL UNIQUE,
        updated_at REAL NOT NULL,
        is_session INTEGER NOT NULL,
        folded_text BLOB NOT NULL,
        snapshot BLOB NOT NULL
    )""",
    # In `conversations`, a unique name would make REPLACE delete another conversation.
    "CREATE TABLE names (id INTEGER PRIMARY KEY, name TEXT NOT NULL UNIQUE)",
    "CREATE TABLE token_counts (id INTEGER PRIMARY KEY, usage TEXT NOT NULL)",
)
"""One SQL statement each. `PRAGMA user_version` counts those that a database has had, so only append to them."""
_SELECT = """SELECT id, revision, updated_at, is_session, snapshot, name, usage
FROM conversations LEFT JOIN names USING (id) LEFT JOIN token_counts USING (id)"""
_NAME = re.compile(r"[^\W\d][\w.-]{0,63}")


class SavedChat(NamedTuple):
    """A stored conversation. `snapshot` has its `messages`, `model` and any `settings`.

    `usage` has the token counts of each answer, or None where they are unknown, as for an interrupted one.
    """

    id: int
    revision: int
    updated_at: float
    is_session: bool
    snapshot: JsonObject
    name: str | None = None
    usage: Sequence[TokenCounts | None] = ()


class ChatStore:
    """The operations of one transaction."""

    def __init__(self, database: sqlite3.Connection, warn: Callable[[str], None]) -> None:
        self._database = database
        self._warn = warn

    def search(self, words: Sequence[str] = (), since: float = -math.inf) -> Iterator[SavedChat]:
        """Yield the conversations that contain all `words` literally, ignoring case, newest first."""
        condition = " AND ".join(["updated_at >= ?", *["instr(folded_text, ?)"] * len(words)])
        folded_words = [_encode(word.casefold()) for word in words]
        return self._select(f"WHERE {condition} ORDER BY revision DESC", since, *folded_words)

    def find(self, chat_id: str | None) -> SavedChat:
        """Return a conversation by its ID or name, by default the newest. Raises NotFoundError."""
        if chat_id is None:
            if saved := next(self.search(), None):
                return saved
            raise NotFoundError("nothing to show or --continue: only chats at a terminal are saved", "exo chat")
        match = re.fullmatch(r"(?:conversation/)?([0-9]{1,18})", chat_id)
        if match and (saved := next(self._select("WHERE id = ?", int(match[1])), None)):
            return saved
        if _NAME.fullmatch(chat_id) and (saved := next(self._select("WHERE name = ?", chat_id), None)):
            return saved
        raise NotFoundError(f"no conversation has the ID or name {chat_id!a}", "exo history")

    def check_name(self, name: str, saved: SavedChat | None) -> None:
        """Raise UsageError if a name is invalid, or ConflictError if a conversation other than `saved` has it."""
        if not _NAME.fullmatch(name):
            hint = Hint.advice("start with a letter, and use up to 64 letters, digits, dots, dashes and underscores")
            raise UsageError(f"invalid name for a conversation: {name!a:.80}", hint)
        if other := next(self._select("WHERE name = ? AND id IS NOT ?", name, saved and saved.id), None):
            hint = Hint(f"exo chat --conversation {quote(name)}", "continues it")
            raise ConflictError(f"conversation {other.id} already has the name {name}", hint)

    def rename(self, saved: SavedChat, name: str) -> SavedChat:
        """Give a conversation a name. Raises like `check_name`."""
        self.check_name(name, saved)
        self._database.execute("REPLACE INTO names VALUES (?, ?)", (saved.id, name))
        return saved._replace(name=name)

    def find_previous_session(self, current: SavedChat | None) -> SavedChat:
        """Return the newest session other than `current`, or else the newest conversation."""
        sessions = self._select("WHERE is_session AND id IS NOT ? ORDER BY revision DESC", current and current.id)
        return next(sessions, None) or self.find(None)

    def _select(self, clauses: str, *parameters: object) -> Iterator[SavedChat]:
        rows = self._database.execute(f"{_SELECT} {clauses}", parameters)
        for chat_id, revision, updated_at, is_session, content, name, counts in rows:
            snapshot = json.loads(content)
            usage = fit_usage(json.loads(counts or "[]"), snapshot["messages"])
            yield SavedChat(chat_id, revision, updated_at, bool(is_session), snapshot, name, usage)

    def save(
        self,
        snapshot: JsonObject,
        previous: SavedChat | None,
        *,
        is_session: bool,
        usage: Sequence[TokenCounts | None] = (),
        updated_at: float | None = None,
    ) -> SavedChat:
        """Replace `previous`, or add a conversation if that has changed meanwhile."""
        content = _encode(json.dumps(snapshot, ensure_ascii=False))
        folded_text = _encode("\n".join(message["content"] for message in snapshot["messages"]).casefold())
        updated_at = updated_at or time.time()  # noqa: TID251 - the CLI is the shell
        revision = self._query_number("SELECT coalesce(max(revision), 0) + 1 FROM conversations")
        reused_id = name = None
        if previous:
            is_session = is_session or previous.is_session
            query = "SELECT count(*) FROM conversations WHERE id = ? AND revision = ?"
            if self._query_number(query, previous.id, previous.revision):
                reused_id = previous.id
                name = previous.name
        row = (reused_id, revision, updated_at, is_session, folded_text, content)
        self._database.execute("REPLACE INTO conversations VALUES (?, ?, ?, ?, ?, ?)", row)
        chat_id = self._query_number("SELECT last_insert_rowid()")
        usage = fit_usage(usage, snapshot["messages"])
        self._database.execute("REPLACE INTO token_counts VALUES (?, ?)", (chat_id, json.dumps(usage)))
        if previous and chat_id != previous.id:
            self._warn(f"conversation {previous.id} was changed elsewhere, so this one continues as {chat_id}")
        size_bytes = self._query_number("PRAGMA page_count") * self._query_number("PRAGMA page_size")
        if not previous and size_bytes > LARGE_STORE_BYTES:
            self._warn(f"warning: the history takes {format_bytes(size_bytes)}; exo history rm deletes conversations")
        return SavedChat(chat_id, revision, updated_at, is_session, snapshot, name, usage)

    def delete(self, chat_id: int) -> None:
        self._database.execute("DELETE FROM conversations WHERE id = ?", (chat_id,))
        self._database.execute("DELETE FROM names WHERE id = ?", (chat_id,))
        self._database.execute("DELETE FROM token_counts WHERE id = ?", (chat_id,))

    def clear(self) -> int:
        """Delete all conversations, and return their number."""
        self._database.execute("DELETE FROM names")
        self._database.execute("DELETE FROM token_counts")
        return self._database.execute("DELETE FROM conversations").rowcount

    def _query_number(self, query: str, *parameters: object) -> int:
        return int(self._database.execute(query, parameters).fetchone()[0])

    def import_file(self, file: Path) -> None:
        """Move a conversation of 0.6.0 into the database, in a transaction of its own."""
        with suppress(FileNotFoundError, NotFoundError), self._database:  # Another process may have just moved it.
            self._database.execute("BEGIN IMMEDIATE")
            try:
                snapshot = load_transcript(file, self._warn, "", ("model", "settings"))
            except BadDataError as error:
                self._warn(f"warning: {error.message}; renamed it to {file.rename(file.with_suffix('.damaged')).name}")
                return
            updated_at = file.stat().st_mtime
            # A process may have been killed before it deleted the file.
            if all(saved.snapshot != snapshot for saved in self._select("WHERE updated_at = ?", updated_at)):
                self.save(snapshot, None, is_session=file.name == _OLD_SESSION_FILE, updated_at=updated_at)
        file.unlink(missing_ok=True)


def fit_usage(usage: Sequence[TokenCounts | None], messages: Sequence[JsonObject]) -> list[TokenCounts | None]:
    """Return one entry of `usage` for each answer among `messages`, with None for those that it lacks."""
    n_answers = sum(message.get("role") == "assistant" for message in messages)
    return [*usage[:n_answers], *[None] * (n_answers - len(usage))]


def get_unsaved_marker(host: Host, *, has_terminal: bool) -> Path:
    """Return the file that exists while the last chat is unsaved. A job's marker does not stop a person."""
    return host.paths.state / ("unsaved-chat" if has_terminal else "unsaved-job")


def read_unsaved_marker(host: Host) -> str | None:
    """Return None if the last turn was saved, or else the ID of the conversation that it continued, or ""."""
    try:
        return get_unsaved_marker(host, has_terminal=host.console.has_terminal).read_text(errors="replace")
    except OSError:
        return None


def _encode(text: str) -> bytes:
    return text.encode(errors="backslashreplace")


def _read_version(database: sqlite3.Connection, path: Path) -> int:
    """Return the database's schema version. Raises BadDataError if this exo does not know it."""
    version: int = database.execute("PRAGMA user_version").fetchone()[0]
    if not 0 <= version <= len(_MIGRATIONS):
        message = f"{path} is from a newer exo: it has format {version}, and this one reads up to {len(_MIGRATIONS)}"
        raise BadDataError(message, upgrade_command())
    return version


def _migrate(database: sqlite3.Connection, path: Path) -> None:
    """Apply all missing migrations in one transaction."""
    if _read_version(database, path) == len(_MIGRATIONS):
        return
    database.execute("PRAGMA auto_vacuum = FULL")  # Deleting a conversation then shrinks the file.
    with database:
        database.execute("BEGIN IMMEDIATE")
        version = _read_version(database, path)  # Another process may have migrated it before this one got the lock.
        for statement in _MIGRATIONS[version:]:
            database.execute(statement)
        database.execute(f"PRAGMA user_version = {len(_MIGRATIONS)}")


def _connect(path: Path, *, writes: bool) -> sqlite3.Connection:
    """Open the database. A missing or read-only one is read through a copy in memory, which can be migrated."""
    if writes and not path.exists():
        ensure_dir(path.parent)
        path.touch(mode=0o600)  # SQLite gives its journal the same mode.
    if writes or (os.access(path, os.W_OK) and os.access(path.parent, os.W_OK)):
        return sqlite3.connect(path, timeout=_LOCK_TIMEOUT_SECONDS)
    if is_missing(path):
        return sqlite3.connect(":memory:")
    with closing(sqlite3.connect(path, timeout=_LOCK_TIMEOUT_SECONDS)) as original:
        copy = sqlite3.connect(":memory:")
        original.backup(copy)
    return copy


@contextmanager
def open_store(host: Host, *, writes: bool = False) -> Iterator[ChatStore]:
    """Yield the store, and commit unless the block raises. Raises ExoError if the database is unusable."""
    path = host.paths.state / "conversations.sqlite"
    old_files = list(filter(os.path.exists, map(path.with_name, _OLD_FILES)))
    try:
        with closing(_connect(path, writes=writes or bool(old_files))) as database, database:
            database.execute("PRAGMA secure_delete = ON")
            _migrate(database, path)
            store = ChatStore(database, host.console.note)
            for file in old_files:
                store.import_file(file)
            if writes:
                database.execute("BEGIN IMMEDIATE")
            yield store
    except (OSError, sqlite3.OperationalError, sqlite3.DataError, OverflowError) as error:  # The last two: too large.
        reason = error.strerror if isinstance(error, OSError) else error
        raise FailedError(f"cannot use {path}: {reason}", f"ls -l {quote(path)}", "df -h") from None
    except (sqlite3.DatabaseError, json.JSONDecodeError, UnicodeDecodeError) as error:
        hint = Hint(f"mv -i {quote(path)} {quote(path.with_suffix('.damaged'))}", "starts an empty history")
        raise BadDataError(f"{path} is damaged: {error}", hint) from None
