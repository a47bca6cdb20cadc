"""What exo concludes about a build of llama.cpp from its version and its help."""

import pytest

from exo_cli.engine.system.software import llama_version
from exo_cli.engine.system.software.llama_server import LlamaBuild
from tests.support.fake_llama_rpc import write_dated_program


@pytest.mark.parametrize(
    ("text", "build"),
    [
        ("version: 9222 (3c585b3c1)\nbuilt with GNU", "b9222"),
        ("version: 1 (3c585b3c1)", "3c585b3"),
        ("version: 0.5.0-dev (build 11549, commit f5e6915c2)", "b11549"),
        ("version: 1.0.0 (build 0, commit unknown)", "unknown"),
        ("", "unknown"),
    ],
)
def test_build_name(text, build):
    assert llama_version.parse_build(text) == build


@pytest.mark.parametrize(
    ("build", "reported", "has_rows_fault", "has_scratch_fault", "caches_in_graph"),
    [
        (9222, 9222, False, False, False),
        (9222, 1, False, False, False),
        (10636, 10636, False, False, False),
        (10637, 10637, False, True, False),
        (10637, 1, False, True, False),
        (12058, 12058, False, True, False),
        (12059, 12059, True, True, False),
        (12651, 1, True, True, False),
        (12651, 50, True, True, False),  # A shallow clone
        (12651, 13600, True, True, False),  # A fork
        (12930, 12930, True, True, False),
        (12931, 12931, False, True, False),
        (12970, 12970, False, True, False),
        (12971, 12971, False, False, False),
        (13177, 1, False, False, False),
        (13434, 13434, False, False, False),
        (13435, 1, False, False, True),
        (13520, 13520, False, False, True),
    ],
)
def test_faults_and_features(tmp_path, build, reported, has_rows_fault, has_scratch_fault, caches_in_graph):
    program = write_dated_program(tmp_path, build, reported)
    assert llama_version.may_send_unsupported_kv_rows(program) == has_rows_fault
    assert llama_version.may_overrun_scratch(program) == has_scratch_fault
    assert llama_version.caches_experts_in_graph(LlamaBuild(program)) == caches_in_graph


@pytest.mark.parametrize(
    ("build", "reported", "expected"), [(12651, 12651, 12651), (12651, 1, 13176), (13520, 1, None)]
)
def test_highest_possible_build(tmp_path, build, reported, expected):
    assert llama_version.find_max_build(write_dated_program(tmp_path, build, reported)) == expected


def test_program_that_does_not_answer_may_have_every_fault(tmp_path):
    program = tmp_path / "llama-server"
    assert llama_version.may_send_unsupported_kv_rows(program)
    assert llama_version.may_overrun_scratch(program)
    assert not llama_version.caches_experts_in_graph(LlamaBuild(program))
