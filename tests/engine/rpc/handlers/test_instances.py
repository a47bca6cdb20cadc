"""Placements that race with each other or wait for a digest."""

import threading
from types import SimpleNamespace

import pytest

from exo_cli.engine.core.declaration import Source
from exo_cli.engine.core.errors import ConflictError
from exo_cli.engine.core.placement import evictions
from exo_cli.engine.core.protocol.messages import CommandResult
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.core.scheduler.model_commands import decide_place
from exo_cli.engine.rpc.handlers import instances, placement_resolver
from exo_cli.engine.store.models import ModelStore
from exo_cli.engine.store.progress import report_progress
from tests.engine.store.test_locations import make_store
from tests.support.builders import (
    make_card,
    make_instance,
    make_node_facts,
    make_place_command,
    make_record,
    make_state,
)
from tests.support.fake_hub import write_stub_model


@pytest.mark.parametrize(
    ("params", "contexts"),
    [({}, [16_384]), ({"new": True}, [16_384] * 2), ({"new": True, "context_tokens": 32_768}, [16_384, 32_768])],
)
async def test_default_context_does_not_duplicate_a_concurrent_placement(monkeypatch, params, contexts):
    card = make_card(context_length=32_768)
    state = make_state(nodes={"a": make_node_facts("a", memory_bytes=0, memory_available_bytes=1 << 40)})

    def commit(events):
        for event in events:
            apply(state, make_record(event, state.index + 1))

    async def submit(command, _params):
        commit(decide_place(state, make_place_command(card, context_tokens=16_384, source=Source.OWNER), "rival", ()))
        commit(events := decide_place(state, command, "x", ()))
        changed = "created" if any(event.type == "InstanceCreated" for event in events) else "unchanged"
        return CommandResult(command_id="x", status="committed", subject=[*state.instances][-1], changed=changed)

    async def resolve(_name):
        return card.model_copy(update={"commit": "c" * 40})

    async def pass_check(checked):
        return checked

    async def list_no_headers(_card):
        return []

    async def no_warning(_card):
        return None

    store = SimpleNamespace(
        names=set,
        presets={},
        resolve=resolve,
        locations=(),
        check_import=no_warning,
        gguf_headers=list_no_headers,
        check_model=pass_check,
        describe_download_fallback=lambda _card: None,
    )
    options = SimpleNamespace(keep_alive_seconds=None)
    handlers = instances.InstanceHandlers(
        SimpleNamespace(
            node_id="a",
            start_speed_probe=lambda: False,
            state=state,
            store=store,
            options=options,
            engine_name=str,
            has_cluster_secret=False,
        )
    )
    monkeypatch.setattr(handlers, "submit", submit)
    monkeypatch.setattr(placement_resolver, "node_items", lambda _node: [])
    item = (await handlers.place_model({"model": "tiny", "engine": "mlx", **params}))["item"]
    assert [instance.context_tokens for instance in state.instances.values()] == contexts
    assert (item["context_tokens"], item["changed"]) == (contexts[-1], "created" if params else "unchanged")


@pytest.mark.parametrize("slow_step", ["add_digest", "check_model"])
async def test_place_streams_the_progress_of_a_slow_step(monkeypatch, tmp_path, slow_step):
    state = make_state(nodes={name: make_node_facts(name, memory_available_bytes=1 << 40) for name in "ab"})

    async def submit(command, _params):
        for event in decide_place(state, command, "x", ()):
            apply(state, make_record(event, state.index + 1))
        return CommandResult(command_id="x", status="committed", subject=[*state.instances][-1], changed="created")

    class HashingStore(ModelStore):
        async def resolve(self, _name):
            return make_card().model_copy(update={"commit": None if slow_step == "add_digest" else "c" * 40})

    async def be_slow(card):
        await report_progress("tiny: 50 %")
        return card.model_copy(update={"digest": "d" * 64}) if slow_step == "add_digest" else card

    async def emit(event):
        assert not state.instances
        events.append(event)

    events = []

    store = HashingStore(tmp_path, {"HOME": str(tmp_path)})
    monkeypatch.setattr(store, slow_step, be_slow)
    options = SimpleNamespace(keep_alive_seconds=None)
    node = SimpleNamespace(
        node_id="a",
        state=state,
        store=store,
        options=options,
        engine_name=str,
        has_cluster_secret=False,
        leftover_ids=(),
    )
    handlers, params = instances.InstanceHandlers(node), {"model": "tiny", "engine": "mlx"}
    monkeypatch.setattr(handlers, "submit", submit)
    monkeypatch.setattr(placement_resolver, "node_items", lambda _node: [])
    await handlers.place(params, emit)
    assert events == [{"type": "waiting", "text": "tiny: 50 %"}]
    [instance] = state.instances.values()
    assert instance.model_card.revision


async def test_path_does_not_reuse_the_instance_of_another_path_with_the_same_name(monkeypatch, tmp_path):
    store, first, second = make_store(tmp_path), *(str(write_stub_model(tmp_path / run / "final")) for run in "ab")
    card = (await store.resolve(first)).model_copy(update={"origin": "a"})
    state, options = (
        make_state(instances=[make_instance(card=card, engine="mlx")]),
        SimpleNamespace(keep_alive_seconds=None),
    )
    node = SimpleNamespace(
        node_id="a",
        state=state,
        store=store,
        options=options,
        engine_name=str,
        has_cluster_secret=False,
        leftover_ids=(),
    )
    monkeypatch.setattr(placement_resolver, "node_items", lambda _node: [])
    place, params = instances.InstanceHandlers(node).place_model, {"engine": "mlx", "dry_run": True}
    assert (await place(params | {"model": first}))["item"]["instance_id"] == "i"
    with pytest.raises(ConflictError, match=f"already placed from {first}"):
        await place(params | {"model": second})


async def test_planning_does_not_block_the_event_loop(monkeypatch, tmp_path):
    state, threads = make_state(nodes={"a": make_node_facts("a", memory_available_bytes=1 << 40)}), set()
    choose_plan = evictions.choose_unfinished_plan

    def record_thread(planned_state, *arguments):
        threads.add(threading.current_thread())
        assert planned_state is not state
        return choose_plan(planned_state, *arguments)

    async def resolve(_name):
        return make_card()

    store, options = make_store(tmp_path), SimpleNamespace(keep_alive_seconds=None)
    node = SimpleNamespace(
        node_id="a",
        state=state,
        store=store,
        options=options,
        engine_name=str,
        has_cluster_secret=False,
        leftover_ids=(),
    )
    monkeypatch.setattr(store, "resolve", resolve)
    monkeypatch.setattr(evictions, "choose_unfinished_plan", record_thread)
    monkeypatch.setattr(placement_resolver, "node_items", lambda _node: [])
    await instances.InstanceHandlers(node).place_model({"model": "tiny", "engine": "scripted", "dry_run": True})
    assert threads
    assert threading.current_thread() not in threads


@pytest.mark.parametrize(
    ("saving", "engine", "reason"),
    [
        ("", "mlx", ""),
        ("ab", "mlx", ""),
        ("a", "mlx", "is not set on b"),
        ("a", "llamacpp", ""),
        ("b", "llamacpp", "is not set on a"),
        ("ab", "scripted", "needs the mlx or llamacpp engine"),
    ],
)
def test_placement_says_why_prefixes_are_not_saved(saving, engine, reason):
    instance = make_instance("i", "ab", engine=engine)
    nodes = {name: make_node_facts(name, saves_prefixes=name in saving) for name in "abc"}
    item = instances.describe_instance(make_state(nodes=nodes, instances=[instance]), instance)
    assert item.get("prefix_warning", "").partition("--save-prefixes ")[2] == reason
