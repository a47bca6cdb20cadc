"""What exo concludes about a build of llama.cpp from its version."""

import pytest

from exo_cli.engine.system.software.llama_version import parse_version


@pytest.mark.parametrize(
    ("text", "name", "is_too_old"),
    [
        ("version: 9222 (3c585b3c1)\nbuilt with GNU", "b9222", True),
        ("version: 1 (3c585b3c1)", "3c585b3", True),
        ("version: 0.9.0-dev (build 1, commit f5e6915c2)", "f5e6915", True),
        ("version: 1.0.0-dev (build 12650, commit f5e6915c2)", "b12650", True),
        ("version: 1.0.0-dev (build 12651, commit f5e6915c2)", "b12651", False),
        ("version: 1.2.0-dev (build 50, commit f5e6915c2)", "f5e6915", False),  # A shallow clone
        ("version: 1.0.0 (build 0, commit unknown)", "unknown", False),
        ("", "unknown", False),
    ],
)
def test_name_and_age(text, name, is_too_old):
    version = parse_version(text)
    assert (version.name, version.is_too_old) == (name, is_too_old)


@pytest.mark.parametrize(
    ("number", "has_scratch_fault", "caches_in_graph"),
    [(1, True, False), (12970, True, False), (12971, False, False), (13434, False, False), (13435, False, True)],
)
def test_faults_and_features(number, has_scratch_fault, caches_in_graph):
    version = parse_version(f"version: 1.1.0 (build {number}, commit f5e6915)")
    assert version.may_overrun_scratch == has_scratch_fault
    assert version.caches_experts_in_graph == caches_in_graph
