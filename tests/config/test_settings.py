"""Settings precedence (flag, environment, user config, system config) and `exo config`."""

import json
import os
from collections import Counter

import pytest

from exo_cli.commands.config import edit_toml
from exo_cli.completion.table import load_command_table
from exo_cli.config.settings import Settings, env_var_name, iter_config_options
from tests.commands.replay.test_report import STALE
from tests.commands.test_node_runners import RUNNER
from tests.support.fake_rpc_server import reply_with


@pytest.fixture(autouse=True)
def no_settings(isolated_home, monkeypatch):
    monkeypatch.delenv("EXO_NODE_START_IDLE_TIMEOUT")


@pytest.fixture
def write_config(home):
    """Return a function that writes the user's config file."""

    def write(text):
        home.mkdir(parents=True, exist_ok=True)
        (home / "config.toml").write_text(text)
        return home / "config.toml"

    return write


@pytest.fixture
def system_config(tmp_path, monkeypatch):
    """Path of the system-wide config file."""
    (tmp_path / "exo-cli").mkdir()
    monkeypatch.setenv("XDG_CONFIG_DIRS", str(tmp_path))
    return tmp_path / "exo-cli/config.toml"


def test_precedence_is_flag_then_env_then_user_then_system_config(exo, node, write_config, system_config, monkeypatch):
    node(runners=reply_with({"revision": 7, "items": [RUNNER]}))
    default_output = exo("runners").out
    system_config.write_text('output = "name"\n')
    assert exo("runners").out == "runner/i-abc-0\n"
    write_config('output = "value=.rank"\n')
    assert exo("runners").out == "0\n"
    monkeypatch.setenv("EXO_OUTPUT", "jsonl")
    assert json.loads(exo("runners").out) == RUNNER
    monkeypatch.setenv("EXO_RUNNERS_OUTPUT", "name")
    assert exo("runners").out == "runner/i-abc-0\n"
    assert exo("runners", "-o", "plain").out == exo("-o", "plain", "runners").out == default_output
    monkeypatch.setenv("EXO_NO_CONFIG", "1")
    assert exo("runners").out == default_output


def test_config_supports_int_bool_duration_and_choice_options(exo, node, write_config, monkeypatch):
    requests = node(place=reply_with({"revision": 1, "item": {"instance_id": "i-1", "status": "ready"}})).requests
    write_config('[place]\nmin-nodes = 2\nnew = true\nkeep-alive = "10m"\nstrategy = "tensor"\n')
    monkeypatch.setenv("EXO_PLACE_WAIT", "no")
    assert exo("place", "tiny", "--strategy", "pipeline").code == 0
    params = requests[0]["params"]
    assert (params["min_nodes"], params["new"], params["keep_alive_seconds"]) == (2, True, 600)
    assert params["strategy"] == "pipeline"


@pytest.mark.parametrize(
    ("text", "variable", "message"),
    [
        ("[place]\ntimeout = 'soon'\n", None, "config.toml)"),
        ("", ("EXO_PLACE_TIMEOUT", "soon"), "(from EXO_PLACE_TIMEOUT)"),
        ("output = 'yaml'\n", None, "config.toml)"),
        ("endpoint = 'nowhere'\n", None, "config.toml): expected HOST:PORT"),
    ],
)
def test_invalid_value_error_names_setting_source(exo, write_config, monkeypatch, text, variable, message):
    write_config(text)
    if variable:
        monkeypatch.setenv(*variable)
    outcome = exo("place", "x")
    assert (outcome.code, outcome.out) == (2, "")
    assert message in outcome.err


@pytest.mark.parametrize(
    ("key", "value", "anchored"),
    [
        ("node.start.api-key-file", "keys", "/usr/keys"),
        ("node.start.record", "../node.jsonl", "/node.jsonl"),
        ("node.start.llama-server", "bin/llama-server", "/usr/bin/llama-server"),
        ("serve.api-key-file", "keys", "/usr/keys"),
        ("serve.tls-cert", "./tls.pem", "/usr/tls.pem"),
        ("serve.tls-key", "tls.key", "/usr/tls.key"),
        ("serve.alias", "gpt=./model", "gpt=/usr/model"),
    ],
)
def test_node_reads_no_relative_path_from_a_config_file(exo, write_config, monkeypatch, key, value, anchored):
    monkeypatch.chdir("/usr")
    monkeypatch.delenv("EXO_LLAMA_SERVER", raising=False)
    monkeypatch.setattr("exo_cli.engine.node.node.run_node", lambda *_: None)
    file = write_config(f'{key} = "{value}"')
    outcome = exo(*key.split(".")[:-1])
    assert outcome.code == 2
    assert f"{file}: {key} needs an absolute path, not '{value}'" in outcome.err
    assert exo("config", "set", key, value).code == 0
    assert exo("config", "get", key).out == f"{anchored}\n"


@pytest.mark.parametrize(
    ("key", "value"), [("node.start.llama-server", "none"), ("serve.alias", "gpt=org/model"), ("batch.out", "out.csv")]
)
def test_other_settings_are_stored_as_typed(exo, key, value):
    assert exo("config", "set", key, value).code == 0
    assert exo("config", "get", key).out == f"{value}\n"


def test_malformed_config_error_names_file(exo, write_config):
    path = write_config("output = \n")
    outcome = exo("runners")
    assert outcome.code == 12
    assert f"{path}:1:10: invalid TOML" in outcome.err
    assert exo("chat", "--", "--help").code == 12


@pytest.mark.parametrize(
    "argv",
    ["--help", "place --help", "runners list -h", "help config", "completion bash", "version", "schema", "config path"],
)
def test_help_commands_work_with_malformed_config(exo, write_config, argv):
    write_config("output = \n")
    outcome = exo(*argv.split())
    assert (outcome.code, bool(outcome.out), outcome.err) == (0, True, "")


@pytest.mark.parametrize(
    "text", ["output = 'yaml'\n", "color = 5\n", "endpoint = 'nowhere'\n", "verbose = 'perhaps'\n"]
)
def test_invalid_value_does_not_block_config_commands(exo, write_config, text):
    key = text.partition(" ")[0]
    write_config(text)
    assert exo("status").code == 2
    assert exo("completion", "bash").code == exo("status", "--help").code == 0
    assert key in exo("config", "explain").out
    assert exo("config", "set", key).code == 0
    assert exo("status").code == 5


def test_unreachable_endpoint_error_names_config_file(exo, write_config, tmp_path):
    path = write_config(f'endpoint = "unix:{tmp_path}/x"\n')
    outcome = exo("runners")
    assert outcome.code == 5
    assert f"(from {path})" in outcome.err
    assert "hint: exo config set endpoint" in outcome.err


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
    outcome = exo("config", "set", "place.timeout", "70")
    assert "the effective value comes from EXO_PLACE_TIMEOUT" in outcome.err
    sources = {item["key"]: item["source"] for item in json.loads(exo("config", "explain").out)["items"]}
    assert sources == {"place.timeout": "EXO_PLACE_TIMEOUT", "node.start.peer": path, "output": path}
    assert exo("config", "unset", "output").code == 0
    assert exo("config", "explain", "output", "--no-headers").out.split() == ["output", "-", "default"]


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        (["get", "place.timeot"], "hint: exo config explain place.timeout"),
        (["set", "output", "yaml"], "output must be one of table, plain"),
        (["set", "endpoint", "\udcff"], "'\\udcff' is not UTF-8 text"),
        (["set", "color", "red"], "color must be one of auto, always, never"),
        (["set", "node.start.fsync", "maybe"], "node.start.fsync must be one of true, false"),
        (["set", "place.timeout", "5parsecs"], "place.timeout must be a time, not '5parsecs'"),
        (["set", "place.min-nodes", "two"], "place.min-nodes must be a number, not 'two'"),
        (["set", "chat.temperature", "11"], "invalid value for chat.temperature"),
        (["set", "chat.top-k", "1.5"], "'1.5' is not an integer"),
        (["set", "batch.top-p", "0"], "must be greater than 0"),
        (["set", "models.add.min-p", "2"], "hint: exo models add --help"),
        (["set", "place.min-nodes", "0"], "invalid value for place.min-nodes"),
    ],
)
def test_config_rejects_invalid_keys_and_values(exo, argv, message):
    outcome = exo("config", *argv)
    assert outcome.code == 2
    assert message in outcome.err


def test_flags_override_conflicting_settings(exo, node, monkeypatch, tmp_path):
    requests = node(place=reply_with({"revision": 1, "item": {"instance_id": "i", "status": "ready"}})).requests
    (tmp_path / "plan").write_text('{"revision": 4, "item": {"wish": {"model": "m"}}}')
    monkeypatch.setenv("EXO_PLACE_KEEP_ALIVE", "10m")
    assert exo("place", "--plan", tmp_path / "plan").code == 0
    assert "keep_alive_seconds" not in requests[0]["params"]
    assert exo("place", "--plan", tmp_path / "plan", "--keep-alive", "10m").code == 2
    monkeypatch.setenv("EXO_REPLAY_STRICT", "1")
    monkeypatch.setenv("EXO_OUTPUT", "json")
    assert exo("replay", STALE, "--export", tmp_path / "out").code == 0
    assert json.loads(exo("replay", STALE).out)["kind"] == "Replay"
    assert exo("replay", STALE, "-o", "text").out.startswith("stale_runner")


@pytest.mark.long
def test_every_numeric_setting_accepts_a_number(exo):
    for key, kind in load_command_table()["settings"].items():
        if kind == "number":
            assert any(exo("config", "set", key, value).code == 0 for value in ("1", "4096")), key


def test_plugin_settings_are_not_validated(exo, write_config):
    write_config("[hello]\nwhatever = 3\n")
    assert list(Settings().format_warnings(lambda: ["hello"])) == []
    assert exo("config", "set", "serve.whatever", "4").code == 0


def test_config_explain_warns_about_unknown_key(exo, write_config):
    write_config("[place]\ntimeot = 3\n")
    assert "unknown key 'place.timeot'" in exo("config", "explain").err


@pytest.mark.parametrize(
    ("before", "key", "value", "after"),
    [
        ("", "output", "1", "output = 1\n"),
        ("", "place.timeout", "1", "[place]\ntimeout = 1\n"),
        ("#\n[place]\ntimeout = 1 # s\n", "place.timeout", "2", "#\n[place]\ntimeout = 2 # s\n"),
        ("[place]\nnew = true\n", "output", "1", "output = 1\n\n[place]\nnew = true\n"),
        ("a = 1\n\n[place]\nnew = true\n", "output", "1", "a = 1\noutput = 1\n\n[place]\nnew = true\n"),
        ("[place]\na = 1\n\n[b]\nc = 1\n", "place.timeout", "1", "[place]\na = 1\ntimeout = 1\n\n[b]\nc = 1\n"),
        ("[place]\ntimeout = 1\n", "place.timeout", None, "[place]\n"),
        ("x = 1\n", "place.timeout", None, "x = 1\n"),
    ],
)  # fmt: skip
def test_edit_toml_preserves_other_lines(before, key, value, after):
    assert edit_toml(before, key, value and int(value)) == after


def test_config_set_splits_only_on_toml_newlines(exo, write_config):
    path = write_config("")
    path.write_bytes('# was:\u2028output = "json"\r\n[place]\r\n'.encode())
    assert exo("config", "set", "place.timeout", "6").code == 0
    assert path.read_bytes().decode() == '# was:\u2028output = "json"\r\n[place]\r\ntimeout = 6\r\n'


def test_toml_time_and_nan_are_printed_as_strings(exo, write_config):
    write_config("[place]\ntimeout = 00:10:00\nmin-nodes = nan\n")
    assert exo("config", "get", "place.timeout").out == "00:10:00\n"
    assert {item["value"] for item in json.loads(exo("config", "explain", "-o", "json").out)["items"]} == {
        "00:10:00",
        "nan",
    }


def test_fifo_config_is_rejected(exo, home):
    home.mkdir(parents=True, exist_ok=True)
    os.mkfifo(home / "config.toml")
    outcome = exo("runners")
    assert (outcome.code, "is a pipe" in outcome.err) == (12, True)


def test_config_set_rejects_a_value_in_place_of_a_table_without_modifying_file(exo, write_config):
    path = write_config("place = 1\n")
    assert exo("config", "set", "place.timeout", "2").code == 12
    assert path.read_text() == "place = 1\n"


def test_option_environment_variables_are_unique():
    """Option variables must not collide with the reserved EXO_* variables either."""
    reserved = [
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
    names = [env_var_name(key) for key, _ in iter_config_options(load_command_table())]
    names += [f"EXO_{name}" for name in reserved]
    assert [name for name, count in Counter(names).items() if count > 1] == []
