"""The measure that bounds on the log's growth use."""

from types import SimpleNamespace

from tests.e2e.log_growth import count_own_bytes, list_own_records


def make_home(*events):
    return SimpleNamespace(records=lambda: [{"event": event} for event in events])


def list_own_events(*events):
    return [record["event"] for record in list_own_records(make_home(*events))]


def test_only_reports_of_a_large_change_in_free_space_are_left_out():
    def report(available_bytes, disk_bytes, host_bytes):
        usage = {"memory_available_bytes": available_bytes, "free_disk_bytes": disk_bytes}
        return {"node_id": "n-a", "facts": {"memory_bytes": 1000, "host": {"free_bytes": host_bytes}, **usage}}

    first, needless, other = report(1000, 1000, 1000), report(801, 500, 700), {"type": "TaskDeleted"}
    changes = report(800, 1000, 1000), report(800, 500, 1000), report(800, 500, 700)
    assert list_own_events(first, *changes, needless, other) == [first, needless, other]


def test_only_conditions_of_an_overloaded_machine_are_left_out():
    overload, stall = ({"condition": {"kind": kind}} for kind in ("memory_pressure", "runner_stalled"))
    assert list_own_events(overload, stall) == [stall]


def test_own_bytes_are_those_of_the_line():
    assert count_own_bytes(make_home({"type": "é"})) == len('{"event":{"type":"é"}}\n'.encode())
