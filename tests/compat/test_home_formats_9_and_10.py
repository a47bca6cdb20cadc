"""Two nodes start from the homes of a 0.8.0 or 0.9.0 cluster, and each form of placement and revision returns.

The master's newest segment has them in its snapshot. Its peer's log was never rotated, so it has them as records.
"""

import os
import shutil
import tomllib
from contextlib import ExitStack, closing, suppress
from functools import partial
from http.client import HTTPConnection
from operator import itemgetter

import pytest

from exo_cli.engine.core.errors import NotFoundError
from tests.compat.fixtures import (
    V0_3,
    V0_8,
    V0_9,
    assert_keeps_values,
    assert_same_logprobs,
    read_fixture,
    restore_home,
    top_logprobs,
    update_json,
)
from tests.e2e.cluster import wait_until
from tests.support.fake_chat_server import serve_chat

pytestmark = pytest.mark.long
ONLY_0_9 = pytest.mark.parametrize("release", [V0_9], ids=lambda path: path.name, indirect=True)
RELEASED = {release: read_fixture("moments.json.zst", release)["home"]["final"] for release in (V0_9, V0_8)}
IDLED_OUT = {item["model"] for item in RELEASED[V0_8]["ps"]["items"] if item["keep_alive_seconds"]}
"""The models whose keep-alive has passed since the homes were written, so that the master unloads them."""
SERVING_MODELS = {
    V0_8: ["pair", "fixed", "stopped", "rolling", "resized", "brief"],
    V0_9: ["undone", "crashed", "half", "fixed", "rolling"],
}
UNLOADED_OPTIONS = {
    V0_8: {
        "placed": (512, 3600),
        "saved": (384, 2),
        "unloaded": (640, None),
        "http-unloaded": (768, None),
        "one-second": (8192, 1),
    },
    V0_9: {"unloaded": (640, None), "reverted": (384, 2), "many": (1536, None)},
}
"""The context in tokens and the keep-alive in seconds, by model."""
ENTER_SCRIPTS_FOLDER = "import os\nos.chdir(os.path.dirname(__file__))\n"
"""The log names the engine's scripts by relative paths, so each runner must start in their folder."""


def describe_placements(items):
    """Leave out the instance IDs and nodes, because a replica may move while the nodes are starting."""
    describe = itemgetter("model", "placement_id", "engine", "context_tokens", "reschedule")
    lasting = (item for item in items if item["model"] not in IDLED_OUT)
    return {(*describe(item), item.get("pin", False), item["status"] == "pending") for item in lasting}


def read_tables(text):
    """Return a placement file's tables, without the adopted server's URL, which `cluster` changes."""
    document = tomllib.loads(text)
    document["models"].get("failed", {}).pop("unloaded", None)  # A node that starts tries to load it again.
    # The order of a model's tables depends on the node that rebuilt them from the old log.
    document["models"].get("twice", []).sort(key=itemgetter("context"))
    models = {model: table for model, table in document["models"].items() if model not in IDLED_OUT}
    return models, [table | {"url": None} for table in document["adopted"]]


@pytest.fixture(scope="module", params=RELEASED, ids=lambda path: path.name)
def release(request):
    return request.param


@pytest.fixture(scope="module")
def adopted_server():
    with serve_chat() as server:
        yield server


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, release, adopted_server):
    root, ids = tmp_path_factory.mktemp("compat"), read_fixture("home.json", release)
    with ExitStack() as stack:
        alpha, beta = (
            stack.enter_context(closing(restore_home(release, name, root))) for name in ("home", "peer-home")
        )
        for name in ("org--wide", "preset-base"):
            shutil.copytree(V0_3 / "home" / "models" / "org--wide", alpha.path / "models" / name)
        (alpha.path / "models" / "preset-base" / ".exo-files.json").unlink()
        key_file = shutil.copyfile(release / "keys", root / "keys")
        for file in (key_file, alpha.path / "data" / "server" / "salt"):
            file.chmod(0o600)  # Git does not store this mode.
        update_json(alpha.path / "data" / "options.json", api_key_file=str(key_file))
        [server_file] = (alpha.path / "data" / "servers").iterdir()
        update_json(server_file, url=adopted_server.url)
        update_json(alpha.path / "data" / "peers", addresses={ids["peer_id"]: beta.address})
        update_json(beta.path / "data" / "peers", addresses={ids["node_id"]: alpha.address})
        scripts = shutil.copytree(release / "scripts", root / "scripts")
        (scripts / "sitecustomize.py").write_text(ENTER_SCRIPTS_FOLDER)
        for home in (alpha, beta):
            python_path = os.pathsep.join(filter(None, (str(scripts), home.environment.get("PYTHONPATH"))))
            home.node = home.spawn("node", "start", PYTHONPATH=python_path)
        wait_until(lambda: all((home.show() or {}).get("master_address") for home in (alpha, beta)), "a master")
        for item in RELEASED[release]["ps"]["items"]:
            if item["status"] == "ready" and item["model"] not in IDLED_OUT:
                alpha.wait_for(item["placement_id"], "ready")
        for item in alpha.call("instances")["items"]:
            if item["model"] == "placed":  # Its keep-alive starts again if its node was too slow to rejoin.
                with suppress(NotFoundError):
                    alpha.call("delete", instance_id=item["instance_id"], unload=True)
        wait_until(lambda: "placed" not in {item["model"] for item in alpha.call("instances")["items"]}, "an unload")
        yield alpha, beta


@pytest.fixture
def alpha(cluster):
    return cluster[0]


def test_every_placement_returns(cluster, release):
    expected = describe_placements(RELEASED[release]["ps"]["items"])
    for home in cluster:
        assert describe_placements(home.exo("ps", "-o", "json").ok().items) == expected


def test_export_keeps_its_tables(cluster, release):
    expected = read_tables(RELEASED[release]["export"])
    if release == V0_8:
        expected[0]["one-second"]["keep-alive"] = "1s"  # It had declared this, but exported the earlier value.
    for home in cluster:
        assert read_tables(home.exo("apply", "--export").ok().out) == expected


def test_rollouts_stay_stopped_or_in_progress(alpha, release):
    faults = alpha.exo("status", "-o", "json").ok().item["faults"]
    rollouts = {fault["id"]: fault["fatal"] for fault in faults if fault.get("kind") == "rollout"}
    stopped = {V0_8: ["stopped"], V0_9: ["crashed", "reverted"]}[release]
    assert rollouts == dict.fromkeys(stopped, True) | {"rolling": False}


@ONLY_0_9
def test_history_keeps_its_revisions(cluster):
    for home in cluster:
        items = home.exo("apply", "--history", "-o", "json").ok().items
        by_model = partial(sorted, key=itemgetter("model"))
        assert_keeps_values(by_model(items), by_model(RELEASED[V0_9]["history"]["items"]), dropped=None)


def test_unloaded_models_keep_their_options(alpha, release):
    for model, options in UNLOADED_OPTIONS[release].items():
        plan = alpha.call("place", model=model, again=True, dry_run=True)["item"]
        assert (plan["context_tokens"], plan["keep_alive_seconds"]) == options, model


def test_models_answer(alpha, release):
    for model in SERVING_MODELS[release]:
        assert alpha.exo("chat", "-m", model, "--no-place", "Hi").ok().out == "released\n", model


@pytest.mark.cpu_path
def test_real_model_keeps_its_answer(alpha, release):
    [(model, logprobs)] = read_fixture("logprobs.json", release).items()
    assert_same_logprobs(top_logprobs(alpha, model, "hello")[0], logprobs)


def test_batch_recognizes_the_weights_of_its_results(alpha, release, tmp_path):
    released = release / "batch" / "weights.jsonl"
    out = shutil.copyfile(released, tmp_path / released.name)
    options = "-m", "org/wide", "--max-tokens", 2, "--temperature", 0
    result = alpha.exo("batch", release / "batch" / "questions.txt", *options, "--out", out).ok()
    assert "4 of 4 rows are already done" in result.err
    assert out.read_bytes() == released.read_bytes()


def test_adopted_server_gets_its_stored_key(alpha, adopted_server):
    assert alpha.exo("chat", "-m", "pc/adopted", "Hi").ok().out == "from afar\n"
    assert adopted_server.keys["/v1/chat/completions"] == "Bearer not-a-secret-server"


def test_owner_and_guest_keep_their_rights(alpha, release):
    url = wait_until(lambda: alpha.show()["server"].get("url"), "the HTTP server")
    for key, statuses in read_fixture("key-statuses.json", release).items():
        for path, status in statuses.items():
            with closing(HTTPConnection(url.removeprefix("http://"), timeout=60)) as connection:
                connection.request("GET", path, headers={"x-api-key": key})
                assert connection.getresponse().status == status, (key, path)


@ONLY_0_9
@pytest.mark.parametrize(
    ("model", "options", "context_tokens"),
    [("undone", (), 2048), ("many", ("--to-revision", 3), 384), ("deleted", (), 896)],
)
def test_undo_reaches_a_released_revision(alpha, model, options, context_tokens):
    """This changes the cluster, so it comes last."""
    alpha.exo("apply", "--undo", model, *options).ok()
    assert tomllib.loads(alpha.exo("apply", "--export").ok().out)["models"][model]["context"] == context_tokens
