"""Placements that race with each other."""

from types import SimpleNamespace

import pytest

from exo_cli.engine.core.protocol.commands import DeleteInstance
from exo_cli.engine.core.protocol.messages import CommandResult
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.core.scheduler.instances import decide_delete, decide_place
from exo_cli.engine.rpc.handlers import instances
from tests.support.builders import make_card, make_node_facts, make_place_command, make_record, make_state


@pytest.mark.parametrize(
    ("params", "contexts"),
    [({}, [16_384]), ({"new": True}, [16_384, 32_768]), ({"context_tokens": 32_768}, [16_384, 32_768])],
)
async def test_default_context_does_not_duplicate_a_concurrent_placement(monkeypatch, params, contexts):
    card = make_card(context_length=32_768)
    state = make_state(nodes={"a": make_node_facts("a", memory_bytes=0, memory_available_bytes=1 << 40)})

    def commit(events):
        for event in events:
            apply(state, make_record(event, state.index + 1))

    async def submit(command, _params):
        if isinstance(command, DeleteInstance):
            commit(decide_delete(state, command))
        else:
            commit(decide_place(state, make_place_command(card, context_tokens=16_384), "rival", ()))
            commit(decide_place(state, command, "x", ()))
        return CommandResult(command_id="x", status="committed", subject=[*state.instances][-1], changed="created")

    async def resolve(_name):
        return card.model_copy(update={"commit": "c" * 40})

    async def no_warning(_card):
        return None

    store = SimpleNamespace(presets={}, resolve=resolve, corruption_warning=no_warning, gguf_headers=no_warning)
    options = SimpleNamespace(keep_alive_seconds=None)
    handlers = instances.InstanceHandlers(SimpleNamespace(state=state, store=store, options=options, engine_name=str))
    monkeypatch.setattr(handlers, "submit", submit)
    monkeypatch.setattr(instances, "node_items", lambda _node: [])
    item = (await handlers.place({"model": "tiny", "engine": "mlx", **params}, None))["item"]
    assert [instance.context_tokens for instance in state.instances.values()] == contexts
    assert (item["context_tokens"], item["changed"]) == (contexts[-1], "created" if params else "unchanged")
