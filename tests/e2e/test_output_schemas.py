"""JSON output from a real node conforms to the published schemas."""

import json

import pytest

from exo_cli import schemas
from tests.e2e.cluster import UNLIMITED_TOKENS, wait_until
from tests.support.output_schemas import validate_output

pytestmark = pytest.mark.long

INITIALLY_EMPTY_COMMANDS = ("runners", "runners list", "runners why", "tasks", "tasks list")
READ_COMMANDS = (
    *INITIALLY_EMPTY_COMMANDS, "status", "node list", "node show", "cluster show", "models", "models list --cluster",
    "models show smollm2", "models search smollm2", "models fit", "models fit smollm2", "models verify smollm2",
    "place smollm2 --dry-run", "place smollm2 --dry-run --all", "plugin list", "plugin doctor", "version",
    "config explain", "replay", "replay --check --stats",
)  # fmt: skip


@pytest.fixture(scope="module")
def home(new_home, script):
    """A fresh offline node with recording enabled."""
    home = new_home()
    home.environment["EXO_OFFLINE"] = "1"
    home.start("--record", home.path / "recording", engine=script("token Hello"), name="first")
    return home


def test_empty_lists_match_schemas(home):
    for command in INITIALLY_EMPTY_COMMANDS:
        assert validate_output(home.exo(*command.split(), "-o", "json").ok().out)["items"] == []


def test_read_and_write_commands_match_schemas(home):
    instance_id = validate_output(home.exo("place", "smollm2", "-o", "json").ok().out)["item"]["instance_id"]
    validate_output(home.exo("chat", "hi", "--no-stdin", "-o", "json").ok().out)
    for command in READ_COMMANDS:
        validate_output(home.exo(*command.split(), "-o", "json").ok().out)
    for command in (
        f"runners restart {instance_id}",
        f"wait {instance_id}",
        "node uncordon first",
        f"delete {instance_id}",
    ):
        validate_output(home.exo(*command.split(), "-o", "json").ok().out)
    validate_output(home.exo("delete", instance_id, "-o", "json").failed(3).err)
    validate_output(home.exo("diff", "-f", "-", "-o", "json", stdin="[models.one]").failed(10).out)
    validate_output(home.exo("apply", "-f", "-", "-o", "json", stdin="[models.one]").ok().out)
    validate_output(home.exo("apply", "--prune", "-f", "-", "-o", "json", stdin="[models]").ok().out)


def test_state_and_events_match_schemas(home):
    home.exo("place", "smollm2", "--new").ok()
    assert validate_output(home.exo("state").ok().out, "State")["instances"]
    records = [validate_output(line, "Record") for line in home.exo("events").ok().out.splitlines()]
    assert [record["index"] for record in records] == list(range(len(records)))


def test_doctor_and_logs_match_schemas(home):
    assert validate_output(home.exo("doctor", "-o", "json").out)["items"]
    validate_output(home.exo("node", "logs", "-o", "json").ok().out)


def test_runner_fields_are_selectable(home):
    home.exo("place", "smollm2").ok()
    [runner] = home.exo("runners", "-o", "json").ok().items
    assert runner.keys() <= set(schemas.get_command_fields("runners"))
    assert home.exo("runners", "-o", "value=.runner_id").ok().out == f"{runner['runner_id']}\n"
    assert json.loads(home.exo("runners", "--fields", "rank,status", "-o", "jsonl").ok().out) == {
        "rank": 0,
        "status": "RunnerReady",
    }


def test_task_commands_match_schemas(home, script):
    home.place("busy", script("rate 50", 'repeat forever token "w{n} "'))
    home.spawn("chat", "hi", "-m", "busy", "--no-stdin", *UNLIMITED_TOKENS)
    task = wait_until(lambda: home.exo("tasks", "-o", "value=.task_id").ok().out.strip(), "a task")
    for command in ("tasks", f"tasks show {task}", f"tasks cancel {task}"):
        validate_output(home.exo(*command.split(), "-o", "json").ok().out)


def test_preset_commands_match_schemas(home):
    for command in ("add brief --from smollm2 --temperature 0 --logit-bias 198=-5", "show brief", "rm brief"):
        validate_output(home.exo("models", *command.split(), "-o", "json").ok().out)


def test_replay_modes_match_schemas(home, tmp_path):
    home.exo("replay", "--export", tmp_path / "other").ok()
    log_dir, exported_log, node_id = home.paths.log, tmp_path / "other", home.show()["node_id"]
    for argv in (
        (log_dir, exported_log),
        (log_dir, "--explain", node_id),
        (log_dir, "--events"),
        (log_dir, "--without", "2"),
        (log_dir, "--timeline"),
        (log_dir, "--reducer", "exo_cli.engine.core.reducer:apply"),
        (home.path / "recording", "--rerun"),
    ):
        result = home.exo("replay", *argv, "-o", "json")
        assert result.out, result
        validate_output(result.out)


def test_cluster_commands_and_node_start_match_schemas(new_home):
    home = new_home()
    for command in (f"init --listen {home.address}", "invite", "show", "rotate"):
        validate_output(home.exo("cluster", *command.split(), "-o", "json").ok().out)
    validate_output(home.exo("doctor", "network", "-o", "json").out)
    home.exo("node", "stop").ok()
    home.exo("config", "set", "node.start.name", "desk").ok()
    result = home.exo("node", "start", "--detach", "--listen", home.address, "-o", "json").ok()
    assert validate_output(result.out)["item"]["name"] == "desk"
    assert home.show()["options"] == f"--listen={home.address}", "settings are not remembered as options"
    home.exo("node", "stop").ok()
