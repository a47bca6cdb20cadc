"""Remembered node options, and how the commands that start or restart a node use them."""

import inspect
import os
from pathlib import Path

import pytest

from exo_cli.commands.node.start import start
from exo_cli.engine.system.home.cluster_files import generate_secret, write_secret
from exo_cli.engine.system.home.paths import ensure_dir, find_paths, load_or_create_node_id
from exo_cli.engine.system.home.remembered_options import (
    ONE_OFF_OPTIONS,
    REMEMBERED_TYPES,
    merge_options,
    options_file,
    read_options,
    write_options,
)
from exo_cli.engine.system.node_options import NodeOptions

LAPTOP = {"name": "my lap", "max_memory": "2GB", "vote": False, "listen": "127.0.0.1:7201"}
LAPTOP_ARGUMENTS = ["--max-memory=2GB", "--name=my lap", "--no-vote"]


class SpawnedError(BaseException):
    """Carries the arguments of the node that a command would have started."""


@pytest.fixture
def spawn_arguments(exo, monkeypatch):
    def start_detached_node(_log, *arguments):
        raise SpawnedError(*arguments)

    def run(*argv):
        with pytest.raises(SpawnedError) as spawned:
            exo(*argv)
        return list(spawned.value.args)

    for command in ("engine.client.daemon", "commands.cluster"):
        monkeypatch.setattr(f"exo_cli.{command}.start_detached_node", start_detached_node)
    return run


@pytest.fixture(autouse=True)
def paths():
    ensure_dir((paths := find_paths()).data)
    write_options(paths, LAPTOP | {"chaos": "drop=1%", "peer": ["a:7101"]})
    return paths


def test_every_start_option_is_remembered_or_one_off(paths):
    others = {"ctx", "detach", "on_demand", "idle_timeout", "check", "output", "reset"}
    assert inspect.signature(start).parameters.keys() == {*REMEMBERED_TYPES, *ONE_OFF_OPTIONS, *others}
    assert read_options(paths) == LAPTOP


def test_on_demand_node_takes_memory_options_but_neither_a_server_nor_trust(exo, paths, monkeypatch):
    started = []
    monkeypatch.setattr("exo_cli.engine.runner.launch.start_standby_runner", lambda *_: None)
    monkeypatch.setattr("exo_cli.engine.node.node.run_node", lambda options, *_: started.append(options))
    monkeypatch.delenv("EXO_NODE_START_IDLE_TIMEOUT")
    monkeypatch.delenv("EXO_LLAMA_SERVER")
    monkeypatch.setenv("EXO_NODE_START_TRUST_LOCAL_USERS", "1")
    monkeypatch.setenv("EXO_NODE_START_SAVE_PREFIXES", "1GiB")
    write_options(paths, {"max_memory": "3GiB", "serve": "8000", "trust_remote_code": True, "client": True})
    assert exo("node", "start", "--on-demand").code == 0
    assert started == [NodeOptions(on_demand=True, max_memory_bytes=3 << 30, prefix_cache_bytes=1 << 30)]


def test_relative_paths_keep_their_meaning_when_the_node_leaves_the_directory(exo, tmp_path, monkeypatch):
    started = []
    monkeypatch.setattr("exo_cli.engine.node.node.run_node", lambda options, *_: started.append(options))
    (tmp_path / "here").mkdir()
    monkeypatch.chdir(tmp_path / "here")
    monkeypatch.setenv("EXO_NODE_START_RECORD", "../recording")
    assert exo("node", "start", "--api-key-file", "keys").code == 0
    assert (started[0].record, started[0].api_key_file) == (tmp_path / "recording", str(tmp_path / "here/keys"))
    assert Path.cwd() == Path("/")
    assert os.environ["EXO_NODE_START_RECORD"] == str(tmp_path / "recording"), "a restart reads it again"


def test_new_cluster_keeps_all_but_the_loopback_address(spawn_arguments):
    assert spawn_arguments("cluster", "init") == ["--reset", *LAPTOP_ARGUMENTS]


def test_stopped_node_starts_only_under_its_own_name_or_id(exo, spawn_arguments, paths):
    for selector in (load_or_create_node_id(paths), "node/my lap"):
        assert spawn_arguments("node", "restart", selector) == spawn_arguments("node", "restart")
    assert exo("node", "restart", "node/desk").code != 0


def test_stopped_node_knows_its_configured_name(exo, spawn_arguments, paths):
    load_or_create_node_id(paths)
    assert exo("config", "set", "node.start.name", "desk").code == 0
    assert exo("node", "restart", "node/desk").code != 0, "the remembered name takes precedence"
    write_options(paths, {})
    assert spawn_arguments("node", "restart", "node/desk") == ["--reset"]


def test_restart_of_a_stopped_node_changes_or_resets_options(spawn_arguments):
    arguments = spawn_arguments("node", "restart", "--listen", "127.0.0.1:7301", "--max-memory", "0")
    assert arguments == ["--reset", "--client", "--listen=127.0.0.1:7301", *LAPTOP_ARGUMENTS]
    assert spawn_arguments("node", "restart", "--reset") == ["--reset"]
    assert merge_options({"client": True}, {"max_memory": "1GB"}) == {"max_memory": "1GB"}


def test_trust_in_remote_code_is_remembered_until_a_reset(paths, spawn_arguments):
    write_options(paths, {"trust_remote_code": True})
    assert "--trust-remote-code" in spawn_arguments("node", "restart", "--name", "desk")
    assert "--trust-remote-code" not in spawn_arguments("node", "restart", "--reset")


def test_joining_does_not_extend_trust_to_the_new_peers(paths, spawn_arguments, tmp_path):
    write_options(paths, LAPTOP | {"trust_remote_code": True})
    write_secret(file := tmp_path / "secret", generate_secret())
    arguments = spawn_arguments("cluster", "join", "--secret-file", str(file), "--peer", "127.0.0.1:7301")
    assert set(arguments) == {"--reset", *LAPTOP_ARGUMENTS, "--peer=127.0.0.1:7301"}


def test_settings_cannot_reset_options_or_pass_for_a_restart_option(exo, monkeypatch):
    monkeypatch.setenv("EXO_NODE_RESTART_RESET", "1")
    monkeypatch.setenv("EXO_NODE_RESTART_MAX_MEMORY", "1GB")
    monkeypatch.setattr("exo_cli.commands.node.restart.start_detached", lambda *_, **__: None)
    warning, options = exo("node", "restart").err.splitlines()
    assert warning.startswith("warning: ignoring node.restart.max-memory from EXO_NODE_RESTART_MAX_MEMORY")
    assert "--max-memory=2GB" in options


def test_leaving_forgets_the_address_and_the_client_role(exo, paths):
    write_options(paths, LAPTOP | {"client": True})
    paths.log.mkdir()
    assert "forgot the remembered options --client --listen=127.0.0.1:7201" in exo("cluster", "leave", "--yes").err
    assert read_options(paths).keys() == {"name", "max_memory", "vote"}


@pytest.mark.parametrize("content", ["{", "[]", '{"name": 1}', '{"device": [1]}', '{"detach": true}'])
def test_damaged_file_is_an_error_until_it_is_reset(exo, paths, spawn_arguments, content):
    options_file(paths).write_text(content)
    outcome = exo("node", "start")
    assert (outcome.code, outcome.err.splitlines()[-1]) == (12, "hint: exo node start --reset")
    assert spawn_arguments("node", "start", "--detach", "--reset") == ["--reset"]


def test_hint_for_a_stale_option_keeps_the_others(exo, paths):
    write_options(paths, LAPTOP | {"engine": "gone"})
    assert "hint: exo node start --engine auto\nhint: exo node start --reset" in exo("node", "start").err


def test_start_and_service_add_to_the_remembered_options(exo, paths, monkeypatch):
    def run_node(options, on_ready, *_):
        assert (options.serve, options.api_key_file) == ("8000", "/keys")
        on_ready({})

    monkeypatch.setattr("exo_cli.engine.runner.launch.start_standby_runner", lambda *_: None)
    monkeypatch.setattr("exo_cli.engine.node.node.run_node", run_node)
    write_options(paths, {"api_key_file": "/keys", "client": True})
    assert "--api-key-file=/keys" in exo("node", "service", "install", "--print", "--serve", "8000").out
    assert exo("node", "start", "--serve", "8000", "--max-memory", "1GB").code == 0
    assert read_options(paths) == {"api_key_file": "/keys", "serve": "8000", "max_memory": "1GB"}


def test_thread_count_is_checked_and_remembered(exo, paths, spawn_arguments):
    for count in ("0", "100000"):
        refusal = exo("node", "start", "--threads", count)
        assert refusal.code == 2
        assert f"error: --threads: {count} is not between 1 and " in refusal.err
    assert spawn_arguments("node", "start", "--detach", "--threads", "1") == ["--threads=1"]
    write_options(paths, {"threads": 1})
    assert spawn_arguments("node", "restart", "--name", "desk") == ["--reset", "--name=desk", "--threads=1"]
