"""The recovery policy: smaller plans after running out of memory, moves, bounds and slow retries."""

import pytest

from exo_cli.engine.core.errors import ExitCode, Rejection
from exo_cli.engine.core.events import NodeGatheredInfo, NodeJoined, RecoveryDecided
from exo_cli.engine.core.hints import format_hint_inline
from exo_cli.engine.core.instance import TunableOptions
from exo_cli.engine.core.memory_limits import LIMIT_LIFETIME
from exo_cli.engine.core.placement.eligibility import least_recently_used
from exo_cli.engine.core.placement.ledger import Ledger
from exo_cli.engine.core.protocol import commands
from exo_cli.engine.core.protocol.instance_json import instance_item
from exo_cli.engine.core.protocol.upgrade import upgrade
from exo_cli.engine.core.reducer import FAILURES_MAX, apply
from exo_cli.engine.core.scheduler.decider import decide
from exo_cli.engine.core.scheduler.failure_remedies import list_failure_hints
from exo_cli.engine.core.scheduler.instances import select_context
from exo_cli.engine.core.scheduler.recovery import MAX_FAILED_PLANS
from exo_cli.engine.core.tasks import Migration, TaskStatus
from exo_cli.engine.store.catalogue import load_catalog
from tests.engine.core.scheduler.test_rescheduler import Master
from tests.support.builders import make_adopted_card, make_card, make_place_command, make_record, make_task
from tests.support.households import RPC_BUILD, make_gpu, make_household, make_mac, make_neighbor, make_pc

GIB = 1 << 30


class Household(Master):
    def __init__(self, *nodes):
        super().__init__()
        self.state, self.decisions = make_household(*nodes), []

    def append(self, *events):
        super().append(*events)
        self.decisions += [event for event in events if isinstance(event, RecoveryDecided)]

    def place(self, name=None, **options):
        entry = name and load_catalog()[name]
        card = (entry.gguf_card if options.get("engine") == "llamacpp" else entry.card) if name else make_card()
        return self.submit(select_context(self.state, make_place_command(card, reschedule=True, **options)))[
            -1
        ].instance

    def fail(self, cause, phase="RunnerLoading", now=0.0, **fields):
        """Fail rank 0, and return the master's decision. A restart removes the runner, as its node would."""
        self.report("Failed", [0], cause=cause, phase=phase, **fields)
        assert instance_item(self.state, self.instance)["status"] != "failed"
        self.tick(now)
        if self.decisions[-1].action == "restart":
            self.report("Shutdown", [0])
        return self.decisions[-1].action

    def count_gpu_bytes(self):
        return [device.memory_bytes for device in self.instance.shards[0].devices]

    def load_within(self, capacity_bytes):
        """Return how many loads it takes to fit a GPU of this true size."""
        n_loads = 1
        while sum(self.count_gpu_bytes()) > capacity_bytes:
            assert self.fail("device_memory") == "replace"
            n_loads += 1
        return n_loads

    def delete(self):
        self.submit(commands.DeleteInstance(instance_id=self.instance.instance_id))

    def set_free_ram(self, node_id, free_bytes):
        facts = self.state.nodes[node_id].facts
        host = facts.host.model_copy(update={"free_bytes": free_bytes})
        self.append(NodeGatheredInfo(node_id=node_id, facts=facts.model_copy(update={"host": host})))


def make_card_pc(*sizes_gib, name="pc", **overrides):
    gpus = (make_gpu(gib, index=index, llamacpp="cuda") for index, gib in enumerate(sizes_gib))
    return make_pc(name, 64, *gpus, **overrides)


@pytest.mark.parametrize(("model", "options"), [("qwen3-14b", {}), ("qwen3-30b-a3b", {"context_tokens": 16384})])
def test_card_that_holds_70_percent_takes_three_loads_and_then_one(model, options):
    home, capacity_bytes = Household(make_card_pc(12)), int(0.7 * 12 * GIB)
    first = home.place(model, engine="llamacpp", **options)
    assert 2 <= home.load_within(capacity_bytes) <= 3
    assert sum(home.count_gpu_bytes()) > 0.75 * capacity_bytes
    assert home.instance.placement_id == first.placement_id
    assert home.instance.context_tokens == options.get("context_tokens", home.instance.context_tokens)
    assert instance_item(home.state, home.instance)["replaced_because"] == "it ran out of GPU memory on pc"
    [limit] = home.state.memory_limits
    home.delete()
    home.place(model, engine="llamacpp", **options)
    assert home.load_within(capacity_bytes) == 1
    home.delete()
    home.place("qwen3-32b", engine="llamacpp")
    assert 0 < sum(home.count_gpu_bytes()) <= limit.limit_bytes


def test_tuning_trial_that_runs_out_of_memory_changes_no_later_plan():
    home = Household(make_card_pc(12))
    first, larger = home.place("qwen3-14b", engine="llamacpp"), TunableOptions(batch_tokens=1024)
    home.submit(commands.ReconfigureInstance(instance_id=first.placement_id, options=larger, is_trial=True))
    assert [home.fail("device_memory"), home.fail("device_memory")] == ["restart", "stop"]
    home.submit(commands.ReconfigureInstance(instance_id=first.placement_id, options=TunableOptions()))
    assert (home.state.memory_limits, home.instance.shards[0].devices) == ((), first.shards[0].devices)
    assert home.fail("device_memory") == "replace"


def test_gpu_that_allocates_nothing_is_left_by_this_model_only():
    home = Household(make_card_pc(12))
    home.place("qwen3-4b", engine="llamacpp", context_tokens=4096)
    assert (home.load_within(0) <= 5, home.count_gpu_bytes()) == (True, [])
    home.delete()
    assert home.place("qwen3-8b", engine="llamacpp").shards[0].devices


@pytest.mark.parametrize(("message", "limited"), [("unable to allocate CUDA1 buffer", "1"), ("out of memory", "01")])
def test_only_the_gpu_that_the_engine_names_is_limited(message, limited):
    home = Household(make_card_pc(12, 12))
    home.place("qwen3-32b", engine="llamacpp", context_tokens=8192)
    home.fail("device_memory", error_message=message)
    assert [limit.device_id for limit in home.state.memory_limits] == [f"nvidia{index}" for index in limited]


def test_failed_remote_allocation_limits_the_other_rank():
    home = Household(*(make_card_pc(12, name=name, llama_rpc=RPC_BUILD) for name in "ab"))
    remote = home.place("qwen3-32b", engine="llamacpp", context_tokens=8192, min_nodes=2).node_ids[1]
    home.fail("device_memory", error_message="failed to allocate RPC0[127.0.0.1:50052] buffer of size 1")
    assert [(limit.node_id, limit.device_id) for limit in home.state.memory_limits] == [(remote, "nvidia0")]


def test_mlx_gives_up_context_even_if_weights_take_most_of_the_memory():
    home = Household(make_mac("mac", 36))
    first = home.place("qwen3-32b")
    assert home.fail("device_memory", "RunnerRunning") == "replace"
    assert first.context_tokens // 4 <= home.instance.context_tokens < first.context_tokens
    assert home.instance.shortened_from_tokens == first.context_tokens


def test_chosen_context_stops_after_two_loads_and_returns_with_the_memory():
    home = Household(make_pc("pc", 32))
    first = home.place("qwen3-4b", context_tokens=8192)
    home.set_free_ram("pc", GIB)
    assert [home.fail("host_memory"), home.fail("host_memory")] == ["restart", "stop"]
    refusal = decide(home.state, make_place_command(first.model_card, new=True), "other")
    assert isinstance(refusal, Rejection)
    assert "the RAM of pc is limited to" in refusal.reason
    home.tick(10_000)
    assert instance_item(home.state, home.instance)["status"] == "failed"
    home.set_free_ram("pc", 20 * GIB)
    home.tick()
    assert (home.instance.replaces, home.instance.context_tokens) == (first.instance_id, 8192)


@pytest.mark.parametrize("is_explained", [False, True])
def test_one_kill_of_a_serving_runner_changes_the_plan_only_if_it_no_longer_fits(is_explained):
    home = Household(make_pc("pc", 32))
    reserved_bytes = home.place("qwen3-4b").shards[0].memory_bytes
    if is_explained:
        home.set_free_ram("pc", reserved_bytes)
    else:
        assert (home.fail("host_memory", "RunnerReady"), home.state.memory_limits) == ("restart", ())
    assert home.fail("host_memory", "RunnerReady") == "replace"
    assert home.instance.shards[0].memory_bytes < reserved_bytes


@pytest.mark.parametrize("by_hand", [False, True])
def test_limit_outlasts_a_restart_until_it_expires_or_is_reset(by_hand):
    home = Household(facts := make_card_pc(12))
    home.place("qwen3-14b", engine="llamacpp")
    home.fail("device_memory")
    joined = NodeJoined(node_id="pc", facts=facts, incarnation=2)
    home.append(joined)
    assert Ledger(home.state).find_limit("pc", "nvidia0")
    assert home.submit(commands.UncordonNode(node_id="pc")) == ()
    if by_hand:
        home.submit(commands.UncordonNode(node_id="pc", resets_limits=True))
    else:
        apply(home.state, make_record(joined, home.state.index + 1, seconds=LIMIT_LIFETIME.total_seconds()))
    assert home.state.memory_limits == ()


@pytest.mark.parametrize(("model", "is_replaced"), [("qwen3-32b", True), ("qwen3-4b", False)])
def test_buffers_beyond_the_reservation_are_charged_and_replanned_if_they_do_not_fit(model, is_replaced):
    home = Household(make_card_pc(12))
    first = home.place(model, engine="llamacpp", context_tokens=8192)
    [reserved_bytes] = home.count_gpu_bytes()
    excess_bytes = GIB - home.state.nodes["pc"].facts.devices[0].driver_bytes  # The driver's context makes it a GiB.
    for status, fields in (("Loaded", {"device_bytes": (reserved_bytes + excess_bytes,)}), ("Ready", {})):
        home.report(status, [0], **fields)
    assert Ledger(home.state).count_reserved("pc", "nvidia0") == reserved_bytes + GIB
    home.tick()
    assert (home.instance != first) == is_replaced
    if is_replaced:
        assert 0 < home.count_gpu_bytes()[0] <= reserved_bytes - GIB
        second = home.instance
        home.report("Loaded", [0], device_bytes=(home.count_gpu_bytes()[0] + excess_bytes,))
        home.tick()
        assert home.instance == second


def test_model_leaves_a_new_cgroup_limit_for_another_node_of_its_host():
    home = Household(first := make_pc("a", 16), make_neighbor(first, "b"))
    home.place(nodes=("a", "b"))
    host = first.host.model_copy(update={"free_bytes": 1 << 20})
    home.append(NodeGatheredInfo(node_id="a", facts=first.model_copy(update={"memory_bytes": 1 << 20, "host": host})))
    assert (home.fail("host_memory"), home.instance.node_ids) == ("replace", ("b",))


def fail_until_stopped(home, cause="engine_error", **fields):
    """Return the node of each load."""
    hosts = [home.instance.node_ids[0]]
    while home.fail(cause, **fields) != "stop":
        hosts.append(home.instance.node_ids[0])
    return "".join(hosts)


@pytest.mark.parametrize(
    ("defect", "as_logged_before", "hint"),
    [
        ("unsupported_model", {"exit_code": ExitCode.INFEASIBLE}, "exo models search"),
        ("no_backend", {"exit_code": ExitCode.UNAVAILABLE}, "exo doctor"),
        ("package_changed", {"exit_code": ExitCode.CONFLICT}, "exo node restart a"),
        ("remote_code", {"exit_code": ExitCode.AUTH}, "--trust-remote-code"),
        ("old_llamacpp", {"error_message": "unknown tokenizer; a newer llama.cpp may support it"}, "--release latest"),
        ("nan_logits", {"error_message": "the model produced NaN or infinite logits"}, "may be faulty"),
    ],
)
def test_defect_has_the_same_remedy_in_every_log_format(defect, as_logged_before, hint):
    status = {"type": "RunnerFailed", "is_permanent": True, **as_logged_before}
    upgrade({"type": "RunnerStatusUpdated", "runner_status": status}, 8)
    for fields in ({"defect": defect}, {"defect": status["defect"], **as_logged_before}):
        home = make_pcs("a")
        home.place()
        fail_until_stopped(home, is_permanent=True, **fields)
        assert hint in format_hint_inline(list_failure_hints(home.state, home.instance)[0])


def make_pcs(names):
    return Household(*(make_pc(name, 16) for name in names))


@pytest.mark.parametrize(
    ("options", "failure", "hosts"),
    [
        ({}, {}, "aaabbbccccc"),
        ({"nodes": ("c", "a")}, {}, "cccaaaaa"),
        ({"force": True}, {}, "aaaaa"),
        ({}, {"is_permanent": True, "defect": "bad_model"}, "a"),
        ({}, {"is_permanent": True, "defect": "no_backend"}, "abc"),
        ({}, {"cause": "file_unreadable"}, "aaaaa"),
    ],
)
def test_model_that_fails_everywhere_stops(options, failure, hosts):
    home = make_pcs("abc")
    home.place(**options)
    assert fail_until_stopped(home, **failure) == hosts


@pytest.mark.long
def test_moves_are_bounded_in_a_large_cluster_and_respect_no_reschedule():
    home = make_pcs("abcdefghi")
    home.place()
    assert len({*fail_until_stopped(home)}) == MAX_FAILED_PLANS + 1
    home = make_pcs("ab")
    home.submit(make_place_command(reschedule=False))
    assert fail_until_stopped(home) == "a" * FAILURES_MAX


def test_large_download_is_the_last_resort():
    home = make_pcs("ab")
    home.place("qwen3-4b")
    assert fail_until_stopped(home) == "aaaaabbbbb"


def test_model_that_has_served_may_return_to_a_node_that_it_left():
    home = make_pcs("ab")
    home.place()
    for expected in "ba":
        assert [home.fail("signal") for _ in range(3)] == ["restart", "restart", "replace"]
        assert home.instance.node_ids == (expected,)
        home.report("Ready", [0])
        task = make_task(f"t-{expected}", home.instance.instance_id, task_status=TaskStatus.COMPLETE)
        home.submit(commands.ReportTask(task=task))


@pytest.mark.parametrize(("cause", "n_restarts"), [("disk_full", 2), ("engine_error", 0)])
def test_only_a_cause_that_may_pass_is_retried_and_ever_more_slowly(cause, n_restarts):
    home = make_pcs("a")
    home.place()
    fail_until_stopped(home, cause)
    restarted_at = []
    for now in range(1, 100):
        home.tick(now)
        if home.decisions[-1].action == "restart":
            restarted_at.append(now)
            assert home.fail(cause, now=now) == "stop"
    assert restarted_at == [15, 45][:n_restarts]


def test_runner_that_crashes_in_every_answer_moves_although_each_is_resumed():
    home, actions = Household(make_pc("desk", 64), make_pc("lap", 32)), []
    instance_id = home.place().instance_id
    resumed = Migration(
        task_id="t", instance_id=instance_id, cause="runner_failed", tokens=8, pause_seconds=1, attempt=1
    )
    for number in range(3):
        home.report("Ready", [0])
        task = make_task(f"t-{number}", instance_id, TaskStatus.COMPLETE).model_copy(update={"migration": resumed})
        home.submit(commands.ReportTask(task=task))
        actions.append(home.fail("engine_error", phase="RunnerRunning"))
    assert actions == ["restart", "restart", "replace"]


def test_adopted_model_needs_no_memory_is_not_evicted_and_stays_on_its_node():
    home = Household(make_pc("a", 64), make_pc("b", 8))
    home.set_free_ram("b", 0)
    home.submit(make_place_command(make_adopted_card("b"), engine="adopted:http://pc#m", reschedule=True))
    home.report("Ready", [0])
    assert least_recently_used(home.state, ()) == []
    assert fail_until_stopped(home, "server") == "b" * FAILURES_MAX
