"""What the owner has declared survives bad versions, requests and absent machines, on real nodes."""

import json
import tomllib
import urllib.request
from operator import itemgetter
from random import Random

import pytest

from tests.e2e.cluster import wait_until
from tests.support.declaration_model import MODELS, DeclarationModel
from tests.support.placement_files import format_models, read_tables

pytestmark = pytest.mark.long
BROKEN = "on load raise tensor 7 is missing"
_VALUES = {"context": [128, 256, 512], "keep-alive": ["5s", "1h"], "pin": [True]}
TWO_REPLICAS = "[models.{}]\nreplicas = 2\ncontext = '2k'\n"


@pytest.fixture(scope="module")
def node(new_home, script):
    home = new_home()
    home.start(engine=script("token x"), name="desk")
    return home


@pytest.fixture
def home(node):
    """The shared node, without models. Revisions outlive a deletion, so each test names its own model."""
    yield node
    node.exo("delete", "--all", "--yes").ok()


@pytest.fixture(scope="module")
def ask_ollama(node):
    server = node.spawn("serve", "--auto-place", "--listen", "127.0.0.1:0")
    url = wait_until(lambda: server.err.partition("serving ")[2].partition("/v1\n")[0], "the server address")
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def ask(model, **fields):
        body = {"model": model, "messages": [{"role": "user", "content": "hi"}], "stream": False, **fields}
        with opener.open(f"{url}/api/chat", json.dumps(body).encode(), timeout=60) as reply:
            assert json.load(reply)["message"]["content"] == "x"

    return ask


@pytest.fixture
def version(script):
    """Factory for the table of a model whose engine follows a script."""
    return lambda model, *lines: f"[models.{model}]\nengine = 'scripted:{script(*lines)}'\n"


def apply(home, text, *options):
    return home.exo("apply", "-f", "-", *options, stdin=text)


def export(home):
    return tomllib.loads(home.exo("apply", "--export").ok().out)["models"]


def chat(home, model):
    return home.exo("chat", "-m", model, "hi").ok().out.strip()


def list_instances(home, model, key="status"):
    return sorted(item[key] for item in home.call("instances")["items"] if item["model"] == model)


def list_revisions(home, model):
    items = home.exo("apply", "--history", "-o", "json").ok().items
    return [(item["action"], item["restores"], item["status"]) for item in items if item["model"] == model]


def wait_until_unloaded(home, model):
    wait_until(lambda: not list_instances(home, model), f"{model} to idle out")


def test_version_that_cannot_load_is_reverted_although_the_model_was_unloaded(home, version):
    good = version("idle", "token old") + "replicas = 2\nkeep-alive = '1s'"
    declared = tomllib.loads(good)["models"]["idle"]
    apply(home, good).ok()
    wait_until_unloaded(home, "idle")
    assert export(home) == {"idle": declared | {"unloaded": 2}}

    with home.fast_forward():
        apply(home, version("idle", BROKEN)).failed(7, "tensor 7 is missing", "revision 1 runs instead")
    assert chat(home, "idle") == "old"
    assert export(home)["idle"]["engine"] != declared["engine"]  # The owner's text stays.
    home.exo("status", "--check").failed(7, "tensor 7 is missing", "revision 1 runs instead")
    home.exo("apply", "--undo").ok()
    assert export(home)["idle"] | {"unloaded": 0} == declared | {"unloaded": 0}
    wait_until(lambda: home.exo("status", "--check").code == 0, "a healthy cluster")


def test_crash_during_a_rollout_loses_no_request_and_no_replica(home, version, tmp_path):
    good = version("crash", 'token "a "', f"once {tmp_path / 'crashed'} abort", "token b") + "replicas = 2"
    old_ids = sorted(item["instance_id"] for item in apply(home, good, "-o", "json").ok().items)
    apply(home, version("crash", "on load sleep 600") + "replicas = 2", "--no-wait").ok()
    wait_until(lambda: len(list_instances(home, "crash")) == 4, "the new replicas beside the old ones")
    assert chat(home, "crash") == "a b"
    assert (tmp_path / "crashed").exists()
    changes = apply(home, good, "--no-wait", "-o", "json").ok().items
    assert sorted(item["instance_id"] for item in changes if item["action"] == "unchanged") == old_ids


@pytest.mark.parametrize(("model", "fault", "message"), [("aborts", "abort", "SIGABRT"), ("raises", "raise no", "no")])
def test_version_that_fails_each_request_is_marked(home, version, model, fault, message):
    apply(home, version(model, "token old")).ok()
    bad = version(model, fault) + "replicas = 1"
    apply(home, bad).ok()
    home.exo("chat", "-m", model, "hi").failed(7, message)
    for _ in range(2):
        home.exo("chat", "-m", model, "hi")
    wait_until(lambda: list_revisions(home, model)[-1][2] == "reverted", "the mark")
    home.exo("wait", model).failed(7, "failed 3 times before its first answer", "revision 1 runs instead")
    assert chat(home, model) == "old"
    assert export(home) == tomllib.loads(bad)["models"]
    assert list_revisions(home, model) == [("apply", None, "current"), ("apply", None, "reverted")]
    assert f"revision 2 of {model}" in home.exo("replay").ok().out
    apply(home, bad).ok()  # This tries it again.
    assert list_revisions(home, model) == [("apply", None, "superseded"), ("apply", None, "current")]


def test_kills_from_outside_mark_nothing(home, version):
    apply(home, version("killed", "token old")).ok()
    apply(home, version("killed", "token new") + "replicas = 3").ok()
    for process in home.runner_processes():
        process.kill()
    wait_until(lambda: len(home.events("RecoveryDecided")) >= 3, "three failures")
    assert chat(home, "killed") == "new"
    assert list_revisions(home, "killed")[-1] == ("apply", None, "current")


def test_undo_returns_to_an_earlier_revision(home):
    for context in ("1k", "2k", "32k"):
        apply(home, f"[models.undone]\ncontext = '{context}'\nunloaded = 1").ok()
    assert "context 2048 -> 32768" in home.exo("apply", "--history", "undone").ok().out
    home.exo("apply", "--undo", "undone", "--dry-run").ok()
    assert export(home)["undone"]["context"] == 32_768
    assert [item["action"] for item in home.exo("apply", "--undo=undone", "-o", "json").ok().items] == ["changed"]
    assert export(home)["undone"].items() >= {"context": 2048, "unloaded": 1}.items()
    home.exo("delete", "undone").ok()
    home.exo("apply", "--undo", "undone", "--to-revision", 1).ok()
    assert export(home)["undone"].items() >= {"context": 1024, "unloaded": 1}.items()
    assert list_revisions(home, "undone")[3:] == [
        ("undo", 2, "superseded"), ("delete", None, "superseded"), ("undo", 1, "current")
    ]  # fmt: skip
    home.exo("apply", "--undo", "undone", "--to-revision", 99).failed(3, "undone has no revision 99")
    home.exo("apply", "--undo", "undone", "--to-revision", 0).failed(2, "--to-revision")
    home.exo("apply", "--undo", "").failed(2, "MODEL is empty")


def test_omitted_key_returns_to_its_default(home):
    apply(home, "[models.back]").ok()
    default = list_instances(home, "back", "context_tokens")
    apply(home, "[models.back]\ncontext = 256\npin = true").ok()
    assert "context 256 -> unset" in home.exo("diff", "-f", "-", stdin="[models.back]").out
    apply(home, "[models.back]").ok()
    [item] = home.call("instances")["items"]
    assert ([item["context_tokens"]], item.get("pin", False)) == (default, False)


def test_place_changes_one_option_whatever_is_loaded(home):
    chat(home, "edited")
    home.exo("place", "edited", "--context", "2k", "--keep-alive", "1h").ok()
    assert list_instances(home, "edited", "context_tokens") == [2048]
    instance_id = home.exo("place", "edited", "--context", "4k").ok().out.strip()
    assert list_instances(home, "edited", "instance_id") == [instance_id]
    home.exo("stop").ok()
    home.exo("place", "edited").ok()
    assert list_instances(home, "edited", "context_tokens") == [4096]
    assert export(home)["edited"].items() >= {"replicas": 1, "context": 4096, "keep-alive": "1h"}.items()


@pytest.mark.parametrize("stop", [("stop", "stopped"), ("run", "--keepalive", "0", "stopped", "")], ids=itemgetter(0))
def test_unloaded_model_stays_declared_and_returns_whole(home, stop):
    table = TWO_REPLICAS.format("stopped")
    apply(home, table).ok()
    home.exo(*stop).ok()
    assert list_instances(home, "stopped") == []
    assert home.exo("status", "--check", "-o", "json").ok().item["unloaded"] == ["stopped"]
    home.exo("diff", "-f", "-", stdin=table).ok()
    home.exo("wait", "stopped").ok()
    chat(home, "stopped")
    wait_until(lambda: list_instances(home, "stopped", "context_tokens") == [2048, 2048], "both replicas")
    assert len(home.exo("delete", "stopped").ok().out.splitlines()) == 2
    assert export(home) == {}


def test_replay_blames_no_revision_that_the_instance_never_ran(home):
    for context in ("1k", "2k"):
        home.exo("place", "blamed", "--context", context).ok()
    home.exo("delete", "blamed").ok()
    home.exo("place", "blamed").ok()
    n_decisions = len(home.events("RecoveryDecided"))
    home.runner_processes()[0].kill()
    wait_until(lambda: len(home.events("RecoveryDecided")) > n_decisions, "the failure")
    incidents = home.exo("replay", "-o", "json").ok().item["incidents"]
    [incident] = [each for each in incidents if each["model_ids"] == ["blamed"]]
    assert "revision" not in json.dumps(incident)


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 4))])
def test_random_commands_declare_what_the_model_predicts(new_home, script, seed):
    home, rng, model = new_home(), Random(seed), DeclarationModel()
    home.start(engine=script("token x"))
    for _ in range(16):
        command = name, *arguments = model.draw(rng, _VALUES)
        match command:
            case "apply", tables, prune:
                apply(home, "[models]\n" + format_models(tables), *["--prune"] * prune).ok()
            case "place", target, options, is_new:
                flags = [f"--{key}" if value is True else f"--{key}={value}" for key, value in options.items()]
                home.exo("place", target, *flags, *["--new"] * is_new).ok()
            case "undo", targets:
                home.exo("apply", "--undo", *targets).ok()
            case "delete", targets:
                home.exo("delete", *targets).ok()
            case "stop", target:
                home.exo("stop", target).ok()
        getattr(model, name)(*arguments)
        assert read_tables(home.exo("apply", "--export").ok().out) == model.declared, command
        if rng.random() < 0.3:
            chat(home, rng.choice(MODELS))


def test_undo_of_an_unknown_model_hints_at_a_command_that_works(home):
    result = home.exo("apply", "--undo", "unknown").failed(3, "has no revisions")
    home.shell(result.err.partition("hint: ")[2].splitlines()[0]).ok()


def test_prune_stops_if_its_successor_cannot_load(home, version):
    apply(home, version("pruned", "token first")).ok()
    with home.fast_forward():
        apply(home, version("successor", BROKEN), "--prune").failed(7, "tensor 7 is missing")
    assert chat(home, "pruned") == "first"
    assert "pruned" not in export(home)
    wait_until(lambda: "pruned is in progress" not in home.exo("status").ok().out, "the master's next pass")
    assert [status for _, _, status in list_revisions(home, "pruned")] == ["current", "reverted"]
    home.exo("apply", "--undo").ok()
    assert list(export(home)) == ["pruned"]


@pytest.mark.parametrize("client", ["ollama", "launch"])
def test_longer_context_resizes_one_replica_and_leaves_the_declaration(home, ask_ollama, client):
    text = TWO_REPLICAS.format(client)
    apply(home, text).ok()
    declared = export(home)
    if client == "ollama":
        ask_ollama(client, options={"num_ctx": 4096})
    else:
        home.exo("launch", "-m", client, "--context", "4k", "--", "true").ok()
    wait_until(lambda: list_instances(home, client, "context_tokens") == [2048, 4096], "the old instance to end")
    assert export(home) == declared
    assert list_revisions(home, client) == [("apply", None, "current")]
    home.exo("diff", "-f", "-", stdin=text).ok()


def test_keep_alive_of_a_client_unloads_but_is_not_declared(home, ask_ollama):
    apply(home, TWO_REPLICAS.format("kept")).ok()
    declared = export(home)["kept"]
    ask_ollama("kept", keep_alive="1s")
    wait_until_unloaded(home, "kept")
    assert export(home) == {"kept": declared | {"unloaded": 2}}
    ask_ollama("kept")
    assert export(home) == {"kept": declared}


def test_drain_waits_for_a_rollout_and_replicas_wait_for_their_machine(new_home, script, version):
    engine, desk, lap = script("token x"), new_home(), new_home()
    desk.start("--max-memory", "60MB", engine=engine, name="desk")
    lap.start("--max-memory", "60MB", engine=engine, name="lap", peer=desk)
    apply(desk, version("m", "token old") + "nodes = ['lap']").ok()
    apply(desk, version("m", "on load sleep 2", "token new"), "--no-wait").ok()
    wait_until(lambda: len(list_instances(desk, "m")) == 2, "the new replica to take the only free memory")
    desk.exo("node", "drain", "lap").ok()
    assert chat(desk, "m") == "new"
    desk.exo("node", "uncordon", "lap").ok()
    desk.exo("stop", "m").ok()

    desk.exo("place", "fixed", "--nodes", "lap", "--no-reschedule").ok()
    declared = export(desk)
    lap.stop()
    with desk.fast_forward():
        wait_until(lambda: len(desk.nodes()) == 1, "the loss of lap")
    assert export(desk) == declared
    apply(desk, "[models.either]\nnodes = ['desk', 'lap']").ok()
    assert export(desk)["either"]["nodes"] == ["desk", "lap"]
    assert "until lap returns" in apply(desk, "[models.far]\nnodes = ['lap']", "--dry-run").ok().err
    lap.start("--max-memory", "60MB", engine=engine, name="lap", peer=desk)
    wait_until(lambda: list_instances(desk, "fixed") == ["ready"], "the fixed replica to return")
    assert list_instances(desk, "fixed", "node_names") == [["lap"]]
