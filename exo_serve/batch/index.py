"""Match a batch's rows to their results, in SQLite so that memory stays flat.

A row's *key* is a hash of the weights and the request without its token limit. A result's ID is that key and the limits
for which it holds: `_minN` for an answer that ends by itself at any limit from N, `_cutN` for one that was cut when the
limit was N (0: none). `_ctxN` follows if a context of N tokens cut it, and then the *sources* of its choices.
The IDs of 0.6.0 have neither. Those of 0.5.0 are only a hash of the row and the options as they were typed.
"""

import hashlib
import pickle
import re
import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from exo_cli.api import JsonObject
from exo_serve.batch.requests import RowRequest, ServedModel, get_token_limit, identify_source
from exo_serve.batch.rows import row_error
from exo_serve.generation import ChoiceResult

KEY_PREFIX, KEY_DIGITS = "row_", 24
RECORD_ID = re.compile(
    rf"(?P<key>{KEY_PREFIX}[0-9a-f]{{{KEY_DIGITS}}}(_\d+)?)(_(?P<ending>min|cut)(?P<limit>\d{{1,18}}))?"
    r"(_loop)?(_ctx(?P<context>\d{1,18}))?(?P<sources>(_kv\d+|_(via|tag)[0-9a-f]+)*)"
)
_SCHEMA = """
CREATE TABLE rows (number INTEGER PRIMARY KEY, custom_id TEXT UNIQUE, model TEXT, capability TEXT, request BLOB);
CREATE TABLE copies (digest TEXT PRIMARY KEY, count INTEGER) WITHOUT ROWID;
CREATE TABLE pending (number INTEGER PRIMARY KEY, key TEXT, sort_key TEXT);
CREATE TABLE done (number INTEGER PRIMARY KEY, id TEXT UNIQUE);
CREATE TABLE results (
    id TEXT PRIMARY KEY, key TEXT, ending TEXT, tokens INTEGER, context INTEGER, sources TEXT, result BLOB
);
CREATE INDEX keys ON results (key);
CREATE TABLE records (digest BLOB PRIMARY KEY) WITHOUT ROWID;
"""
_FIND_RESULT = """
SELECT id, sources FROM results
WHERE key = :key AND (ending = 'cut' AND tokens = :limit OR ending = 'min' AND (tokens <= :limit OR :limit = 0))
    AND (context IS NULL OR context >= :context)
    AND id NOT GLOB '*_loop*' -- 0.8.0 kept an answer that it had cut for a loop.
ORDER BY context IS NOT NULL, context DESC, rowid
"""


def build_record_id(key: str, token_limit: int, ends: Sequence[ChoiceResult], tags: Iterable[str] = ()) -> str:
    """Return the ID of a row's result."""
    items = [end.item for end in ends]
    n_tokens = 1 + max((item["usage"]["tokens"] for item in items), default=0)  # With the stop token.
    parts = [key, f"min{min(n_tokens, token_limit or n_tokens)}"]
    for item in items:
        if "cut_by" in item:
            parts = [key, f"cut{token_limit}"]
    if contexts := [item["source"]["context_tokens"] for item in items if item.get("cut_by") == "context"]:
        parts.append(f"ctx{min(contexts)}")
    parts += sorted({identify_source(item["source"]) for item in items if "source" in item})
    if any(part.startswith("via") for part in parts):
        parts += sorted(tags)
    return "_".join(parts)


class RowIndex:
    """The rows, and the results of this run and earlier ones. Methods raise sqlite3.Error."""

    def __init__(self) -> None:
        self._database = sqlite3.connect("")  # An unlinked file, which SQLite creates once its cache is full.
        self._database.executescript(_SCHEMA)
        self._has_legacy_results = False
        self.n_rows = 0
        self.n_done = 0
        self.n_unknown_source = 0
        self.n_other_source = 0

    def close(self) -> None:
        self._database.close()

    def _select(self, query: str, parameters: Any = ()) -> Any:
        """Return the first value of a query, or None."""
        found = self._database.execute(query, parameters).fetchone()
        return found[0] if found else None

    def add_row(self, request: RowRequest) -> None:
        """Append a row. Raises BadDataError if its `custom_id` is taken."""
        custom_id = None if request.custom_id is None or request.row.problem else ascii(request.custom_id)
        if custom_id and (other := self._select("SELECT request FROM rows WHERE custom_id = ?", [custom_id])):
            reason = f"custom_id: {custom_id} is also at {pickle.loads(other).row.position}"
            raise row_error(request.row.file, request.row.line, reason)
        values = (custom_id, request.body["model"], request.capability, pickle.dumps(request))
        self._database.execute("INSERT INTO rows VALUES (NULL, ?, ?, ?, ?)", values)
        self.n_rows += 1

    def keep_first(self, n_rows: int) -> None:
        self.n_rows = min(self.n_rows, n_rows)
        query = "DELETE FROM rows WHERE number NOT IN (SELECT number FROM rows ORDER BY number LIMIT ?)"
        self._database.execute(query, [self.n_rows])

    def remove_row(self, number: int) -> None:
        self._database.execute("DELETE FROM rows WHERE number = ?", [number])
        self.n_rows -= 1

    def list_models(self) -> list[tuple[str, str]]:
        """Return each model with the capability that its rows need. Vision is first, since it includes text."""
        query = "SELECT model, capability FROM rows WHERE model != '' GROUP BY 1, 2 ORDER BY min(number)"
        return sorted(self._database.execute(query), key=lambda pair: "vision" not in pair)

    def add_result(self, result: JsonObject) -> None:
        """Add a result from the output or from `FILE.old`. The first that fits a row wins."""
        parts = RECORD_ID.fullmatch(result["id"])
        assert parts is not None, "the journal checks the IDs that it reads"
        if not parts["ending"] and not result["error"]:
            self._has_legacy_results = True
        values = (*parts.group(0, "key", "ending", "limit", "context", "sources"), pickle.dumps(result))
        self._database.execute("INSERT OR IGNORE INTO results VALUES (?, ?, ?, ?, ?, ?, ?)", values)

    def finish_row(self, number: int, result: JsonObject) -> None:
        self.add_result(result)
        self._mark_done(number, result["id"])

    def _mark_done(self, number: int, record_id: str) -> None:
        self._database.execute("INSERT INTO done VALUES (?, ?)", [number, record_id])
        self.n_done += 1

    def match_rows(self, model: ServedModel, capability: str) -> Iterator[bool]:
        """Give each of a model's rows an earlier result, or else make it pending. Yield whether it is pending."""
        self._database.execute("DELETE FROM pending")
        self.n_other_source = 0
        weights = model.identifying_weights
        sources = set(map(identify_source, model.sources)) | model.tags
        context_tokens = max((source["context_tokens"] for source in model.sources), default=0)
        query = "SELECT number, request FROM rows WHERE model = ? AND capability = ? ORDER BY number"
        for number, data in self._database.execute(query, [model.name, capability]):
            request: RowRequest = pickle.loads(data)
            node_request = request.to_node_request(model.preset)
            key = self.take_key(request.identify(node_request, weights))
            limit = get_token_limit(node_request)
            record_id = self._find_result(key, limit, context_tokens, sources)
            if self._has_legacy_results:
                legacy_key = self.take_key(request.identify_as_legacy())
                if not record_id and self._select("SELECT 1 FROM results WHERE id = ?", [legacy_key]):
                    record_id = legacy_key
                    self.n_unknown_source += 1
            if record_id:
                self._mark_done(number, record_id)
            else:
                self._database.execute("INSERT INTO pending VALUES (?, ?, ?)", [number, key, request.sort_key])
            yield not record_id

    def _find_result(self, key: str, limit: int, context_tokens: int, sources: set[str]) -> str | None:
        """Return the ID of the most complete result that holds for these limits and is from these sources."""
        found = self._database.execute(_FIND_RESULT, {"key": key, "limit": limit, "context": context_tokens}).fetchall()
        knows_tags = any(source.startswith("tag") for source in sources)  # Not while the server is off.
        for record_id, suffix in found:
            required = suffix if knows_tags else suffix.partition("_tag")[0]
            if sources.issuperset(required.split("_")[1:]):
                self.n_unknown_source += not suffix
                return str(record_id)
        self.n_other_source += bool(found and sources)
        return None

    def take_key(self, identity: str) -> str:
        """Hash a request. Equal ones, such as repeated samples of a prompt, are numbered so that each gets a result."""
        digest = hashlib.sha256(identity.encode()).hexdigest()[:KEY_DIGITS]
        count = 1 + (self._select("SELECT count FROM copies WHERE digest = ?", [digest]) or 0)
        self._database.execute("INSERT OR REPLACE INTO copies VALUES (?, ?)", [digest, count])
        return f"{KEY_PREFIX}{digest}" if count == 1 else f"{KEY_PREFIX}{digest}_{count}"

    def iter_pending(self) -> Iterator[tuple[int, str, RowRequest]]:
        """Yield the number, key and request of the rows that `match_rows` left, with shared prefixes adjacent."""
        for number, key in self._database.execute("SELECT number, key FROM pending ORDER BY sort_key, number"):
            yield number, key, pickle.loads(self._select("SELECT request FROM rows WHERE number = ?", [number]))

    def iter_bad_rows(self) -> Iterator[tuple[int, str, RowRequest]]:
        """Yield the number, key and request of the rows that cannot run."""
        for number, data in self._database.execute("SELECT number, request FROM rows WHERE model = ''"):
            yield number, self.take_key(""), pickle.loads(data)

    def iter_results(self) -> Iterator[tuple[RowRequest, JsonObject]]:
        """Yield each finished row with its result, in input order."""
        query = "SELECT request, result FROM rows JOIN done USING (number) JOIN results USING (id) ORDER BY number"
        for data, result in self._database.execute(query):
            request: RowRequest = pickle.loads(data)
            yield request, request.fill_echoed_fields(pickle.loads(result))

    def add_record(self, record: bytes) -> bool:
        """Note that a record is in a file that stays. Return whether it is new."""
        digest = hashlib.sha256(record.rstrip(b"\r\n")).digest()
        return bool(self._database.execute("INSERT OR IGNORE INTO records VALUES (?)", [digest]).rowcount)
