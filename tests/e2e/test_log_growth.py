"""The measure that bounds on the log's growth use."""

from types import SimpleNamespace

from tests.e2e.log_growth import count_own_bytes


def test_own_bytes_are_those_of_the_lines_that_a_test_causes():
    home = SimpleNamespace(records=lambda: [{"event": {"type": "é"}}, {"event": {"type": "NodeGatheredInfo"}}])
    assert count_own_bytes(home) == len('{"event":{"type":"é"}}\n'.encode())
