"""Nodes start from the homes of 0.10.0, with hosted servers, tunings and a model that the xllamacpp wheel ran."""

import os
import shutil
import sys
import tomllib
from contextlib import ExitStack, closing
from operator import itemgetter
from pathlib import Path

import pytest

from tests.compat.fixtures import (
    V0_3,
    V0_9,
    V0_10,
    assert_keeps_values,
    assert_same_logprobs,
    read_fixture,
    read_fixture_bytes,
    restore_home,
    top_logprobs,
    update_json,
)
from tests.compat.test_home_formats_9_and_10 import ENTER_SCRIPTS_FOLDER
from tests.e2e.cluster import wait_until
from tests.engine.inference.llamacpp_env import require_llamacpp_env
from tests.support.hosting import STAND_IN

pytestmark = pytest.mark.long
RELEASED = read_fixture("moments.json.zst", V0_10)["home"]["final"]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    root, ids = tmp_path_factory.mktemp("compat"), read_fixture("home.json", V0_10)
    with ExitStack() as stack:
        alpha, beta = (stack.enter_context(closing(restore_home(V0_10, name, root))) for name in ("home", "peer-home"))
        shutil.copytree(V0_3 / "home" / "models" / "org--wide", alpha.path / "models" / "org--wide")
        update_json(alpha.path / "data" / "peers", addresses={ids["peer_id"]: beta.address})
        update_json(beta.path / "data" / "peers", addresses={ids["node_id"]: alpha.address})
        scripts = shutil.copytree(V0_10 / "scripts", root / "scripts")
        (scripts / "sitecustomize.py").write_text(ENTER_SCRIPTS_FOLDER)
        for home in (alpha, beta):
            home.paths.servers_file.chmod(0o600)  # Git does not store this mode.
            python_path = os.pathsep.join(filter(None, (str(scripts), home.environment.get("PYTHONPATH"))))
            variables = {"PYTHONPATH": python_path, "PYTHON": sys.executable, "STAND_IN": str(STAND_IN)}
            home.node = home.spawn("node", "start", **variables)
        wait_until(lambda: all((home.show() or {}).get("master_address") for home in (alpha, beta)), "a master")
        yield alpha, beta


@pytest.fixture
def alpha(cluster):
    return cluster[0]


def test_export_and_history_are_unchanged(cluster):
    for home in cluster:
        assert tomllib.loads(home.exo("apply", "--export").ok().out) == tomllib.loads(RELEASED["export"])
        items = sorted(home.exo("apply", "--history", "-o", "json").ok().items, key=itemgetter("model"))
        assert_keeps_values(items, sorted(RELEASED["history"]["items"], key=itemgetter("model")), dropped=None)


@pytest.mark.parametrize("model", ["piped", "undone", "twice", "stopped", "marked"])
def test_model_answers(alpha, model):
    assert alpha.exo("chat", "-m", model, "Hi").ok().out == "released\n"


@pytest.mark.parametrize(
    ("model", "engine"),
    [("raced", "hosted:fast"), ("described", "hosted:every-key"), ("afar", "hosted:remote")],
)
def test_hosted_server_answers(alpha, model, engine):
    assert alpha.exo("chat", "-m", model, "Count to 2").ok().out.split() == ["1", "2"]
    [item] = (item for item in alpha.call("instances")["items"] if item["model"] == model)
    assert item["engine"] == engine


def test_winner_of_a_race_stays_the_default(alpha):
    """This deletes a declaration, so it comes last. The first server in the file is the slow one."""
    alpha.exo("delete", "raced", "--yes").ok()
    assert alpha.call("place", model="raced", dry_run=True)["item"]["engine"] == "hosted:fast"


def test_node_that_remembers_the_wheel_resumes_its_model(tmp_path):
    with closing(restore_home(V0_10, "solo-home", tmp_path)) as home:
        (home.path / "models" / "moe").mkdir()
        (home.path / "models" / "moe" / "moe.gguf").write_bytes(read_fixture_bytes("moe.gguf.zst", V0_9))
        variables = require_llamacpp_env()
        program_folder = Path(variables.pop("EXO_LLAMA_SERVER")).parent
        home.environment |= variables | {"PATH": os.pathsep.join((str(program_folder), home.environment["PATH"]))}
        home.node = home.spawn("node", "start")
        wait_until(lambda: (home.show() or {}).get("master_address"), "a master")
        [instance] = home.call("instances")["items"]
        home.wait_for(instance["placement_id"], "ready")
        assert_same_logprobs(top_logprobs(home, "moe", "hello")[0], read_fixture("logprobs.json", V0_10)["moe"])
