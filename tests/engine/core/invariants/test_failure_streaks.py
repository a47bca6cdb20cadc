"""The invariant that no runner stays ready through five failures of its own, checked through `exo replay --check`."""

import json

import pytest

from exo_cli.engine.core.events import (
    InstanceCreated,
    NodeJoined,
    RunnerStatusUpdated,
    TaskCreated,
    TaskDeleted,
    TaskStatusUpdated,
)
from exo_cli.engine.core.protocol.log_format import encode_record
from tests.engine.replay.test_replay import make_header
from tests.support.builders import make_instance, make_node_facts, make_record, make_status, make_task, wall_time

OWN = {"task_status": "Failed", "is_runner_fault": True}
ENGINE_ERROR = {"task_status": "Failed", "error_message": "generation_failed"}
BAD_REQUEST = {"task_status": "Failed", "error_message": "bad_request"}
COMPLETE = {"task_status": "Complete"}


def build_events(steps, protocol):
    """Yield each event with its time. A step is a request's outcome, a runner status, or seconds that pass."""
    facts, seconds = make_node_facts("a").model_copy(update={"protocol": protocol}), 0
    yield NodeJoined(node_id="a", facts=facts, incarnation=1), seconds
    yield InstanceCreated(instance=make_instance("i", ("a",))), seconds
    for number, step in enumerate(["Ready", *steps]):
        if isinstance(step, int):
            seconds += step
        elif isinstance(step, str):
            yield RunnerStatusUpdated(runner_id="i-0", runner_status=make_status(step), attempt=0), seconds
        else:
            task_id = f"t-{number}"
            yield TaskCreated(task_id=task_id, task=make_task(task_id, "i")), seconds
            yield TaskStatusUpdated(task_id=task_id, **step), seconds
            yield TaskDeleted(task_id=task_id), seconds


CASES = {
    "five": ([OWN] * 5, 6, "active"),
    "four": ([OWN] * 4, 6, None),
    "a bad request in between": ([*[OWN] * 4, BAD_REQUEST, "Running", "Ready", OWN], 6, "active"),
    "an answer in between": ([*[OWN] * 4, COMPLETE, OWN], 6, None),
    "concurrent, and then the runner fails": ([*[OWN] * 16, 1, "Failed"], 6, None),
    "restarted later": ([*[OWN] * 5, 30, "ShuttingDown"], 6, "resolved"),
    "the runner passed its own check": ([ENGINE_ERROR] * 5, 6, None),
    "an earlier release": ([ENGINE_ERROR] * 5, 5, "active"),
    "bad requests in an earlier release": ([BAD_REQUEST] * 5, 5, None),
}


@pytest.mark.parametrize(("steps", "protocol", "expected"), CASES.values(), ids=CASES)
def test_check_reports_a_runner_that_stays_ready(exo, tmp_path, steps, protocol, expected):
    records = (
        make_record(event, index).model_copy(update={"at": wall_time(seconds)})
        for index, (event, seconds) in enumerate(build_events(steps, protocol))
    )
    (tmp_path / "events.log").write_bytes(b"".join([make_header(format=protocol), *map(encode_record, records)]))
    result = exo("replay", str(tmp_path / "events.log"), "--check", "-o", "json")
    findings = [
        (finding["remedy"], "resolved" if finding["until_index"] else "active")
        for finding in json.loads(result.out)["item"]["findings"]
        if finding["kind"] == "failing_runner"
    ]
    assert findings == ([("exo runners restart i-0", expected)] if expected else [])
    assert result.code == (expected == "active")
