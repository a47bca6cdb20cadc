"""Images for a GGUF model that runs on the mlx engine, which does not read its projector."""

import pytest

from exo_cli.engine.core.errors import InfeasibleError, UsageError
from exo_cli.engine.core.models.gguf_projector import add_projector
from exo_cli.engine.core.placement.capability_match import offered_capabilities
from exo_cli.engine.core.tasks import ChatParams
from exo_cli.engine.rpc.handlers.instances import InstanceHandlers
from exo_cli.engine.rpc.handlers.router import RequestRouter
from exo_cli.engine.rpc.server import discard_event
from tests.engine.core.placement.test_native_gguf import NATIVE_CPU, read_model
from tests.engine.rpc.handlers.test_router import FakeNode, make_chat
from tests.support.builders import MIB, RoutingNode, make_node_facts, make_state
from tests.support.stand_in_node import StandInNode

ROOM_FOR_ONE = 800 * MIB


class ProjectorNode(StandInNode, RoutingNode):
    """A node on which every model is a GGUF file with a projector. Its instances become ready on `wait_changed`."""

    def __init__(self, folder, **facts):
        super().__init__(make_state(nodes={"a": make_node_facts("a", **NATIVE_CPU | facts)}), has_secret=False)
        self.replica = FakeNode().replica
        card, headers = read_model(folder)

        async def resolve(name):
            return add_projector(card, 1).model_copy(update={"model_id": name, "path": None})

        async def read_headers(_card):
            return headers

        self.store.resolve, self.store.gguf_headers, self.list_conditions = resolve, read_headers, list

    async def wait_changed(self, _seconds):
        statuses = {instance.runner_ids[0]: "Ready" for instance in self.state.instances.values()}
        self.state.runners = make_state(runners=statuses).runners

    async def place_ready(self, model="org/m", **params):
        reply = await InstanceHandlers(self).place({"model": model, **params}, None)
        await self.wait_changed(0)
        return reply["item"]

    async def route(self, request, model="org/m", **options):
        return (await RequestRouter(self).route(model, request, discard_event, **options)).instance

    @property
    def engines(self):
        return [instance.engine for instance in self.state.instances.values()]


def make_image_chat(*, optional=False):
    return ChatParams(messages=({"role": "user", "content": "a", "images": ({"data": "YQ==", "optional": optional},)},))


@pytest.mark.parametrize(("model", "optional"), [("org/m", False), (None, False), ("org/m", True), (None, True)])
async def test_first_image_adds_an_instance_with_the_same_options(tmp_path, model, optional):
    node = ProjectorNode(tmp_path)
    item = await node.place_ready(context_tokens=48, keep_alive_seconds=90)
    assert "images need the llamacpp engine" in item["format_note"]
    text_only = await node.route(make_chat("hi"), model)
    assert (node.engines, offered_capabilities(node.state, text_only)) == (["mlx"], ("completion", "vision"))
    first, second = [await node.route(make_image_chat(optional=optional), model) for _ in range(2)]
    assert (first.engine, first.context_tokens, first.keep_alive_seconds) == ("llamacpp", 48, 90)
    assert (second, node.engines) == (first, ["mlx", "llamacpp"])


@pytest.mark.parametrize("optional", [False, True])
async def test_model_placed_on_demand_sees_the_image(tmp_path, optional):
    instance = await ProjectorNode(tmp_path).route(make_image_chat(optional=optional), auto_place={})
    assert instance.engine == "llamacpp"


async def test_image_replaces_the_text_instance_if_both_do_not_fit(tmp_path):
    node = ProjectorNode(tmp_path, memory_bytes=ROOM_FOR_ONE)
    await node.place_ready()
    await node.route(make_image_chat())
    assert node.engines == ["llamacpp"]


async def test_image_evicts_another_model_only_with_placement_on_demand(tmp_path):
    node = ProjectorNode(tmp_path, memory_bytes=ROOM_FOR_ONE)
    await node.place_ready("org/other")
    await node.place_ready()
    with pytest.raises(InfeasibleError):
        await node.route(make_image_chat())
    assert (await node.route(make_image_chat(optional=True))).engine == "mlx"
    assert node.engines == ["mlx", "mlx"]
    assert (await node.route(make_image_chat(), auto_place={})).engine == "llamacpp"


async def test_image_needs_a_model_name_among_several(tmp_path):
    node = ProjectorNode(tmp_path)
    await node.place_ready("org/other")
    await node.place_ready()
    with pytest.raises(UsageError, match="multiple models"):
        await node.route(make_image_chat(), None)


@pytest.mark.parametrize(
    ("facts", "options"), [({}, {"loads_projector": False}), ({"engines": ("mlx",), "backends": ("mlx_cpu",)}, {})]
)
async def test_image_is_refused_if_llamacpp_cannot_be_added(tmp_path, facts, options):
    node = ProjectorNode(tmp_path, **facts)
    await node.place_ready()
    with pytest.raises(UsageError, match="requires the llamacpp engine"):
        await node.route(make_image_chat(), None, **options)
    assert node.engines == ["mlx"]
