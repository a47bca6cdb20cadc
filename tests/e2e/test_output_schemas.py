"""Every document that a real node's answers become is as its schema says, with nothing placed and with something."""

import json

import psutil
import pytest

from exo_cli import schemas
from tests.e2e.cluster import FOR_EVER, wait_until
from tests.support.output_schemas import judged

EMPTY = ("runners", "runners list", "runners why", "tasks", "tasks list")
READS = (
    *EMPTY, "status", "node list", "node show", "cluster show", "models", "models list --cluster",
    "models show smollm2", "models search smollm2", "models fit", "models fit smollm2", "models verify smollm2",
    "place smollm2 --dry-run", "place smollm2 --dry-run --all", "plugin list", "plugin doctor", "version",
    "config explain", "replay", "replay --check --stats",
)  # fmt: skip


@pytest.fixture(scope="module")
def home(new_home, script):
    """A node that has done nothing yet."""
    home = new_home()
    home.environment["EXO_OFFLINE"] = "1"
    home.start("--record", home.path / "recording", engine=script("token Hello"), name="first")
    return home


def test_what_is_read_before_anything_is_there(home):
    for words in EMPTY:
        assert judged(home.exo(*words.split(), "-o", "json").ok().out)["items"] == []


def test_what_is_done_and_read(home):
    placed = judged(home.exo("place", "smollm2", "-o", "json").ok().out)["item"]["instance_id"]
    judged(home.exo("chat", "hi", "--no-stdin", "-o", "json").ok().out)
    for words in READS:
        judged(home.exo(*words.split(), "-o", "json").ok().out)
    for words in (f"runners restart {placed}", f"wait {placed}", "node uncordon first", f"delete {placed}"):
        judged(home.exo(*words.split(), "-o", "json").ok().out)
    judged(home.exo("delete", placed, "-o", "json").failed(3).err)
    judged(home.exo("diff", "-f", "-", "-o", "json", stdin="[models.one]").failed(10).out)
    judged(home.exo("apply", "-f", "-", "-o", "json", stdin="[models.one]").ok().out)
    judged(home.exo("apply", "--prune", "-f", "-", "-o", "json", stdin="[models]").ok().out)


def test_what_has_no_frame(home):
    home.exo("place", "smollm2", "--new").ok()
    assert judged(home.exo("state").ok().out, "State")["instances"]
    records = [judged(line, "Record") for line in home.exo("events").ok().out.splitlines()]
    assert [record["index"] for record in records] == list(range(len(records)))


def test_what_is_found_and_said(home):
    assert judged(home.exo("doctor", "-o", "json").out)["items"]
    judged(home.exo("node", "logs", "-o", "json").ok().out)


def test_every_field_of_a_runner_can_be_had_alone(home):
    home.exo("place", "smollm2").ok()
    [runner] = home.exo("runners", "-o", "json").ok().items
    assert runner.keys() <= set(schemas.get_command_fields("runners"))
    assert home.exo("runners", "-o", "value=.runner_id").ok().out == f"{runner['runner_id']}\n"
    assert json.loads(home.exo("runners", "--fields", "rank,status", "-o", "jsonl").ok().out) == {
        "rank": 0,
        "status": "RunnerReady",
    }


def test_a_request_at_work(home, script):
    home.place("busy", script("rate 50", 'repeat forever token "w{n} "'))
    home.begin("chat", "hi", "-m", "busy", "--no-stdin", *FOR_EVER)
    task = wait_until(lambda: home.exo("tasks", "-o", "value=.task_id").ok().out.strip(), "a task")
    for words in ("tasks", f"tasks show {task}", f"tasks cancel {task}"):
        judged(home.exo(*words.split(), "-o", "json").ok().out)


def test_names_of_ones_own(home):
    for words in ("add brief --from smollm2 --temperature 0 --logit-bias 198=-5", "show brief", "rm brief"):
        judged(home.exo("models", *words.split(), "-o", "json").ok().out)


def test_what_is_asked_of_logs(home, tmp_path):
    home.exo("replay", "--export", tmp_path / "other").ok()
    own, there, node_id = home.paths.log, tmp_path / "other", home.show()["node_id"]
    for words in (
        (own, there), (own, "--explain", node_id), (own, "--events"), (own, "--without", "2"), (own, "--timeline"),
        (own, "--reducer", "exo_cli.engine.core.reducer:apply"), (home.path / "recording", "--rerun"),
    ):  # fmt: skip
        ended = home.exo("replay", *words, "-o", "json")
        assert ended.out, ended
        judged(ended.out)


@pytest.mark.long
def test_a_cluster_and_who_may_join_it(new_home):
    home = new_home()
    for words in (f"init --listen {home.address}", "invite", "show", "rotate"):
        judged(home.exo("cluster", *words.split(), "-o", "json").ok().out)
    judged(home.exo("doctor", "network", "-o", "json").out)
    home.exo("node", "stop").ok()
    home.exo("config", "set", "node.start.name", "desk").ok()
    begun = home.exo("node", "start", "--detach", "--listen", home.address, "-o", "json").ok()
    assert judged(begun.out)["item"]["name"] == "desk"
    assert psutil.Process(begun.item["pid"]).environ()["EXO_NO_CONFIG"] == "1", "its words have all that counts"
    home.exo("node", "stop").ok()
