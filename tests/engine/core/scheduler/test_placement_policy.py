"""The engine and strategy that a request's options imply."""

import pytest

from exo_cli.engine.core.errors import InfeasibleError
from tests.support.builders import make_card, make_node_facts, make_place_command, make_state
from tests.support.machines import resolve_engine

STATE = make_state(nodes={name: make_node_facts(name, engines=("mlx", "llamacpp")) for name in "ab"})


def resolve(**options):
    command = make_place_command(make_card(source="gguf"), **{"engine": "auto", **options})
    return resolve_engine(STATE, command)


@pytest.mark.parametrize(
    ("options", "engine", "strategy"),
    [
        ({}, "llamacpp", None),
        ({"transport": "tcp"}, "llamacpp", None),
        ({"transport": "tls"}, "llamacpp", None),
        ({"transport": "tls", "strategy": "auto"}, "llamacpp", "auto"),
        ({"transport": "rdma"}, "mlx", "tensor"),
        ({"draft": make_card("small")}, "mlx", None),
    ],
)
def test_options_select_the_engine_and_strategy(options, engine, strategy):
    command = resolve(**options)
    assert (command.engine, command.strategy) == (engine, strategy)


@pytest.mark.parametrize(
    ("options", "reason", "hint"),
    [
        ({"transport": "tls", "engine": "theirs"}, "requires the mlx or llamacpp engine", "--transport tls"),
        ({"transport": "rdma", "engine": "llamacpp"}, "the tensor strategy", "--strategy tensor --transport rdma"),
        ({"kv_bits": 8, "engine": "llamacpp"}, "not a multiple of 32", "--engine llamacpp"),
        ({"draft": "mtp", "engine": "llamacpp"}, "found no MTP head", "--engine llamacpp"),
        ({"kv_bits": 8, "engine": "mlx", "reschedule": False}, "cannot be quantized", " --no-reschedule"),
    ],
)
def test_incompatible_options_are_refused_with_a_working_hint(options, reason, hint):
    with pytest.raises(InfeasibleError, match=reason) as raised:
        resolve(**options)
    assert raised.value.hints[0].endswith(hint)
    assert "--kv-bits" not in raised.value.hints[0]
