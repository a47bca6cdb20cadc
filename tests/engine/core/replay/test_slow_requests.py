"""The explanation of a request's latency, and the listing of finished requests, from a log."""

from types import SimpleNamespace
from typing import get_args

import pytest

from exo_cli.engine.core import events
from exo_cli.engine.core.cache_misses import CacheMiss, MissCause
from exo_cli.engine.core.health import Condition, ConditionKind
from exo_cli.engine.core.instance import Placement
from exo_cli.engine.core.replay.fold import LogFold
from exo_cli.engine.core.replay.miss_report import explain_miss
from exo_cli.engine.core.replay.slow_requests import RequestAnalyzer
from exo_cli.engine.core.tasks import Migration, ReplicaPrediction, RequestTiming, Routing, TaskStatus
from exo_cli.engine.rpc.handlers.finished_tasks import FinishedTaskHandlers
from exo_cli.ui.requests import FINISHED_TASK, format_request_report
from tests.support.builders import make_card, make_instance, make_record, make_status, make_task
from tests.support.machines import make_machine

SPLIT = make_instance("i", ["a", "b"], placement=Placement(placement_id="i"))


class Log:
    """A log in which `tiny` is split over a and b, `other` runs on c, and three requests took the usual time."""

    def __init__(self):
        self.records = []
        for name in "abc":
            self.add(0, events.NodeJoined(node_id=name, facts=make_machine(name, 16), incarnation=1))
        for instance in (SPLIT, make_instance("j", ["c"], make_card("other"))):
            self.start(0, instance)
        for number in range(3):
            self.finish(10 + 5 * number, f"t-usual{number}")

    def add(self, seconds, *added):
        for event in added:
            self.records.append(make_record(event, len(self.records), seconds=seconds))

    def start(self, seconds, instance):
        self.add(seconds, events.InstanceCreated(instance=instance))
        for key in instance.runner_ids:
            self.add(seconds, events.RunnerStatusUpdated(runner_id=key, runner_status=make_status("Ready"), attempt=1))

    def finish(self, seconds, task_id, instance_id="i", tokens=11, migration=None, routing=None, **phases):
        timing = RequestTiming(**{"prefill_seconds": 1, "decode_seconds": 1, "prompt_tokens": 100} | phases)
        task = make_task(task_id, instance_id, migration=migration).model_copy(update={"routing": routing})
        self.add(
            seconds,
            events.TaskCreated(task_id=task_id, task=task),
            events.TaskStatusUpdated(task_id=task_id, task_status=TaskStatus.COMPLETE, tokens=tokens, timing=timing),
            events.TaskDeleted(task_id=task_id),
        )

    def fold(self, *observers):
        fold = LogFold()
        for observer in observers:
            fold.add_observer(observer)
        for record in self.records:
            fold.feed(record)
        return fold

    def explain(self, query):
        analyzer = RequestAnalyzer(query)
        self.fold(analyzer.observe)
        return "\n".join(format_request_report(analyzer.build_report(str), str))


def test_long_request_at_the_usual_rates_is_not_slow():
    log = Log()
    log.finish(100, "t-long", tokens=101, prompt_tokens=1100, cached_tokens=100, prefill_seconds=10, decode_seconds=10)
    assert "20.0 s is usual for its size" in log.explain("t-lo")
    assert "nothing else on its hosts" in log.explain("t-lo")


def test_slow_request_names_only_what_overlapped_it_on_its_hosts():
    log = Log()
    slow_link = Condition(kind=ConditionKind.LINK_SLOW, node_id="b", peer_id="a", observer_id="a", detail="96 kbit/s")
    elsewhere = Condition(kind=ConditionKind.CPU_THROTTLED, node_id="c", observer_id="c", detail="elsewhere")
    log.add(95, events.ConditionRaised(condition=slow_link), events.ConditionRaised(condition=elsewhere))
    log.finish(98, "t-elsewhere", "j")
    log.finish(100, "t-slow", decode_seconds=7)
    log.finish(101, "t-beside")
    log.finish(110, "t-later")
    report = log.explain("t-slow")
    assert "took 8.0 s instead of the usual 2.0 s; decode added 6.0 s" in report
    condition, request = report.partition("meanwhile, on its hosts:\n")[2].splitlines()
    assert condition.endswith("96 kbit/s (for 5.0 s)")
    assert request == "  request: t-beside on tiny, 100 tokens to prefill (for 1.0 s)"


def test_choice_of_replica_is_explained_with_each_prediction():
    log = Log()
    chosen = ReplicaPrediction(instance_id="i", cached_tokens=900, prefill_seconds=1, decode_seconds=2)
    other = ReplicaPrediction(instance_id="j", n_requests=2, prefill_seconds=10, decode_seconds=1)
    log.finish(100, "t-routed", routing=Routing(predictions=(chosen, other)))
    reason, _header, *rows = log.explain("t-routed").partition("routed to i: ")[2].splitlines()
    assert reason == "it held more of the prompt (predicted 3.0 s against 11.0 s on j)"
    assert rows[0].split()[-8:] == ["1.0", "s", "2.0", "s", "0", "900", "a,", "b"]
    assert rows[1].split()[-7:] == ["10.0", "s", "1.0", "s", "2", "0", "c"]


def test_cache_miss_is_named_with_its_cost_and_remedy():
    log = Log()
    miss = CacheMiss(
        cause="message_changed", lost_tokens=900, previous_task_id="t-usual2", message=3, changed_at_token=408
    )
    log.finish(100, "t-miss", prompt_tokens=1408, cached_tokens=408, prefill_seconds=10, cache_miss=miss)
    report = log.explain("t-miss")
    assert "took 11.0 s, of which a cache miss cost 9.0 s" in report
    assert "10.0 s      1.0 s  1408 prompt tokens, 408 cached instead of 1308" in report
    assert "cache miss: message 3 changed after t-usual2, from about token 408" in report
    assert "900 tokens were prefilled again, which took about 9.0 s\n  hint: have the client" in report
    assert "cache miss" not in log.explain("t-usual2")
    [column] = [column for column in FINISHED_TASK.columns if column.header == "MISS"]
    assert column.cell({"cache_miss": miss.model_dump()}) == "message 3 changed"


def test_loop_is_named_as_the_cause():
    log = Log()
    log.finish(100, "t-loop", loop="reasoning")
    assert "its reasoning fell into a repetition loop" in log.explain("t-loop")
    assert "repetition" not in log.explain("t-usual2")


def test_first_request_after_a_load_says_so():
    log = Log()
    for status in ("Loading", "Ready"):
        log.add(50, events.RunnerStatusUpdated(runner_id="j-0", runner_status=make_status(status), attempt=2))
    log.finish(60, "t-cold", "j")
    log.finish(70, "t-warm", "j")
    assert "0 cached; the first request since the model was loaded" in log.explain("t-cold")
    assert "first request" not in log.explain("t-warm")


@pytest.mark.parametrize("cause", get_args(MissCause))
def test_remedy_of_a_miss_is_never_an_option_that_is_already_on(cause):
    miss = CacheMiss(cause=cause, lost_tokens=900, previous_task_id="t-1")
    assert "restart --save-prefixes" not in explain_miss(miss, saves_prefixes=True)["remedy"]
    suggests_saving = "restart --save-prefixes" in explain_miss(miss, saves_prefixes=False)["remedy"]
    assert suggests_saving == (cause in {"evicted", "no_checkpoint", "reloaded"})
    for saves_prefixes in (False, True):
        remedy = explain_miss(miss, saves_prefixes=saves_prefixes)["remedy"]
        assert ("only a saved conversation" in remedy) == suggests_saving


def test_migrated_request_links_its_tasks_and_names_the_pause():
    log = Log()
    log.add(50, events.TaskCreated(task_id="t-first", task=make_task("t-first", status=TaskStatus.RUNNING)))
    assert "when the log ends" in log.explain("t-first")
    log.add(
        60,
        events.TaskStatusUpdated(task_id="t-first", task_status=TaskStatus.FAILED, error_message="node_lost"),
        events.InstanceDeleted(instance_id="i", reason=events.DeleteReason.NODE_LOST, is_paused=True),
        events.NodeTimedOut(node_id="b"),
    )
    log.add(80, events.NodeJoined(node_id="b", facts=make_machine("b", 16), incarnation=1))
    log.start(80, SPLIT.model_copy(update={"is_resumed": True}))
    migration = Migration(task_id="t-first", instance_id="i", cause="node_lost", tokens=5, pause_seconds=28, attempt=1)
    log.finish(82, "t-second", tokens=16, migration=migration)
    assert "the request continued as t-second" in log.explain("t-first")
    report = log.explain("t-second")
    assert "took 30.0 s instead of the usual 2.0 s; pause added 28.0 s" in report
    assert "pause: tiny (i) was paused (for 20.0 s)" in report
    assert "node lost: b was out of the cluster (silent) (for 20.0 s)" in report


@pytest.mark.parametrize(("first_index", "last", "n_listed"), [(0, 2, 2), (0, 1000, 103), (12, 1000, 101)])
async def test_finished_requests_are_read_backwards_across_windows(first_index, last, n_listed):
    log = Log()
    for number in range(100):
        log.finish(100 + number, f"t-{number}")
    state = log.fold().state
    del state.instances["i"]

    async def read_records(index):
        return log.records[index : index + 100]

    node = SimpleNamespace(state=state, event_log=SimpleNamespace(first_index=first_index), read_records=read_records)
    listing = await FinishedTaskHandlers(node).list_finished({"last": last}, None)
    assert (len(listing["items"]), "note" in listing) == (n_listed, first_index > 0)
    latest = listing["items"][-1]
    assert (latest["task_id"], latest["seconds"], latest["tokens_per_second"]) == ("t-99", 2, 10)
    assert latest["model"] == (None if first_index else "tiny")


async def test_finished_requests_are_found_by_id_without_reading_the_whole_log():
    log = Log()
    for number in range(200):
        log.finish(100 + number, f"t-{number}")

    async def read_records(index):
        assert index > 0
        return log.records[index : index + 100]

    node = SimpleNamespace(state=log.fold().state, event_log=SimpleNamespace(first_index=0), read_records=read_records)
    listing = await FinishedTaskHandlers(node).list_finished({"task_ids": ["t-198", "t-150"]}, None)
    assert [item["task_id"] for item in listing["items"]] == ["t-150", "t-198"]
