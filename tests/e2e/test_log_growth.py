"""The measure that bounds on the log's growth use."""

from types import SimpleNamespace

from tests.e2e.log_growth import count_own_bytes, list_own_records


def test_only_reports_of_a_large_change_in_free_space_are_left_out():
    def report(memory_bytes, disk_bytes):
        facts = {"memory_available_bytes": memory_bytes, "free_disk_bytes": disk_bytes}
        return {"event": {"node_id": "n-a", "facts": facts}}

    first, needless, other = report(1000, 1000), report(801, 500), {"event": {"type": "TaskDeleted"}}
    home = SimpleNamespace(records=lambda: [first, report(800, 1000), report(800, 500), needless, other])
    assert list_own_records(home) == [first, needless, other]


def test_own_bytes_are_those_of_the_line():
    home = SimpleNamespace(records=lambda: [{"event": {"type": "é"}}])
    assert count_own_bytes(home) == len('{"event":{"type":"é"}}\n'.encode())
