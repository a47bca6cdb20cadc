"""The RPC definitions: parameter validation, and agreement with the models that they mirror."""

import pytest
from pydantic import ValidationError

from exo_cli.engine.core import chunks, tasks, topology
from exo_cli.engine.core.placement import reports
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.benchmark import Workload
from exo_cli.engine.core.protocol.rpc.validation import validate_params
from exo_cli.engine.core.scheduler import placement_candidates
from exo_cli.engine.runner.protocol import Memory


def test_validation_drops_nulls_and_keeps_undeclared_keys():
    params = {"for": "ready", "timeout_seconds": None, "later": 1}
    assert validate_params(rpc.WaitParams, params) == {"for": "ready", "later": 1}
    with pytest.raises(ValidationError, match="instance_id"):
        validate_params(rpc.WaitParams, {"instance_id": 7})


@pytest.mark.parametrize(
    ("typed_dict", "model"),
    [
        (rpc.ChatRequest, tasks.ChatParams),
        (rpc.ImageRequest, tasks.ImageParams),
        (rpc.EmbeddingRequest, tasks.EmbeddingParams),
        (rpc.BenchParams, Workload),
        (rpc.PlanOption, placement_candidates.PlanOption),
        (rpc.NodeFit, reports.NodeFit),
        (rpc.Nearest, reports.Nearest),
        (rpc.Usage, chunks.Usage),
        (rpc.Memory, Memory),
        (rpc.Edge, topology.Edge),
    ],
)
def test_keys_match_the_engine_model(typed_dict, model):
    set_by_node = {"benchmark", "cache_salt", "checkpoint", "client_id"}
    set_by_node |= {"kept_tools", "prompt_time", "generated_replies"}
    keys, fields = typed_dict.__annotations__.keys(), model.model_fields.keys() - set_by_node
    assert keys - fields <= rpc.RoutingParams.__annotations__.keys() | {"instance", "truncate", "choice_index"}
    assert fields <= keys
