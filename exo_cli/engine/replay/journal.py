"""Read a node's journal (a local JSON Lines diagnostic file) and runner output, for what the event log lacks."""

import json
import os
import re
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from datetime import datetime
from pathlib import Path

from exo_cli.engine.core.health import Condition
from exo_cli.engine.core.ids import extract_ids, instance_id_from_runner_id
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.protocol.log_format import SegmentHeader
from exo_cli.engine.core.replay.reports import EventRow
from exo_cli.engine.core.replay.signals import Signal
from exo_cli.engine.log.journal import LINK_CONDITIONS_ENTRY, MISSING_VOTERS_ENTRY
from exo_cli.engine.log.reader import ScannedLine
from exo_cli.engine.replay.source import LogSource, SkipPolicy, find_node_home
from exo_cli.engine.system.home.paths import find_paths

RUNNER_TAIL_LINES = 10
_TAIL_BYTES = 1 << 16
_JOURNAL_FILES = ("journal.older.jsonl", "journal.jsonl")
_UNLOGGED_KINDS = ("refused", "hello refused", "snapshot refused", "failed")
# Journal entry fields that may contain entity IDs.
_ID_FIELDS = ("id", "instance", "reason", "why", "address")
_RUNNER_FAILED = re.compile(r"(\S+): \w+ -> RunnerFailed.*\(attempt ([0-9]+)\)", re.DOTALL)
_DOWNLOAD_FAILED = re.compile(r"(\S+) on (\S+): DownloadFailed")


def _find_state_dir(path: str) -> Path | None:
    """Return the state directory of a log's node. Without EXO_HOME, it is not next to the log."""
    if home := find_node_home(path):
        return home / "state"
    local = find_paths(os.environ)
    return local.state if Path(path).absolute() == local.log else None


def read_journal_entries(path: str, *kinds: str) -> Iterator[JsonObject]:
    """Yield entries of the given kinds from the journal next to a log, oldest first, skipping malformed lines."""
    state_dir = _find_state_dir(path)
    if state_dir is None:
        return
    mentions_kind = re.compile("|".join(map(re.escape, kinds))).search  # A prefilter: most lines need no parsing.
    for filename in _JOURNAL_FILES:
        file = state_dir / "journal" / filename
        with suppress(OSError), file.open(errors="replace") as lines:
            for line in filter(mentions_kind, lines):
                with suppress(ValueError, RecursionError):
                    entry = json.loads(line)
                    if isinstance(entry, dict) and entry.get("kind") in kinds:
                        yield entry


def iter_unlogged_signals(path: str, log_end: datetime, last_index: int) -> Iterator[tuple[Signal, datetime]]:
    """Yield the conditions and lost voters that a log's node has journaled since `log_end`, and has not seen end."""
    latest = {entry["kind"]: entry for entry in read_journal_entries(path, LINK_CONDITIONS_ENTRY, MISSING_VOTERS_ENTRY)}
    for entry in sorted(latest.values(), key=lambda entry: str(entry.get("at"))):
        for value in entry.values():
            with suppress(ValueError):
                at = datetime.fromisoformat(str(entry.get("at")))
                if at.timestamp() <= log_end.timestamp() and entry.get("index") != last_index:  # Clocks may differ.
                    break
                if isinstance(value, list):
                    yield from ((Signal("node_lost", str(voter), detail="unlogged"), at) for voter in value)
                elif isinstance(value, dict):
                    condition = Condition.model_validate({**value, "since": at})
                    yield Signal("condition_raised", condition.node_id, conditions=(condition.model_dump_json(),)), at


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
    """Yield the journal entries about `entity_ids` that the event log at `path` lacks.

    There are two kinds: rejections of a command, peer or snapshot, and failures of a runner or download.

    Args:
        entity_ids: The IDs to look for. If one is the node that wrote the journal, all failures there are relevant.
        event_rows: The logged events of those entities, in which each failure is looked up.
        complete_from_index: `event_rows` may omit events before this index, so older failures are not yielded.
    """
    entries = list(read_journal_entries(path, *_UNLOGGED_KINDS))
    if not entries:
        return
    wanted_ids = set(entity_ids)
    if read_node_id(path) in entity_ids:  # Asking about the journal's node means asking about whatever failed on it.
        wanted_ids.update(str(entry.get("id")) for entry in entries if entry["kind"] == "failed")
    logged_failures = _parse_logged_failures(event_rows)
    for entry in entries:
        mentioned_ids = extract_ids(" ".join(str(entry.get(field, "")) for field in _ID_FIELDS))
        if wanted_ids.isdisjoint(mentioned_ids):
            continue
        if entry["kind"] != "failed":  # It is a rejection, and those are never logged.
            yield entry
        elif _is_missing_from_log(entry, logged_failures, complete_from_index):
            yield entry | {"reason": _describe_failure(entry)}


def _is_missing_from_log(failure: JsonObject, logged_failures: set[tuple[str, str]], complete_from_index: int) -> bool:
    """Return whether a failure is not logged, although its event would lie within the complete part of the history."""
    index = failure.get("index")  # The log's last index at the time, so its event would be at `index + 1` or later.
    is_in_history = isinstance(index, int) and index + 1 >= complete_from_index
    is_logged = (str(failure.get("id")), str(failure.get("attempt"))) in logged_failures
    return is_in_history and not is_logged


def _describe_failure(entry: JsonObject) -> str:
    attempt = entry.get("attempt")
    attempt_note = "" if attempt is None else f" (attempt {attempt})"
    error = entry.get("error") or "no reason given"
    return f"{entry.get('id')}{attempt_note} failed: {error}"


def _parse_logged_failures(event_rows: Sequence[EventRow]) -> set[tuple[str, str]]:
    """Return the (ID, attempt) of each runner and download failure, parsed from the events' descriptions."""
    logged_failures: set[tuple[str, str]] = set()
    for event_row in event_rows:
        description = event_row["what"]
        if match := _RUNNER_FAILED.match(description):
            runner_id, attempt = match.groups()
            logged_failures.add((runner_id, attempt))
        elif match := _DOWNLOAD_FAILED.match(description):
            model_id, node_id = match.groups()
            logged_failures.add((f"{node_id}/{model_id}", str(None)))  # A download has no attempt number.
    return logged_failures


def tail_runner_log(path: str, runner_id: str) -> list[str]:
    """Return the last lines of a runner's output, or an empty list if it is unavailable."""
    state_dir = _find_state_dir(path)
    is_runner_id = instance_id_from_runner_id(runner_id) != "" and "/" not in runner_id
    if state_dir is None or not is_runner_id:
        return []
    with suppress(OSError), (state_dir / "runners" / f"{runner_id}.log").open("rb") as stream:
        size = stream.seek(0, os.SEEK_END)
        stream.seek(max(0, size - _TAIL_BYTES))
        return stream.read().decode(errors="replace").splitlines()[-RUNNER_TAIL_LINES:]
    return []
