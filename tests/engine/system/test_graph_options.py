"""The environment variables for debugging graph capture."""

from pathlib import Path

import pytest

from exo_cli.commands.node.options import check_node_options
from exo_cli.engine.client.service import build_service_spec
from exo_cli.engine.core.errors import UsageError
from exo_cli.engine.system.graph_options import read_graph_options
from exo_cli.engine.system.home.paths import find_paths
from exo_cli.engine.system.node_options import NodeOptions


def test_a_service_keeps_both_variables():
    environment = {"HOME": "/home/me", "EXO_NO_GRAPH_CAPTURE": "1", "EXO_GRAPH_DUMP_DIR": "/graphs"}
    inherited = build_service_spec(find_paths(environment), (), environment).environment
    assert read_graph_options(inherited) == (False, Path("/graphs"))


@pytest.mark.parametrize("environment", [{}, {"EXO_NO_GRAPH_CAPTURE": "0"}, {"EXO_GRAPH_DUMP_DIR": ""}])
def test_the_default_is_to_capture_without_dumps(environment):
    assert read_graph_options(environment) == (True, None)


@pytest.mark.parametrize(
    ("variable", "message"),
    [("EXO_NO_GRAPH_CAPTURE", "is not 0 or 1"), ("EXO_GRAPH_DUMP_DIR", "is not an absolute path")],
)
def test_a_node_does_not_start_with_an_invalid_value(monkeypatch, variable, message):
    monkeypatch.setenv(variable, "yes")
    with pytest.raises(UsageError, match=f"{variable}: 'yes' {message}"):
        check_node_options(NodeOptions())
