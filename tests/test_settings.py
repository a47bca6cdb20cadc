"""Settings: an option counts before a variable, that before this user's file, that before the system's."""

import json
import os
from collections import Counter

import pytest

from exo_cli._command_table import TABLE
from exo_cli.commands.config import edit_toml, iter_config_options
from exo_cli.settings import env_var_name
from tests.commands.replay.test_report import STALE
from tests.commands.test_node_runners import RUNNER
from tests.support.fake_rpc_server import result


@pytest.fixture
def file(home):
    """A function that writes this user's file."""

    def write(text):
        home.mkdir(parents=True, exist_ok=True)
        (home / "config.toml").write_text(text)
        return home / "config.toml"

    return write


@pytest.fixture
def system(tmp_path, monkeypatch):
    """The system's file."""
    (tmp_path / "exo-cli").mkdir()
    monkeypatch.setenv("XDG_CONFIG_DIRS", str(tmp_path))
    return tmp_path / "exo-cli/config.toml"


def test_who_counts_before_whom(exo, node, file, system, monkeypatch):
    node(runners=result({"revision": 7, "items": [RUNNER]}))
    by_itself = exo("runners").out
    system.write_text('output = "name"\n')
    assert exo("runners").out == "runner/i-abc-0\n"
    file('output = "value=.rank"\n')
    assert exo("runners").out == "0\n"
    monkeypatch.setenv("EXO_OUTPUT", "jsonl")
    assert json.loads(exo("runners").out) == RUNNER
    monkeypatch.setenv("EXO_RUNNERS_OUTPUT", "name")
    assert exo("runners").out == "runner/i-abc-0\n"
    assert exo("runners", "-o", "plain").out == exo("-o", "plain", "runners").out == by_itself
    monkeypatch.setenv("EXO_NO_CONFIG", "1")
    assert exo("runners").out == by_itself


def test_options_of_every_sort(exo, node, file, monkeypatch):
    asked = node(place=result({"revision": 1, "item": {"instance_id": "i-1", "status": "ready"}})).asked
    file('[place]\nmin-nodes = 2\nnew = true\nkeep-alive = "10m"\nstrategy = "tensor"\n')
    monkeypatch.setenv("EXO_PLACE_WAIT", "no")
    assert exo("place", "tiny", "--strategy", "pipeline").code == 0
    params = asked[0]["params"]
    assert (params["min_nodes"], params["new"], params["keep_alive_seconds"]) == (2, True, 600)
    assert params["strategy"] == "pipeline"


@pytest.mark.parametrize(
    ("text", "variable", "said"),
    [
        ("[place]\ntimeout = 'soon'\n", None, "config.toml)"),
        ("", ("EXO_PLACE_TIMEOUT", "soon"), "(from EXO_PLACE_TIMEOUT)"),
        ("output = 'yaml'\n", None, "config.toml)"),
        ("endpoint = 'nowhere'\n", None, "config.toml) is neither"),
    ],
)
def test_what_is_wrong_is_named_with_its_place(exo, file, monkeypatch, text, variable, said):
    file(text)
    if variable:
        monkeypatch.setenv(*variable)
    ended = exo("place", "x")
    assert (ended.code, ended.out) == (2, "")
    assert said in ended.err


def test_a_broken_file_is_named(exo, file):
    path = file("output = \n")
    ended = exo("runners")
    assert ended.code == 12
    assert f"{path} is no TOML" in ended.err
    assert exo("chat", "--", "--help").code == 12


@pytest.mark.parametrize(
    "words",
    ["--help", "place --help", "runners list -h", "help config", "completion bash", "version", "schema", "config path"],
)
def test_what_helps_to_mend_a_broken_file_works(exo, file, words):
    file("output = \n")
    ended = exo(*words.split())
    assert (ended.code, bool(ended.out), ended.err) == (0, True, "")


@pytest.mark.parametrize(
    "text", ["output = 'yaml'\n", "color = 5\n", "endpoint = 'nowhere'\n", "verbose = 'perhaps'\n"]
)
def test_a_wrong_value_does_not_stand_in_the_way_of_its_mending(exo, file, text):
    key = text.partition(" ")[0]
    file(text)
    assert exo("status").code == 2
    assert exo("completion", "bash").code == exo("status", "--help").code == 0
    assert key in exo("config", "explain").out
    assert exo("config", "set", key).code == 0
    assert exo("status").code == 5


def test_a_node_that_is_not_there_is_named_with_its_file(exo, file, tmp_path):
    path = file(f'endpoint = "unix:{tmp_path}/x"\n')
    ended = exo("runners")
    assert ended.code == 5
    assert f"(from {path})" in ended.err
    assert "hint: exo config set endpoint" in ended.err


def test_config_sets_gets_and_explains(exo, home, monkeypatch):
    path = f"{home}/config.toml"
    assert exo("config", "path").out == f"{path}\n"
    assert exo("config", "get", "place.timeout").code == 3
    assert exo("config", "set", "place.timeout", "60").out == f"{path}\n"
    assert exo("config", "set", "node.start.peer", "a:1", "b:2").code == 0
    assert exo("config", "set", "output", "json").code == 0
    assert exo("config", "get", "place.timeout").out == "60\n"
    assert exo("config", "get", "node.start.peer").out == "a:1\nb:2\n"
    monkeypatch.setenv("EXO_PLACE_TIMEOUT", "5")
    ended = exo("config", "set", "place.timeout", "70")
    assert "EXO_PLACE_TIMEOUT says something else" in ended.err
    found = {each["key"]: each["source"] for each in json.loads(exo("config", "explain").out)["items"]}
    assert found == {"place.timeout": "EXO_PLACE_TIMEOUT", "node.start.peer": path, "output": path}
    assert exo("config", "unset", "output").code == 0
    assert exo("config", "explain", "output", "--no-headers").out.split() == ["output", "-", "default"]


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["get", "place.timeot"], "hint: exo config explain place.timeout"),
        (["set", "output", "yaml"], "output is one of table, plain"),
        (["set", "endpoint", "\udcff"], "'\\udcff' is not UTF-8 text"),
        (["set", "color", "red"], "color is one of auto, always, never"),
        (["set", "node.start.fsync", "maybe"], "node.start.fsync is one of true, false"),
        (["set", "place.timeout", "5parsecs"], "place.timeout is a time, not '5parsecs'"),
        (["set", "place.min-nodes", "two"], "place.min-nodes is a number, not 'two'"),
    ],
)
def test_config_knows_the_options(exo, words, said):
    ended = exo("config", *words)
    assert ended.code == 2
    assert said in ended.err


def test_what_is_set_gives_way_to_what_is_typed(exo, node, monkeypatch, tmp_path):
    asked = node(place=result({"revision": 1, "item": {"instance_id": "i", "status": "ready"}})).asked
    (tmp_path / "plan").write_text('{"revision": 4, "item": {"wish": {"model": "m"}}}')
    monkeypatch.setenv("EXO_PLACE_KEEP_ALIVE", "10m")
    assert exo("place", "--plan", tmp_path / "plan").code == 0
    assert "keep_alive_seconds" not in asked[0]["params"]
    assert exo("place", "--plan", tmp_path / "plan", "--keep-alive", "10m").code == 2
    monkeypatch.setenv("EXO_REPLAY_STRICT", "1")
    monkeypatch.setenv("EXO_OUTPUT", "json")
    assert exo("replay", STALE, "--export", tmp_path / "out").code == 0
    assert json.loads(exo("replay", STALE).out)["kind"] == "Replay"
    assert exo("replay", STALE, "-o", "text").out.startswith("format")


def test_settings_of_another_package_are_its_own(exo, file):
    file("[serve]\nwhatever = 3\n")
    assert exo("config", "explain").err == ""
    assert exo("config", "set", "serve.whatever", "4").code == 0


def test_a_key_that_is_no_option_is_named(exo, file):
    file("[place]\ntimeot = 3\n")
    assert "place.timeot in the file is no option" in exo("config", "explain").err


@pytest.mark.parametrize(
    ("before", "key", "value", "after"),
    [
        ("", "output", "1", "output = 1\n"),
        ("", "place.timeout", "1", "[place]\ntimeout = 1\n"),
        ("#\n[place]\ntimeout = 1 # s\nnew = true\n", "place.timeout", "2", "#\n[place]\ntimeout = 2\nnew = true\n"),
        ("[place]\nnew = true\n", "output", "1", "output = 1\n\n[place]\nnew = true\n"),
        ("a = 1\n\n[place]\nnew = true\n", "output", "1", "a = 1\noutput = 1\n\n[place]\nnew = true\n"),
        ("[place]\na = 1\n\n[b]\nc = 1\n", "place.timeout", "1", "[place]\na = 1\ntimeout = 1\n\n[b]\nc = 1\n"),
        ("[place]\ntimeout = 1\n", "place.timeout", None, "[place]\n"),
        ("x = 1\n", "place.timeout", None, "x = 1\n"),
    ],
)  # fmt: skip
def test_a_change_leaves_the_rest(before, key, value, after):
    assert edit_toml(before, key, value) == after


def test_only_a_line_end_of_toml_ends_a_line(exo, file):
    path = file("")
    path.write_bytes('# was:\u2028output = "json"\r\n[place]\r\n'.encode())
    assert exo("config", "set", "place.timeout", "6").code == 0
    assert path.read_bytes().decode() == '# was:\u2028output = "json"\r\n[place]\r\ntimeout = 6\n'


def test_values_that_json_does_not_have(exo, file):
    file("[place]\ntimeout = 00:10:00\nmin-nodes = nan\n")
    assert exo("config", "get", "place.timeout").out == "00:10:00\n"
    assert {each["value"] for each in json.loads(exo("config", "explain", "-o", "json").out)["items"]} == {
        "00:10:00",
        "nan",
    }


def test_a_pipe_is_no_file(exo, home):
    home.mkdir(parents=True, exist_ok=True)
    os.mkfifo(home / "config.toml")
    ended = exo("runners")
    assert (ended.code, "is a pipe" in ended.err) == (12, True)


def test_what_cannot_be_changed_is_left(exo, file):
    path = file("place = { timeout = 1 }\n")
    assert exo("config", "set", "place.timeout", "2").code == 12
    assert path.read_text() == "place = { timeout = 1 }\n"


def test_no_two_options_share_a_variable():
    """Nor has one the name of a variable that says something else."""
    others = [
        "HOME",
        "MODELS_DIRS",
        "MODELS_READ_ONLY_DIRS",
        "NO_CONFIG",
        "NO_PLUGINS",
        "PLUGINS",
        "OFFLINE",
        "BIN",
        "PLUGIN_API",
    ]
    names = [env_var_name(key) for key, _ in iter_config_options(TABLE)]
    names += [f"EXO_{each}" for each in others]
    assert [each for each, count in Counter(names).items() if count > 1] == []
