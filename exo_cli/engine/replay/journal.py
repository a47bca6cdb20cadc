"""Read a node's journal and runner output, which hold information that never reached the event log."""

import json
import re
from collections import deque
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress

from exo_cli.engine.core.health import Condition
from exo_cli.engine.core.ids import extract_ids, instance_id_from_runner_id
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.protocol.log_format import SegmentHeader
from exo_cli.engine.core.replay.reports import EventRow
from exo_cli.engine.log.journal import LINK_CONDITIONS_ENTRY
from exo_cli.engine.log.reader import ScannedLine
from exo_cli.engine.replay.source import LogSource, SkipPolicy, find_node_home

RUNNER_TAIL_LINES = 10
_TAIL_BYTES = 1 << 16
_JOURNAL_FILES = ("journal.older.jsonl", "journal.jsonl")
_UNLOGGED_KINDS = ("refused", "hello refused", "snapshot refused", "failed")
# Journal entry fields that may contain entity IDs.
_ID_FIELDS = ("id", "instance", "reason", "why", "address")
_RUNNER_FAILED = re.compile(r"(\S+): \w+ -> RunnerFailed.*\(attempt ([0-9]+)\)", re.DOTALL)
_DOWNLOAD_FAILED = re.compile(r"(\S+) on (\S+): DownloadFailed")


def read_journal_entries(path: str, *kinds: str) -> Iterator[JsonObject]:
    """Yield entries of the given kinds from the journal next to a log, oldest first, skipping malformed lines."""
    home = find_node_home(path)
    may_match = re.compile("|".join(map(re.escape, kinds))).search
    for file in (home / "state" / "journal" / filename for filename in _JOURNAL_FILES) if home else ():
        with suppress(OSError), file.open(errors="replace") as lines:
            for line in filter(may_match, lines):
                with suppress(ValueError, RecursionError):
                    entry = json.loads(line)
                    if isinstance(entry, dict) and entry.get("kind") in kinds:
                        yield entry


def read_link_conditions(path: str) -> list[Condition]:
    """Return the link conditions that the node of a log observed last, each `since` they last changed."""
    conditions = list[Condition]()
    for entry in deque(read_journal_entries(path, LINK_CONDITIONS_ENTRY), maxlen=1):
        for fields in entry.values():
            with suppress(ValueError):
                if isinstance(fields, dict):
                    conditions.append(Condition.model_validate({**fields, "since": entry.get("at")}))
    return conditions


def read_node_id(path: str) -> str | None:
    """Return the node ID from a log's first header, if any."""
    with LogSource(path) as source:
        for entry in source.iter_lines(SkipPolicy(skip_bad=True, skip_unknown=True)):
            if isinstance(entry, ScannedLine) and isinstance(entry.line, SegmentHeader):
                return entry.line.node_id
    return None


def iter_unlogged_entries(
    path: str, entity_ids: Collection[str], event_rows: Sequence[EventRow], complete_from_index: int
) -> Iterator[JsonObject]:
    """Yield the journal's rejections and unreported failures for the given entities.

    If the log's own node is one of them, include all its failures. `event_rows` is the logged history, complete from
    `complete_from_index`; earlier failures are skipped because they may have been logged.
    """
    entries = list(read_journal_entries(path, *_UNLOGGED_KINDS))
    is_log_owner = bool(entries) and read_node_id(path) in entity_ids
    entity_ids = {
        *entity_ids,
        *(str(entry.get("id")) for entry in entries if is_log_owner and entry["kind"] == "failed"),
    }
    logged_failures = _parse_logged_failures(event_rows)
    for entry in entries:
        if entity_ids.isdisjoint(extract_ids(" ".join(str(entry.get(field, "")) for field in _ID_FIELDS))):
            continue
        if entry["kind"] != "failed":
            yield entry
            continue
        index = entry.get("index")
        attempt = entry.get("attempt")
        if (
            isinstance(index, int)
            and index + 1 >= complete_from_index
            and (str(entry.get("id")), str(attempt)) not in logged_failures
        ):
            attempt_note = "" if attempt is None else f" (attempt {attempt})"
            yield entry | {
                "reason": f"{entry.get('id')}{attempt_note} failed: {entry.get('error') or 'no reason given'}"
            }


def _parse_logged_failures(event_rows: Sequence[EventRow]) -> set[tuple[str, str]]:
    """Extract the ID and attempt of each failure from the text of `history.describe_event`."""
    logged_failures: set[tuple[str, str]] = set()
    for description in (event_row["what"] for event_row in event_rows):
        if match := _RUNNER_FAILED.match(description):
            logged_failures.add((match[1], match[2]))
        elif match := _DOWNLOAD_FAILED.match(description):
            logged_failures.add((f"{match[2]}/{match[1]}", str(None)))
    return logged_failures


def tail_runner_log(path: str, runner_id: str) -> list[str]:
    """Return the last lines of a runner's output, or an empty list if it is unavailable."""
    home = find_node_home(path)
    if home is None or instance_id_from_runner_id(runner_id) == "" or "/" in runner_id:
        return []
    with suppress(OSError), (home / "state" / "runners" / f"{runner_id}.log").open("rb") as stream:
        stream.seek(max(0, stream.seek(0, 2) - _TAIL_BYTES))
        return stream.read().decode(errors="replace").splitlines()[-RUNNER_TAIL_LINES:]
    return []
