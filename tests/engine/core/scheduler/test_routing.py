"""The choice of a replica by predicted time, and its explanation."""

from collections import Counter
from contextlib import ExitStack

import pytest
from hypothesis import given
from hypothesis import strategies as st

from exo_cli.engine.core.events import RunnerStatusUpdated, TaskCreated
from exo_cli.engine.core.fair_share import BACKGROUND_ACCOUNT, MAX_WAITING_TASKS, MLX_SLOTS
from exo_cli.engine.core.health import Condition, ConditionKind
from exo_cli.engine.core.observed_speeds import SpeedSample, add_sample
from exo_cli.engine.core.placement.instance_speed import create_speed_model
from exo_cli.engine.core.replay.routing_report import explain_routing
from exo_cli.engine.core.runners import RunnerFailed
from exo_cli.engine.core.scheduler import routing
from exo_cli.engine.core.scheduler.routing import MAX_SPEED_AGE, RoutingTable, prefer_unimpaired
from exo_cli.engine.core.tasks import ChatMessage, ChatParams, EmbeddingParams, ImageParams
from tests.engine.rpc.handlers.test_router import make_chat, start_tasks
from tests.support.builders import make_adopted_card, make_instance, make_state, make_task, wall_time
from tests.support.tiers import sample_first

NOW, LONG_TEXT = wall_time(0), "word " * 20_000


class Cluster:
    """The replicas `i` and `j` on two equal nodes, and the routing table of a third."""

    def __init__(self, **slowdowns):
        instances = [make_instance(name, (node,)).model_copy(update={"engine": "mlx"}) for name, node in ("ia", "jb")]
        self.state, self.table = make_state(nodes="ab", instances=instances), RoutingTable()
        for name, slowdown in slowdowns.items():
            instance = self.state.instances[name]
            basis = create_speed_model(self.state, instance).find_basis(instance.shards)
            sample = SpeedSample(basis=basis, prefill=slowdown, decode=slowdown)
            for _ in range(3):
                self.state.speeds = add_sample(self.state.speeds, sample, NOW)

    def choose(self, request, now=NOW):
        instance, self.routing = self.table.choose(self.state, [*self.state.instances.values()], request, now)
        return instance.instance_id

    @property
    def reason(self):
        return explain_routing(self.routing, {name: [] for name in self.state.instances})["why"].partition(" (")[0]

    def log_request(self, instance_id, request):
        """Log a request that entered through another node."""
        _, choice = RoutingTable().choose(self.state, [self.state.instances[instance_id]], request, NOW)
        task = make_task("t", instance_id).model_copy(update={"routing": choice})
        self.table.observe(TaskCreated(task_id="t", task=task), NOW)


@pytest.mark.parametrize("params", [make_chat("hi"), ImageParams(prompt="a cat"), EmbeddingParams(inputs=("a",))])
def test_equal_replicas_share_the_load(params):
    cluster = Cluster()
    start_tasks(cluster.state, "i", 1)
    assert cluster.choose(params) == "j"


def test_faster_replica_wins_until_it_is_busy_enough():
    cluster = Cluster(i=3, j=1)
    start_tasks(cluster.state, "j", 4)
    assert (cluster.choose(make_chat("hi")), cluster.reason) == ("j", "it is faster")
    start_tasks(cluster.state, "j", 20)
    assert cluster.choose(make_chat("hi")) == "i"


@pytest.mark.parametrize(
    ("slowdown", "choice"), [(1.6, ("i", "it would have slowed the other requests on j")), (3, ("j", "it is faster"))]
)
def test_second_agent_takes_the_idle_replica_unless_that_is_much_slower(slowdown, choice):
    cluster = Cluster(i=slowdown, j=1)
    start_tasks(cluster.state, "j", 1)
    assert (cluster.choose(make_chat(LONG_TEXT)), cluster.reason) == choice


@pytest.mark.long
@given(
    slowdowns=st.tuples(*[st.sampled_from([1, 1.3, 2, 5, 20])] * 2),
    loads=st.tuples(*[st.integers(0, 80)] * 2),
    n_added=st.integers(1, 8),
    n_words=st.sampled_from([1, 300, 20_000]),
)
def test_more_load_never_attracts_a_request_and_replay_names_the_cause(slowdowns, loads, n_added, n_words):
    def choose(load_on_j):
        cluster = Cluster(i=slowdowns[0], j=slowdowns[1])
        start_tasks(cluster.state, "i", loads[0])
        start_tasks(cluster.state, "j", load_on_j)
        choice = cluster.choose(make_chat("word " * n_words))
        other = cluster.routing.predictions[1]
        if "was full" in cluster.reason:
            assert other.n_requests >= MLX_SLOTS + MAX_WAITING_TASKS - 1
        if "would have slowed" in cluster.reason:
            assert other.n_requests
        return choice

    assert (choose(loads[1]), choose(loads[1] + n_added)) != ("i", "j")


def test_slot_on_a_full_untimed_replica_is_a_whole_request_away():
    cluster = Cluster()
    start_tasks(cluster.state, "i", MLX_SLOTS)
    cluster.choose(make_chat("hi"))
    _, full = cluster.routing.predictions
    assert full.queue_seconds == pytest.approx(full.prefill_seconds + full.decode_seconds, rel=0.02)


def test_waiting_background_requests_delay_only_each_other():
    cluster = Cluster(i=7, j=1)
    row = make_chat("row").model_copy(update={"client_id": (BACKGROUND_ACCOUNT, "job")})
    assert cluster.choose(row) == "j"
    with ExitStack() as stack:
        for index in range(40):
            stack.enter_context(cluster.table.track_request(f"t-{index}", "j", cluster.routing, NOW))
        later = wall_time(60)
        assert (cluster.choose(make_chat("hi"), later), cluster.choose(row, later)) == ("j", "i")


@pytest.mark.parametrize(
    ("kind", "account", "since", "n_usable"),
    [
        (ConditionKind.CPU_THROTTLED, "person", 1, 1),
        (ConditionKind.CPU_THROTTLED, "person", -1, 2),
        (ConditionKind.CPU_THROTTLED, BACKGROUND_ACCOUNT, 1, 2),
        (ConditionKind.MEMORY_PRESSURE, BACKGROUND_ACCOUNT, -1, 1),
    ],
)
def test_throttled_replica_is_used_by_jobs_and_once_it_has_been_timed(kind, account, since, n_usable):
    state = Cluster(j=3).state
    replicas = [*state.instances.values()]
    request = make_chat("hi").model_copy(update={"client_id": (account, "user")})
    conditions = [Condition(kind=kind, node_id="b", observer_id="b", since=wall_time(since))]
    assert prefer_unimpaired(state, replicas, conditions, request) == replicas[:n_usable]


@pytest.mark.parametrize("slowdown", [0.1, 10])
def test_replica_is_tried_if_it_has_no_recent_measurement(slowdown):
    cluster = Cluster(i=slowdown)
    assert (cluster.choose(make_chat("hi")), cluster.reason) == ("j", "it had not been timed yet")
    cluster = Cluster(i=3, j=1)
    assert cluster.choose(make_chat("hi"), NOW + MAX_SPEED_AGE) == "i"


def test_conversation_moves_only_if_that_is_quicker():
    cluster = Cluster(i=3, j=1)
    cluster.log_request("i", make_chat("hi"))
    cluster.log_request("i", make_chat(LONG_TEXT))
    assert cluster.choose(make_chat("hi", "hello", "and?")) == "j"
    start_tasks(cluster.state, "i", 4)
    follow_up = make_chat(LONG_TEXT, "hello", "and?")
    assert (cluster.choose(follow_up), cluster.reason) == ("i", "it held more of the prompt")
    assert cluster.choose(make_chat(LONG_TEXT, "hello", "and?", tools=({"name": "weather"},))) == "j"
    cluster.table.observe(RunnerStatusUpdated(runner_id="i-0", runner_status=RunnerFailed()), NOW)
    assert cluster.choose(follow_up) == "j", "a restart loses the cache"


def test_request_follows_only_the_prefixes_of_its_account():
    cluster = Cluster(i=3, j=1)
    cluster.log_request("i", make_chat(LONG_TEXT, cache_salt="a"))
    follow_ups = [make_chat(LONG_TEXT, "hello", "and?", cache_salt=salt) for salt in ("a", "b", "")]
    assert list(map(cluster.choose, follow_ups)) == ["i", "j", "j"]


def test_prefill_and_decode_are_priced_at_their_depth():
    def predict(history):
        cluster = Cluster(i=1, j=1)
        cluster.log_request("i", make_chat(history))
        assert cluster.choose(make_chat(history, "hello", "word " * 1000)) == "i"
        return cluster.routing.predictions[0]

    shallow, deep = predict("word " * 200), predict(LONG_TEXT)
    assert deep.prefill_seconds > shallow.prefill_seconds
    assert deep.decode_seconds > shallow.decode_seconds


def test_replica_that_lost_a_node_comes_last():
    cluster = Cluster(i=1, j=9)
    del cluster.state.nodes["a"]
    assert cluster.choose(make_chat("hi")) == "j"


def test_new_conversation_follows_a_long_system_prompt():
    def start(question):
        messages = ChatMessage(role="system", content=LONG_TEXT), ChatMessage(role="user", content=question)
        return ChatParams(messages=messages)

    cluster = Cluster()
    cluster.log_request("j", start("one"))
    start_tasks(cluster.state, "j", 3)
    assert cluster.choose(start("two")) == "j"


def test_short_request_avoids_a_long_prefill():
    cluster = Cluster(i=2, j=1)
    assert cluster.choose(make_chat(LONG_TEXT)) == "j"
    with cluster.table.track_request("t", "j", cluster.routing, NOW):
        assert (cluster.choose(make_chat("hi")), cluster.reason) == ("i", "its queue was shorter")
    assert cluster.choose(make_chat("hi")) == "j"


@pytest.mark.parametrize(
    ("slowdown", "n_rows", "slow_rows"), sample_first([(3, 64, range(12, 20)), (1000, 90, range(11, 12))])
)
def test_burst_is_divided_by_speed_and_overflows_no_queue(slowdown, n_rows, slow_rows):
    cluster, counts = Cluster(i=slowdown, j=1), Counter()
    with ExitStack() as stack:
        for number in range(n_rows):
            counts[chosen := cluster.choose(make_chat(f"row {number}"))] += 1
            stack.enter_context(cluster.table.track_request(f"t{number}", chosen, cluster.routing, NOW))
    assert counts["i"] in slow_rows


def test_table_is_bounded_and_digests_depend_on_the_key(monkeypatch):
    monkeypatch.setattr(routing, "MAX_PREFIXES", 2)
    cluster = Cluster()
    for text in (LONG_TEXT, "b", "c"):
        cluster.log_request("j", make_chat(text))
    assert cluster.choose(make_chat(LONG_TEXT, "hello", "and?")) == "i"
    replicas = [cluster.state.instances["i"]]
    choices = {cluster.table.choose(cluster.state, replicas, make_chat("hi"), NOW, key)[1] for key in (b"a", b"b")}
    assert len(choices) == 2


def adopt(cluster, name):
    fields = {"model_card": make_adopted_card("a"), "engine": f"adopted:http://{name}#m"}
    instance = make_instance(name, ("a",))
    shard = instance.shards[0].model_copy(update={"end_layer": 1, "n_layers": 1})
    cluster.state.instances[name] = instance.model_copy(update=fields | {"shards": (shard,)})
    return cluster.state.instances[name]


def test_each_adopted_server_is_tried_and_then_has_its_own_speed():
    cluster = Cluster(i=1, j=1)
    for instance in (adopt(cluster, "k"), adopt(cluster, "l")):
        assert cluster.choose(make_chat("hi")) == instance.instance_id
        sample = SpeedSample(basis=create_speed_model(cluster.state, instance).find_basis(instance.shards), decode=1000)
        for _ in range(3):
            cluster.state.speeds = add_sample(cluster.state.speeds, sample, NOW)
    assert cluster.choose(make_chat("hi")) == "i"


@pytest.mark.parametrize(("options", "count"), [({}, 3), ({"top_logprobs": 1}, 2), ({"logit_bias": ((1, 1),)}, 2)])
def test_request_avoids_a_server_that_would_refuse_or_ignore_part_of_it(options, count):
    cluster = Cluster()
    adopt(cluster, "k")
    replicas, request = [*cluster.state.instances.values()], make_chat("hi").model_copy(update=options)
    assert routing.prefer_capable(cluster.state, replicas, request) == replicas[:count]


@pytest.mark.long
def test_job_queues_few_rows_on_an_adopted_server_that_finishes_few():
    cluster, counts = Cluster(), Counter()
    adopt(cluster, "k")
    row = make_chat("row").model_copy(update={"client_id": (BACKGROUND_ACCOUNT, "job")})
    cluster.choose(row)
    for name in "ij" * 30 + "k":
        with cluster.table.track_request("t", name, cluster.routing, NOW):
            pass
    with ExitStack() as stack:
        for index in range(96):
            counts[name := cluster.choose(row)] += 1
            stack.enter_context(cluster.table.track_request(f"t-{index}", name, cluster.routing, NOW))
    assert counts["k"] == 3
    assert cluster.reason.startswith("it had the fewest rows waiting")
