"""Who answers a request: the replica that knows it, and a model that is placed because it was asked for."""

from types import SimpleNamespace

import pytest

from exo_cli.engine.core.consensus.membership import FailureDetector
from exo_cli.engine.core.consensus.proposals import rejected_result
from exo_cli.engine.core.errors import ExoError, Rejection
from exo_cli.engine.core.events import DeleteReason, InstanceDeleted, TaskCreated
from exo_cli.engine.core.protocol.messages import CommandResult
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.core.scheduler.decider import decide
from exo_cli.engine.core.tasks import ChatMessage, ChatParams, ImageParams
from exo_cli.engine.rpc.handlers import router
from exo_cli.engine.rpc.handlers.router import MAX_LOAD_IMBALANCE, LoadBalancer, RequestRouter
from tests.support.builders import a_card, a_record, a_state, a_task, an_instance

BIG = 600  # of this many MiB a layer the machine has room for one model


def asking(*turns, **params):
    """A conversation, the user's turn first."""
    roles = ("user", "assistant") * len(turns)
    messages = tuple(ChatMessage(role=role, content=turn) for role, turn in zip(roles, turns, strict=False))
    return ChatParams(messages=messages, **params)


# -- several instances of a model -------------------------------------------------------------------------------------


@pytest.fixture
def state():
    return a_state(instances=[an_instance(name) for name in "ij"])


@pytest.fixture
def choose(state):
    """The instance that a request goes to."""
    chosen = LoadBalancer()
    return lambda wanted: chosen.choose([*state.instances.values()], wanted, state).instance_id


def work(state, instance_id, count):
    """So many requests begin there, from wherever."""
    for _ in range(count):
        task = a_task(f"t{state.index}", instance_id)
        apply(state, a_record(TaskCreated(task_id=task.task_id, task=task), state.index + 1))


def test_who_has_least_to_do_is_asked(state, choose):
    work(state, "i", 1)
    assert [choose(asking("hi")), choose(asking("hello")), choose(ImageParams(prompt="a cat"))] == ["j"] * 3


def test_a_conversation_goes_where_it_was(state, choose):
    work(state, "i", 1)
    assert choose(asking("hi")) == "j"
    work(state, "j", 1 + MAX_LOAD_IMBALANCE)
    assert choose(asking("hi", "hello", "and?")) == "j"
    # The same words with other tools are another prompt.
    assert choose(asking("hi", "hello", "and?", tools=({"name": "weather"},))) == "i"


def test_it_moves_away_from_who_is_clearly_busier(state, choose):
    assert choose(asking("hi")) == "i"
    work(state, "i", 1 + MAX_LOAD_IMBALANCE)
    assert choose(asking("hi", "hello", "and?")) == "j"
    work(state, "j", 1 + MAX_LOAD_IMBALANCE)
    assert choose(asking("hi", "hello", "and?", "yes", "so?")) == "j", "the longer beginning counts"


def test_what_begins_here_counts_at_once(state):
    chosen, placed = LoadBalancer(), [*state.instances.values()]
    with chosen.track_request("t-1", "i"):
        work(state, "i", 1)
        apply(state, a_record(TaskCreated(task_id="t-1", task=a_task("t-1", "i")), state.index + 1))
        with chosen.track_request("t-2", "j"):
            assert chosen.choose(placed, asking("hi"), state).instance_id == "j"
    assert chosen._in_flight == {}


def test_what_is_kept_has_an_end_and_no_words(state, choose, monkeypatch):
    monkeypatch.setattr(router, "MAX_AFFINITY_ENTRIES", 2)
    chosen, placed = LoadBalancer(), [*state.instances.values()]
    for number in range(5):
        chosen.choose(placed, asking(f"secret {number}"), state)
    assert [len(each) for each in chosen._affinity] == [16, 16]


# -- a model that is placed for who asks ------------------------------------------------------------------------------


class Node:
    """The master of a cluster of one; what is placed is ready when something waits for a change."""

    node_id = "a"
    options = SimpleNamespace(keep_alive_seconds=None)

    def __init__(self, **events):
        self.state = a_state(nodes="a")
        self.replica = SimpleNamespace(
            is_master=True, follower=SimpleNamespace(link=None), membership=FailureDetector()
        )
        self.store = SimpleNamespace(presets={}, resolve=self.resolve)
        self.events, self.by = events, []

    async def resolve(self, name):
        return a_card(f"org/{name}", layer_bytes=BIG << 20)

    def engine_name(self, _wanted):
        return "mlx"

    async def submit(self, submission):
        self.by.append(submission.by.client)
        decision = decide(self.state, submission.command, submission.command_id)
        if isinstance(decision, Rejection):
            return rejected_result(submission.command_id, decision)
        for event in decision:
            apply(self.state, a_record(event, self.state.index + 1))
        [instance_id] = self.state.instances
        return CommandResult(
            command_id=submission.command_id, status="committed", subject=instance_id, changed="created"
        )

    async def wait_changed(self, _seconds):
        for instance in [*self.state.instances.values()]:
            if event := self.events.pop(instance.model_card.model_id, None):
                apply(self.state, a_record(event(instance.instance_id), self.state.index + 1))
            else:
                self.state.runners |= a_state(runners={instance.runner_ids[0]: "Ready"}).runners


async def found(node, wanted=None, **more):
    """The model of the instance that answers, or the code of a refusal; and what is said meanwhile."""
    told = []

    async def tell(event):
        told.append(event["text"])

    try:
        rank_0 = await RequestRouter(node).route("m", wanted or asking("hi"), tell, **more)
    except ExoError as error:
        return error.code, told
    return rank_0.instance.model_card.model_id, told


async def test_a_missing_model_is_placed_for_who_may():
    node = Node()
    assert await found(node) == ("no_instance", [])
    assert (await found(node, ImageParams(prompt="a cat"), places_for="me"))[0] == "no_image_engine"
    model, [text] = await found(node, places_for="me")
    assert (model, text.startswith("waiting for i-")) == ("org/m", True)
    assert await found(node, places_for="me") == ("org/m", [])
    assert {*node.by} == {"me"}
    assert len(node.state.instances) == 1


@pytest.mark.parametrize(
    ("reason", "end"), [(DeleteReason.REQUESTED, "instance_deleted"), (DeleteReason.IDLE, "org/m")]
)
async def test_it_is_placed_again_unless_somebody_deleted_it(reason, end):
    node = Node(**{"org/m": lambda instance_id: InstanceDeleted(instance_id=instance_id, reason=reason)})
    assert (await found(node, places_for="me"))[0] == end


async def test_one_that_does_not_fit_waits_its_turn():
    """Until the other one has no work any more."""
    node = Node()
    other = an_instance("other", card=a_card("org/other", layer_bytes=BIG << 20))
    node.state.instances["other"] = other
    node.state.runners |= a_state(runners={"other-0": "Ready"}).runners
    work(node.state, "other", 1)
    node.events["org/other"] = lambda _: InstanceDeleted(instance_id="other", reason=DeleteReason.IDLE)
    model, told = await found(node, places_for="me")
    assert model == "org/m"
    assert told[0] == "m waits its turn: other is in use, and in the way"


async def test_one_that_never_fits_is_refused():
    node = Node()
    node.resolve = node.store.resolve = lambda _name: huge()
    assert (await found(node, places_for="me"))[0] == "infeasible"


async def huge():
    return a_card("org/m", layer_bytes=1 << 40)
