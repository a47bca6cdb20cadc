"""The self-test's comparison, plan, exclusions and redaction."""

from itertools import combinations
from types import SimpleNamespace

import pytest

from exo_cli import __version__
from exo_cli.engine.core.errors import FailedError
from exo_cli.engine.core.protocol.self_test import OUTPUT, VOCAB_SIZE, compare_logprobs, plan_splits
from exo_cli.engine.rpc.handlers.self_test import describe_nodes
from exo_cli.engine.rpc.handlers.self_test.privacy import redact_message
from exo_cli.engine.rpc.handlers.self_test.trials import select_limit
from tests.support.builders import make_node_facts, make_state


def test_error_is_that_of_the_worst_position_and_needs_every_token():
    reference = [[-6.0] * VOCAB_SIZE] * len(OUTPUT)
    logprobs = [{"token_id": token, "logprob": -6.0, "top_logprobs": []} for token in OUTPUT]
    logprobs[9]["top_logprobs"] = [{"token_id": token, "logprob": -6.0 + token} for token in (0, 0, 2)]
    assert compare_logprobs([logprobs], [reference], 1.0) == (1.0, None)
    assert compare_logprobs([logprobs], [reference], 0.5) == (1.0, "the RMS error is 1, above the limit of 0.5")
    logprobs[20]["logprob"] = float("nan")
    assert compare_logprobs([logprobs], [reference], 1.0).reason == "the result has a NaN"
    with pytest.raises(FailedError):
        compare_logprobs([logprobs[:-1]], [reference], 1.0)


@pytest.mark.parametrize(("nodes", "n_trials"), [("a", 0), ("ab", 4), ("abc", 4), ("abcde", 10)])
def test_splits_cover_every_pair_and_model(nodes, n_trials):
    plan = plan_splits(nodes, "wxyz")
    assert len(plan) == n_trials
    assert {pair for pair, _ in plan} == set(combinations(nodes, 2))
    assert {model for _, model in plan} == set("wxyz" if plan else "")


@pytest.mark.cpu_path
@pytest.mark.parametrize(
    ("devices", "strategy", "limit"),
    [
        ("kernels kernels", "tensor", 0.08),
        ("kernels plain", "pipeline", 0.08),
        ("gpu gpu", "tensor", 0.12),
        ("gpu kernels", "pipeline", 0.12),
        ("gpu kernels", "tensor", 0.3),
        ("kernels plain", "tensor", 0.3),
    ],
)
def test_limit_is_wide_only_if_a_cpu_computes_in_16_bits(devices, strategy, limit):
    nodes = [
        make_node_facts(backends=("mlx_metal" if device == "gpu" else "mlx_cpu",), fast_kernels=device == "kernels")
        for device in devices.split()
    ]
    assert select_limit(nodes, strategy) == limit


def test_nodes_that_cannot_take_part_are_explained():
    usable = {"version": __version__, "backends": ("mlx_cpu",)}
    changes = {"old": {"version": "0.2.0"}, "bare": {"backends": ()}, "peer": {}, "own": {}}
    state = make_state(nodes={name: make_node_facts(name, **usable | change) for name, change in changes.items()})
    node = SimpleNamespace(node_id="own", state=state, options=SimpleNamespace(share=False))
    node.refused_protocols = {"refused": 3}
    details = {item["node"]: item["detail"] for item in describe_nodes(node).values()}
    assert details.pop("own") is None
    expected = {"old": "exo 0.2.0", "bare": "no MLX", "peer": "--no-share", "refused": "cannot join"}
    assert {name: text for name, text in expected.items() if text in details[name]} == expected


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        ("node n-abcdef234567 (m2) is short\n  by 3 MB/s", "node n-abcdef (n-abcdef) is short; by 3 MB/s"),
        ("cannot reach attic or 10.0.0.9:7110", "cannot reach HOST or ***"),
        ("cannot read '/Users/Jo Doe/taxes' or /srv/jo", "cannot read '*** ***' or ***"),
        ("bad token hf_" + "a1B2" * 8, "bad token ***"),
    ],
)
async def test_messages_lose_private_details(message, expected):
    state = make_state(nodes={"n-abcdef234567": make_node_facts("m2", addresses=("attic:7101",))})
    assert await redact_message(message, state) == expected
