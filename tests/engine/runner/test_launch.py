"""The standby runner of an on-demand node, and what a starting node and runner leave unimported."""

import json
import subprocess
import sys
from functools import partial

import psutil
import pytest

from exo_cli.engine.runner import launch
from exo_cli.engine.runner.launch import StandbyRunner, runner_environment, start_standby_runner
from exo_cli.engine.runner.supervisor import ProcessHost
from exo_cli.engine.system.home.paths import find_paths
from exo_cli.engine.system.node_options import NodeOptions
from exo_cli.engine.system.software.build import running_package
from exo_cli.engine.system.software.llama_server import LLAMA_SERVER_ENV
from tests.e2e.cluster import wait_until
from tests.engine.runner.test_supervisor import make_assign

OPTIONS = NodeOptions(on_demand=True, threads=1)
WAIT_FOR_EOF = ("sh", "-c", "read -r _", "sh")


@pytest.fixture
def record(home, tmp_path, monkeypatch):
    """The record of an earlier node, whose runners only wait for their input to end."""
    monkeypatch.setattr(launch, "RUNNER_ARGV", WAIT_FOR_EOF)
    monkeypatch.setattr(launch, "blas_environment", lambda *_: {})
    monkeypatch.setenv(LLAMA_SERVER_ENV, "none")
    file = tmp_path / "record.json"
    file.write_text(json.dumps({"engine": make_assign().instance.engine, "llama_server": "none"}))
    return file


async def start_standby(record):
    standby = StandbyRunner(record)
    await standby.start(OPTIONS, find_paths())
    return standby


async def run_runner(standby, log_dir, assign=None, command=WAIT_FOR_EOF):
    """Return the PID of a node's next runner, which exits as it reads its assignment."""
    pids = []

    async def ignore(_report):
        pass

    environment = partial(runner_environment, OPTIONS, find_paths())
    host = ProcessHost(log_dir, environment=environment, command=command, package=running_package(), standby=standby)
    await host.run(assign or make_assign(), lambda runner: pids.append(runner.pid), ignore)
    return pids[0]


async def test_only_the_first_runner_is_the_standby(record, tmp_path):
    standby = await start_standby(record)
    standby_pid = standby.pid
    assert await run_runner(standby, tmp_path) == standby_pid
    assert await run_runner(standby, tmp_path) != standby_pid


@pytest.mark.parametrize("difference", ["engine", "threads", "command", "environment", "death"])
async def test_standby_that_differs_from_the_wanted_runner_is_ended(record, tmp_path, monkeypatch, difference):
    standby = await start_standby(record)
    standby_pid = standby.pid
    assign = make_assign(threads=2 if difference == "threads" else 1)
    command = (*WAIT_FOR_EOF, "--trust-remote-code") if difference == "command" else WAIT_FOR_EOF
    if difference == "engine":
        assign = assign.model_copy(update={"instance": assign.instance.model_copy(update={"engine": "llamacpp"})})
    if difference == "environment":
        monkeypatch.setenv(LLAMA_SERVER_ENV, "/bin/llama-server")
    if difference == "death":
        psutil.Process(standby_pid).kill()
        wait_until(lambda: psutil.Process(standby_pid).status() == psutil.STATUS_ZOMBIE, "the standby to die")
    assert await run_runner(standby, tmp_path, assign, command) != standby_pid
    assert not psutil.pid_exists(standby_pid)


@pytest.mark.parametrize("content", [None, "", "[]", "{}", '{"engine": "\\u0000", "llama_server": ""}'])
async def test_missing_or_damaged_record_starts_nothing_and_is_rewritten(record, tmp_path, content):
    intact = record.read_text()
    record.unlink()
    if content is not None:
        record.write_text(content)
    standby = await start_standby(record)
    assert standby.pid is None
    await run_runner(standby, tmp_path)
    assert record.read_text() == intact


async def test_unused_standby_expires(record):
    standby = await start_standby(record)
    standby_pid = standby.pid
    await standby.expire(0)
    assert not psutil.pid_exists(standby_pid)


@pytest.mark.parametrize("options", [NodeOptions(), NodeOptions(on_demand=True, devices=("cpu",))])
def test_lasting_node_or_one_with_chosen_devices_has_no_standby(home, options):
    assert start_standby_runner(options, find_paths()) is None


@pytest.mark.long
@pytest.mark.parametrize(
    ("modules", "unwanted"),
    [
        (
            "exo_cli.commands.node, exo_cli.engine.runner.launch, exo_cli.engine.system.software.engine_plugins",
            "pydantic",
        ),
        ("exo_cli.engine.node.node", "pynng exo_cli.engine.core.replay"),
        ("exo_cli.engine.runner.child, exo_cli.engine.inference.backend_probe", "exo_cli.engine.core.events"),
        ("exo_cli.engine.inference.mlx.loading.shard_loader", "exo_cli.engine.core.events transformers"),
    ],
    ids=["before-the-standby", "node", "runner-and-probe", "mlx-engine"],
)
def test_start_leaves_modules_unimported(modules, unwanted):
    code = f"import sys, {modules}; print(*sys.modules)"
    imported = subprocess.check_output([sys.executable, "-P", "-c", code], text=True).split()
    assert not set(unwanted.split()).intersection(imported)
