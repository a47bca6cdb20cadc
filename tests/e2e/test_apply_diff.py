"""`exo apply` and `exo diff` against a real node."""

import signal
import tomllib
from concurrent.futures import ThreadPoolExecutor
from random import Random

import pytest

from tests.e2e.cluster import UNLIMITED_TOKENS, wait_until
from tests.support.fake_chat_server import serve_chat
from tests.support.placement_files import check_cluster_equals, edit_models, format_models

MANIFEST = '[models.one]\nkeep-alive = "10m"\n[models."org/two"]\nreplicas = 2\ncontext = 512\n'


@pytest.fixture(scope="module")
def home(new_home, script):
    home = new_home()
    home.start(engine=script('repeat 3 token "w{n} "'))
    return home


def parse_actions(result):
    return [tuple(line.split()[::2]) for line in result.out.splitlines()]


@pytest.mark.long
def test_apply_converges_to_manifest_and_is_idempotent(home):
    unmanaged_id = home.exo("place", "other").ok().out.strip()
    assert len(home.exo("apply", "--dry-run", "-f", "-", "-o", "json", stdin=MANIFEST).ok().items) == 3
    changes = home.exo("diff", "-f", "-", "-o", "json", stdin=MANIFEST).failed(10).items
    assert [(item["action"], item["model"]) for item in changes] == [
        ("created", "one"), ("created", "org/two"), ("created", "org/two")
    ]  # fmt: skip
    assert parse_actions(home.exo("apply", "-f", "-", stdin=MANIFEST).ok()) == [
        ("created", "one"), ("created", "org/two"), ("created", "org/two")
    ]  # fmt: skip
    reapplied = home.exo("apply", "-f", "-", stdin=MANIFEST).ok()
    assert {action for action, _ in parse_actions(reapplied)} == {"unchanged"}
    assert home.exo("diff", "-f", "-", stdin=MANIFEST).ok().out.split() == ["ACTION", "INSTANCE", "MODEL", "REASON"]

    scaled_down = MANIFEST.replace("10m", "forever").replace("= 2", "= 1")
    assert parse_actions(home.exo("apply", "-f", "-", stdin=scaled_down).ok()) == [
        ("changed", "one"), ("unchanged", "org/two"), ("deleted", "org/two")
    ]  # fmt: skip
    new_context = "[models.one]\n[models.'org/two']\ncontext = 1024\n"
    assert parse_actions(home.exo("apply", "-f", "-", stdin=new_context).ok()) == [
        ("unchanged", "one"), ("created", "org/two"), ("deleted", "org/two")
    ]  # fmt: skip
    assert (
        home.exo("diff", "--prune", "-f", "-", "-o", "name", stdin=new_context).failed(10).out
        == f"instance/{unmanaged_id}\n"
    )
    pruned = parse_actions(home.exo("apply", "--prune", "-f", "-", stdin="[models]").ok())
    assert sorted(pruned) == [("deleted", "one"), ("deleted", "org/two"), ("deleted", "other")]
    assert home.exo("runners", "-o", "json").ok().items == []


@pytest.mark.long
@pytest.mark.parametrize(("text", "options"), [("[models]", ["--prune"]), ("[models.m]\nreplicas = 0", [])])
def test_unwanted_model_is_deleted_although_it_is_unloaded(home, text, options):
    instance_id = home.exo("place", "m", "--context", 256).ok().out.strip()
    home.call("delete", instance_id=instance_id, unload=True)
    home.wait_for(instance_id, "deleted")
    home.exo("diff", "-f", "-", stdin="[models]").ok()
    assert parse_actions(home.exo("apply", *options, "-f", "-", stdin=text).ok()) == [("deleted", "m")]
    assert "unloaded" not in home.call("instances")


@pytest.mark.long
def test_drain_shows_in_ps_and_its_running_answer_counts_as_progress(home, script):
    instance_id = home.place("m", script("rate 10", 'repeat forever token "w{n} "'))
    chat = home.spawn("chat", "-m", "m", "hi", *UNLIMITED_TOKENS)
    chat.wait_for_output("w0 ")
    wait_until(lambda: any(each["task"]["instance_id"] == instance_id for each in home.events("TaskCreated")), "a task")
    home.call("delete", instance_id=instance_id, drain=True)
    assert home.exo("ps").ok().out.split()[-1] == "drained"

    def wait_until_deleted():
        with home.client() as client:
            list(client.stream("wait", instance_id=instance_id, idle_seconds=3, **{"for": "deleted"}))

    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(wait_until_deleted)
        chat.wait_for_output(f"w{len(chat.out.split()) + 50} ")
        assert not waiting.done()
        home.delete(instance_id)


@pytest.mark.long
def test_concurrent_runs_from_two_nodes_converge(new_home, script):
    engine, homes = script("token x"), [new_home(), new_home()]
    homes[0].start(engine=engine)
    homes[1].start(engine=engine, peer=homes[0])
    # Scale up, move one replica, scale down.
    for text, n_created, n_deleted in (("replicas = 2", 2, 0), ("replicas = 2\nnodes = ['{}']", 1, 1), ("", 0, 1)):
        manifest = "[models.m]\n" + text.format(homes[1].show()["node_id"])

        def apply(home, manifest=manifest):
            return home.exo("apply", "-f", "-", "-o", "json", stdin=manifest).ok().items

        with ThreadPoolExecutor(3) as pool:
            reports = list(pool.map(apply, [*homes, homes[1]]))
        created = {item["instance_id"] for items in reports for item in items if item["action"] == "created"}
        deleted = {item["instance_id"] for items in reports for item in items if item["action"] == "deleted"}
        assert (len(created), len(deleted)) == (n_created, n_deleted)
        homes[0].exo("diff", "-f", "-", stdin=manifest).ok()


@pytest.mark.long
def test_rollout_survives_repeats_and_interrupts_and_stops_at_a_version_that_cannot_load(new_home, script):
    desk, lap = new_home(), new_home()
    desk.start("--max-memory", "60MB", engine=script("token x"), name="desk")
    lap.start("--max-memory", "60MB", engine=script("token x"), name="lap", peer=desk)

    def format_file(*lines):
        return f"[models.m]\nreplicas = 2\nengine = 'scripted:{script(*lines)}'"

    def list_statuses():
        return sorted(item["status"] for item in desk.call("instances")["items"])

    desk.exo("apply", "-f", "-", stdin=format_file("token old")).ok()
    slow = format_file("on load sleep 600")
    interrupted = desk.spawn("apply", "-f", "-", stdin=slow)
    wait_until(lambda: list_statuses() == ["loading", "ready"], "a new replica beside an old one")
    interrupted.process.send_signal(signal.SIGINT)
    assert "the rollout continues" in interrupted.wait().err
    lap.exo("apply", "-f", "-", "--timeout", 3, stdin=slow).failed(6, "0 of 2 replicas ready")
    assert list_statuses() == ["loading", "ready"]
    assert "the rollout of m is in progress" in lap.exo("status").ok().out
    lap.exo("wait", "m", "--timeout", 0).failed(8)

    desk.exo("apply", "--undo").ok()
    broken = format_file("on load raise tensor 7 is missing")
    for _ in range(2):
        desk.exo("apply", "-f", "-", stdin=broken, seconds=120).failed(7, "has stopped", "tensor 7 is missing")
        wait_until(lambda: list_statuses() == ["ready", "ready"], "the old replicas alone")
    assert lap.exo("chat", "-m", "m", "hi").ok().out.strip() == "old"
    lap.exo("status", "--check").failed(7, "the rollout of m has stopped")
    lap.exo("wait", "m").failed(7, "has stopped")

    lap.exo("apply", "--no-wait", "-f", "-", stdin=format_file("token new")).ok()
    lap.exo("wait", "m").ok()
    assert (list_statuses(), desk.exo("chat", "-m", "m", "hi").ok().out.strip()) == (["ready", "ready"], "new")
    desk.exo("status", "--check").ok()
    desk.exo("replay", "--check").ok()


@pytest.mark.explore
def test_edits_converge_among_drains_and_losses_and_end_no_answer(new_home, script):
    engine, desk, lap = script("slots 8", "rate 10", 'repeat 100 token "w{n} "'), new_home(), new_home()
    desk.start(engine=engine, name="desk")
    lap.start(engine=engine, name="lap", peer=desk)
    hosts = {node["node_id"]: node["name"] for node in desk.nodes()}

    def apply_while_streaming(models):
        chats = [desk.spawn("chat", "-m", item["placement_id"], "hi") for item in desk.call("instances")["items"]]
        for chat in chats:
            chat.wait_for_output("w0 ")
        text = format_models(models)
        desk.spawn("apply", "--prune", "-f", "-", stdin=text).wait(120).ok()
        for chat in chats:
            assert chat.wait().ok().out.split() == [f"w{number}" for number in range(100)]
        check_cluster_equals(models, desk.call("instances")["items"], hosts)
        desk.exo("diff", "--prune", "-f", "-", stdin=text).ok()

    def wait_until_spread():
        def list_hosts():
            return sorted(name for item in desk.call("instances")["items"] for name in item["node_names"])

        wait_until(lambda: list_hosts() == ["desk", "lap"], "a replica on each node", 120)

    models = {"org/a": {"replicas": 2, "context": 512}}
    apply_while_streaming(models)
    desk.exo("node", "drain", "lap").ok()
    desk.exo("node", "uncordon", "lap").ok()
    wait_until_spread()
    apply_while_streaming(models)
    lap.kill()
    with desk.fast_forward():
        wait_until(lambda: len(desk.nodes()) == 1, "the loss of lap")
    lap.start(engine=engine, name="lap", peer=desk)
    wait_until_spread()
    apply_while_streaming(models)
    models["org/a"] = {"replicas": 1, "context": 256}
    apply_while_streaming(models)
    edit_models(Random(1), models, ["desk", "lap"])
    apply_while_streaming(models)


@pytest.mark.long
def test_adopted_replica_is_printed_without_its_key_and_applied_beside_a_native_one(home, tmp_path):
    home.exo("apply", "--prune", "-f", "-", stdin="[models]").ok()
    (key_file := tmp_path / "key").write_text("first-key")
    with serve_chat() as server:
        home.exo("place", "m").ok()
        home.exo("adopt", server.url, "--as", "m", "--api-key-file", key_file).ok()
        text = home.exo("apply", "--export").ok().out
        assert tomllib.loads(text)["adopted"] == [{"url": server.url, "model": "m", "as": "m"}]
        home.exo("diff", "--prune", "-f", "-", stdin=text).ok()
        home.exo("diff", "-f", "-", stdin="[models.m]").ok()

        home.exo("apply", "--prune", "-f", "-", stdin="[models]").ok()
        server.keys.clear()
        assert len(home.exo("diff", "-f", "-", "-o", "json", stdin=text).failed(10).items) == 2
        home.exo("apply", "-f", "-", "--endpoint", home.address, stdin=text).failed(2, "through --endpoint")
        assert (server.keys, home.call("instances")["items"]) == ({}, [])
        assert parse_actions(home.exo("apply", "--prune", "-f", "-", stdin=text).ok()) == [("created", "m")] * 2
        assert (home.exo("apply", "--export").ok().out, server.keys["/v1/models"]) == (text, "Bearer first-key")

        assert "parallel 16 -> 2" in home.exo("diff", "-f", "-", stdin=text + "parallel = 2").failed(10).out
        key_file.write_text("second-key")
        rotated = f"{text}api-key-file = '{key_file}'"
        changes = parse_actions(home.exo("apply", "--prune", "-f", "-", stdin=rotated).ok())
        assert (changes, server.keys["/v1/models"]) == ([("unchanged", "m"), ("changed", "m")], "Bearer second-key")
        home.exo("diff", "--prune", "-f", "-", stdin=rotated).ok()
        home.exo("apply", "-f", "-", stdin=text + "node = 'elsewhere'").failed(9, "only 'elsewhere' can adopt m")
        home.exo("apply", "--prune", "-f", "-", stdin="[models]").ok()
