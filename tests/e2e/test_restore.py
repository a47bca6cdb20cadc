"""Restoring the master's data directory from a backup."""

import json
import shutil

import pytest

from exo_cli.engine.core.errors import ConflictError, ExitCode
from tests.e2e.cluster import wait_until

pytestmark = pytest.mark.long


def get_models(home):
    return {item["model"] for item in home.call("instances")["items"]}


def test_restored_master_starts_a_different_history(new_home, script, tmp_path):
    desk, lap = new_home(), new_home()
    engine, backup = script("echo"), tmp_path / "backup"

    def start_both():
        desk.start(engine=engine, name="desk")
        lap.start(engine=engine, name="lap", peer=desk)

    def stop_both():
        desk.kill()  # A clean stop would transfer the master.
        lap.kill()

    start_both()
    stop_both()
    shutil.copytree(desk.paths.data, backup)
    shared_cursor = "{index}:{term}:{cluster_id}".format(**desk.exo("replay", "-o", "json").ok().item["state"])
    start_both()
    desk.place("later", engine)
    cursor = json.loads(desk.exo("events", "-o", "jsonl").ok().out.splitlines()[-1])["cursor"]
    wait_until(lambda: get_models(lap) == {"later"}, "the follower to log the placement")
    stop_both()

    shutil.rmtree(desk.paths.data)
    shutil.copytree(backup, desk.paths.data)
    desk.start(engine=engine, name="desk")
    for model in ("one", "two", "three"):
        desk.place(model, engine, nodes=["desk"])
    assert desk.call("state")["revision"] > int(cursor.partition(":")[0])
    desk.exo("events", "--after", cursor).failed(ExitCode.CONFLICT, "has expired")
    with desk.client() as client, pytest.raises(ConflictError):
        list(client.stream("events", cursor=cursor))
    assert "InstanceCreated" in desk.exo("events", "--after", shared_cursor).ok().out

    lap.start(engine=engine, name="lap", peer=desk)
    for home in (desk, lap):
        wait_until(lambda home=home: get_models(home) == {"later", "one", "two", "three"}, "the merge")
        home.exo("replay").ok()
