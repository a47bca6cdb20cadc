"""Compare the serialized effects of two replica steps, ignoring the wording of human-readable messages.

Snapshots and state hashes are compared exactly, so the core must not leave text of its own in the state. The error of
an orphaned task is safe to reword only because the same append deletes the task.
"""

from contextlib import suppress
from typing import Any, cast

from exo_cli.engine.core.events import Record, TaskStatusUpdated
from exo_cli.engine.core.lib.json_values import JsonChange, diff_json
from exo_cli.engine.core.protocol.log_format import BadLineError, decode_line, encode_record


def diff_decisions(recorded: dict[str, Any], actual: dict[str, Any]) -> tuple[JsonChange, ...]:
    """Return the differences other than wording. The reported values keep their original text."""
    if recorded == actual:
        return ()
    paths = {path for path, _, _ in diff_json(_mask_text(recorded), _mask_text(actual))}
    return tuple((path, old, new) for path, old, new in diff_json(recorded, actual) if path in paths)


def _mask_text(value: object) -> object:
    """Copy a JSON value with its human-readable messages blanked. Tags and keys are those of the recording format."""
    if isinstance(value, list):
        return [_mask_text(item) for item in cast("list[object]", value)]
    if not isinstance(value, dict):
        return value
    masked: dict[str, Any] = {key: _mask_text(item) for key, item in cast("dict[str, object]", value).items()}
    match masked:
        case {"type": "Refusal" | "Leave"}:
            masked.update(reason="", hint="")
        case {"nearest": dict(suggestion)}:  # The alternative that a rejection suggests.
            suggestion["what"] = ""
        # A journal entry. In a "dropped" entry, `why` is the name of a counter rather than prose.
        case {"type": "Note", "kind": kind, "fields": dict(fields)} if kind != "dropped":
            fields.update(why="", reason="")
        case {"type": "EndTask"}:
            masked["error"] = ""
        case {"type": "TaskStatusUpdated", "error_message": str()}:
            masked["error_message"] = ""
        case {"type": "Batch", "lines": list(lines)}:
            masked["lines"] = [_mask_log_line(line) if isinstance(line, str) else line for line in lines]
        case {"raised": str(exception)}:
            masked["raised"] = exception.partition(":")[0]  # Keep only the exception's type.
        case _:
            pass
    return masked


def _mask_log_line(line: str) -> str:
    """Blank the task error in an encoded record and recompute its checksum. Return any other line unchanged."""
    with suppress(BadLineError, OverflowError):  # a timestamp near year 1 or 9999 may have no UTC form
        record = decode_line(line.encode())
        if isinstance(record, Record) and isinstance(record.event, TaskStatusUpdated) and record.event.error_message:
            event = record.event.model_copy(update={"error_message": ""})
            return encode_record(record.model_copy(update={"event": event})).decode()
    return line
