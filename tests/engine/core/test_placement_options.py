"""Every surface of a placement option derives from its one declaration."""

import shlex
import subprocess
import sys
from pathlib import Path

import pytest

import exo_cli
from exo_cli.engine.core.placement.command_line import format_place_command, place_params
from exo_cli.engine.core.placement_options import PlacementOptions, options_of
from tests.support.builders import make_card, make_place_command
from tests.support.fake_rpc_server import reply_with

ROOT = Path(exo_cli.__file__).parents[1]
PLACED = reply_with({"revision": 1, "item": {"instance_id": "i", "model": "tiny"}})


@pytest.mark.long
def test_a_new_option_needs_only_its_declaration():
    result = subprocess.run(
        [sys.executable, "-m", "tests.support.added_option"], cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert (result.returncode, result.stdout) == (0, "checked\n"), result.stderr


@pytest.mark.long
def test_an_option_is_named_in_few_files():
    files = [path for package in ("exo_cli", "exo_kernels", "exo_serve") for path in (ROOT / package).rglob("*.py")]
    # These choose a value that fits, instead of passing the option on.
    choosers = ("scheduler/placement_advice.py", "placement/reports.py", "protocol/rpc/*.py", "launch/*.py")
    choosers += ("rpc/recommendations.py", "batch/replicas.py", "handlers/ensure.py", "self_test/trials.py")
    # These tell by the value whether two caches, answers or replicas are interchangeable.
    comparers = ("scheduler/model_specs.py", "scheduler/transfers.py", "rpc/weights.py", "batch/requests.py")
    comparers += ("scheduler/spec_differences.py",)
    # This tells by the value whether an old llama.cpp would overrun a remote GPU.
    guards = ("proposers/rpc_builds.py",)
    # These say which engines apply it.
    descriptors = ("core/engine_descriptor.py", "core/engines.py")
    others = [path for path in files if not any(map(path.match, choosers + comparers + guards + descriptors))]
    assert 0 < sum("kv_bits" in path.read_text("utf-8") for path in others) <= 10


@pytest.mark.parametrize("nodes", [{"nodes": ["a", "b"], "min_nodes": 2}, {"nodes": ["a", "b"], "layers": [1, 3]}])
def test_following_a_hint_repeats_every_option_but_force(exo, node, nodes):
    params = {
        "strategy": "tensor", "engine": "llamacpp", "context_tokens": 64, "transport": "tcp", "kv_bits": 4,
        "draft": "lookup", "keep_alive_seconds": 600, "new": True, "evict": True, "reschedule": False, **nodes,
    }  # fmt: skip
    command = make_place_command(make_card("tiny"), force=True, **params)
    requests = node(place=PLACED).requests
    assert exo(*shlex.split(format_place_command(command))[1:], "--no-wait").code == 0
    [sent] = (request["params"] for request in requests)
    assert {key: sent[key] for key in options_of(PlacementOptions) if key in sent} == params
    assert place_params(command).keys() == {*params, "force"}
