"""Real nodes that lose voters, recover from a lost majority, and upgrade from 0.5.0 and 0.9.0."""

import shutil
import signal
import subprocess
from pathlib import Path

import pytest

from exo_cli.engine.core.errors import UnavailableError
from exo_cli.engine.system.home.cluster_files import generate_secret, write_secret
from exo_cli.engine.system.home.known_peers import read_peers
from tests.e2e.cluster import wait_until
from tests.support.tiers import sample

pytestmark = pytest.mark.slow
PROTOCOL_BY_RELEASE_COMMIT = {"01cbafce": 6, "844a74c9": 10}


@pytest.fixture
def start_cluster(new_home, script):
    """Return a function that starts three voters, of which the first is the master and the last runs a model."""
    homes, secret = [new_home() for _ in range(3)], generate_secret()

    def start(*options, **environment):
        for name, home in zip(("desk", "lap", "mini"), homes, strict=True):
            write_secret(home.paths.secret, secret)
            home.environment |= environment
            peer = None if home is homes[0] else homes[0]
            home.start(*(() if peer else options), engine=script("echo"), name=name, peer=peer)
        wait_until(lambda: all(count_voters(home) == 3 for home in homes), "three voters")
        homes[0].exo("cluster", "promote", "desk").ok()
        homes[2].exo("place", "kept", "--nodes", "mini").ok()
        return homes

    yield start
    for home in homes:
        home.close()


def count_voters(home):
    return len(home.call("status")["item"]["voters"])


def list_ready(home):
    return {item["model"] for item in home.call("instances")["items"] if item["status"] == "ready"}


def restart(home):
    """Start a node with its remembered options, without waiting for a master."""
    home.node = home.spawn("node", "start")
    wait_until(home.show, "the node")


def test_strict_cluster_survives_any_one_machine_and_recovers_from_losing_two(start_cluster):
    desk, lap, mini = homes = start_cluster("--strict")
    mini.exo("cluster", "recover", "--yes").failed(11, "cannot recover")
    lap.node.process.send_signal(signal.SIGSTOP)
    wait_until(lambda: len(mini.nodes()) == 2, "the laptop to be lost")
    mini.exo("place", "asleep", "--nodes", "mini").ok()
    assert count_voters(mini) == 3
    desk.kill()
    lap.node.process.send_signal(signal.SIGCONT)
    wait_until(lambda: lap.exo("place", "awake", "--nodes", "mini").code == 0, "a majority of two")

    lap.kill()
    wait_until(lambda: "exo cluster recover" in mini.exo("status", "--check").err, "the advice")
    assert "rotate" not in mini.exo("status", "--check").err
    mini.exo("cluster", "rotate", "--yes").failed(5, "no quorum", "desk", "lap")
    mini.exo("cluster", "recover").failed(2, "only the missing machines stored", "--yes")
    result = wait_until(lambda: (each := mini.exo("cluster", "recover", "--yes")).code == 0 and each, "the recovery")
    assert (result.out, "are lost" in result.err) == ("mini is the master\n", True)
    mini.exo("place", "recovered", "--nodes", "mini").ok()

    restart(desk)
    restart(lap)
    models = {"kept", "asleep", "awake", "recovered"}
    wait_until(lambda: all(count_voters(home) == 3 and list_ready(home) == models for home in homes), "the reunion")
    assert desk.call("status")["item"]["strict"]
    mini.exo("replay", "--check").ok()
    desk.exo("cluster", "leave", "--yes").ok()
    wait_until(lambda: count_voters(mini) == 1, "the voter's retirement")


def test_rotation_after_a_recovery_keeps_the_old_majority_out(start_cluster):
    desk, lap, mini = start_cluster("--strict")
    desk.kill()
    lap.kill()
    wait_until(lambda: mini.exo("cluster", "recover", "--yes").code == 0, "the recovery")
    wait_until(lambda: len(mini.nodes()) == 1, "the old voters to be lost")
    mini.exo("cluster", "rotate", "--yes").ok()

    restart(desk)
    restart(lap)
    wait_until(lambda: "secret" in desk.exo("status", "--check").err, "the rejected secret")
    assert [node["name"] for node in mini.nodes()] == ["mini"]
    assert list_ready(mini) == {"kept"}


@pytest.mark.explore
@pytest.mark.parametrize("is_master", [True, False])
def test_leaving_while_a_voter_is_away_keeps_the_quorum(start_cluster, is_master):
    desk, lap, mini = start_cluster("--strict")
    if not is_master:
        mini.exo("cluster", "promote", "mini").ok()
    lap.kill()
    assert "warning" not in desk.exo("cluster", "leave", "--yes").ok().err
    mini.exo("place", "alone", "--nodes", "mini").ok()
    restart(lap)
    wait_until(lambda: list_ready(lap) == {"kept", "alone"}, "the laptop to rejoin")


def test_command_that_loses_its_quorum_midway_is_not_called_refused(start_cluster):
    desk, *followers = start_cluster("--strict")
    [instance] = desk.call("instances")["items"]
    for home in followers:
        home.node.process.kill()
    with pytest.raises(UnavailableError, match=r"no quorum.*may still be applied"):
        desk.call("delete", instance_id=instance["instance_id"], deadline_seconds=30)


@pytest.mark.explore
def test_only_voter_does_not_leave_until_another_machine_may_vote(start_cluster):
    desk, lap, mini = start_cluster("--strict")
    for home in (lap, mini):
        home.exo("node", "restart", "--no-vote").ok()
    wait_until(lambda: count_voters(desk) == 1, "one voter")
    desk.exo("cluster", "leave", "--yes").failed(11, "the only voter", "exo node restart --vote")
    lap.exo("node", "restart", "--vote").ok()
    desk.exo("cluster", "leave", "--yes").ok()
    mini.exo("place", "after", "--nodes", "mini").ok()


def test_voter_without_its_log_rejoins_instead_of_founding_a_cluster(start_cluster):
    desk, lap, mini = homes = start_cluster("--strict")
    wait_until(lambda: read_peers(lap.paths.peers).addresses, "saved peers")
    for home in homes:
        home.kill()
    shutil.rmtree(lap.paths.log)
    restart(lap)
    lap.exo("place", "refused").failed(5, "has not found a master")
    lap.exo("status", "--check").failed(8, "event log is missing")
    lap.stop()
    for home in (lap, desk, mini):
        restart(home)
    wait_until(lambda: len(lap.nodes()) == 3 and list_ready(lap) == {"kept"}, "the laptop to rejoin")


@pytest.mark.explore
def test_majority_without_logs_waits_for_the_recovery_of_the_last_voter(start_cluster):
    desk, lap, mini = homes = start_cluster("--strict")
    wait_until(lambda: all(len(read_peers(each.paths.peers).addresses) == 2 for each in homes), "saved peers")
    for home in homes:
        home.kill()
    for home in (lap, mini):
        shutil.rmtree(home.paths.log)
        restart(home)
    lap.exo("place", "refused").failed(5, "has not found a master")
    restart(desk)
    wait_until(lambda: desk.exo("cluster", "recover", "--yes").code == 0, "the recovery")
    wait_until(lambda: len(lap.nodes()) == 3 and list_ready(lap) == {"kept"}, "both to rejoin")


@pytest.fixture(scope="module", params=PROTOCOL_BY_RELEASE_COMMIT)
def release(request, tmp_path_factory):
    """Return a folder with a release's code, and its peer protocol."""
    command = ["git", "archive", request.param, "exo_cli", "exo_serve"]
    archive = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, check=False)
    if archive.returncode:
        pytest.skip("needs the repository's history")
    folder = tmp_path_factory.mktemp("release")
    subprocess.run(["tar", "x"], cwd=folder, input=archive.stdout, check=True)
    return folder, PROTOCOL_BY_RELEASE_COMMIT[request.param]


@pytest.mark.parametrize("mode", sample(["default", "strict", "shrunken"], "default", rest=pytest.mark.explore))
def test_upgrade_keeps_placements(start_cluster, release, mode, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    folder, protocol = release
    desk, lap, mini = homes = start_cluster(*(() if mode == "default" else ("--strict",)), PYTHONPATH=str(folder))
    assert {event["facts"]["protocol"] for event in desk.events("NodeJoined")} == {protocol}
    desk.exo("place", "split", "--nodes", "desk,lap").ok()
    if mode == "strict":
        for home in homes:
            home.kill()
    for home in (lap, mini, desk):
        if mode != "strict":
            home.stop()
        if mode == "shrunken":
            wait_until(lambda home=home: home is not lap or count_voters(desk) == 1, "the voters to shrink")
        del home.environment["PYTHONPATH"]
        restart(home)
    wait_until(lambda: all(home.exo("status", "--check").code == 0 for home in homes), "a healthy cluster")
    wait_until(lambda: all(count_voters(home) == 3 and list_ready(home) == {"kept", "split"} for home in homes), "both")
    assert desk.call("status")["item"]["strict"] == (mode != "default")
    assert mini.exo("chat", "-m", "split", "hello", "--no-place").ok().out == "hello\n"
