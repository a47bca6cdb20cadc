"""A rerun ignores reworded messages and reports changed decisions."""

import pytest

from exo_cli.engine.core.consensus.effects import ClientResponse, Effects, JournalEntry, Publish, SendResponse, StopNode
from exo_cli.engine.core.events import By, NodeTimedOut, Record, TaskStatusUpdated
from exo_cli.engine.core.protocol.log_format import encode_record
from exo_cli.engine.core.protocol.messages import CommandResult, ErrorResponse, Heartbeat, LogBatch
from exo_cli.engine.core.replay.effect_diff import diff_decisions
from exo_cli.engine.core.replay.recording import ReplyHandleIds, serialize_effects, serialize_exception
from exo_cli.engine.core.scheduler.runner_reconciler import EndTask
from exo_cli.engine.core.tasks import TaskStatus
from tests.support.builders import wall_time


def serialized_effects(text, *, code="c", command="c", kind="k", counter="c", task_id="t", reason="left", digest="0"):
    rejection = ErrorResponse(
        code=code, reason=text, hint=text, details={"nearest": {"what": text, "command": command}}
    )
    events = [
        TaskStatusUpdated(task_id=task_id, task_status=TaskStatus.FAILED, error_message=text),
        NodeTimedOut(node_id="b", reason=reason),
    ]
    records = [
        Record(index=index, term=1, at=wall_time(0), by=By(node="a"), event=event) for index, event in enumerate(events)
    ]
    effects = Effects(
        journal=[
            JournalEntry(kind, {"code": code, "reason": text, "why": text}),
            JournalEntry("dropped", {"why": counter}),
        ],
        records=records,
        messages=[
            SendResponse(0, rejection),
            Publish(
                "events", LogBatch(term=1, lines=tuple(encode_record(record).decode().rstrip() for record in records))
            ),
            Publish("events", Heartbeat(term=1, master="a", head=1, state_hash=digest)),
        ],
        actions=[EndTask(task_id, code, text)],
        responses=[ClientResponse(1, CommandResult(command_id="c", status="refused", refusal=rejection))],
        stop=StopNode(text, text),
    )
    return serialize_effects(effects, ReplyHandleIds())


def test_reworded_messages_do_not_diverge():
    assert diff_decisions(serialized_effects("old"), serialized_effects("new")) == ()


@pytest.mark.parametrize(
    ("decision", "paths"),
    [
        ("code", ["act[0].code", "answer[0].answer.refusal.code", "note[0].fields.code", "send[0].message.code"]),
        ("command", ["answer[0].answer.refusal.details.nearest.command", "send[0].message.details.nearest.command"]),
        ("kind", ["note[0].kind"]),
        ("counter", ["note[1].fields.why"]),
        ("task_id", ["act[0].task_id", "append[0].event.task_id", "send[1].message.lines[0]"]),
        ("reason", ["append[1].event.reason", "send[1].message.lines[1]"]),
        ("digest", ["send[2].message.state_hash"]),
    ],
)
def test_changed_decision_diverges_among_reworded_messages(decision, paths):
    changes = diff_decisions(serialized_effects("old"), serialized_effects("new", **{decision: "other"}))
    assert [path for path, _, _ in changes] == sorted(paths)


def test_missing_effects_are_reported_with_their_text():
    recorded = serialized_effects("old")
    assert {path: value for path, value, _ in diff_decisions(recorded, {})} == recorded


def test_exceptions_are_compared_by_type():
    assert not diff_decisions(serialize_exception(KeyError("old")), serialize_exception(KeyError("new")))
    assert diff_decisions(serialize_exception(KeyError("old")), serialize_exception(ValueError("old")))


@pytest.mark.parametrize("lines", [None, 3, [3], ["not a record"]])
def test_malformed_batch_diverges(lines):
    recorded = serialized_effects("old")
    recorded["send"][1]["message"]["lines"] = lines
    assert diff_decisions(recorded, serialized_effects("old"))
