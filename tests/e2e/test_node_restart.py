"""What a node keeps across starts and restarts, and what it must not inherit from its previous life."""

import shutil
import signal

import pytest

from exo_cli.engine.system.software.build import SOURCE_FOLDERS
from tests.e2e.cluster import filter_alive, wait_until

pytestmark = pytest.mark.long


def test_options_are_remembered_and_reset(new_home):
    home = new_home()
    home.start("--max-memory", "2GB", "--no-vote", "--chaos", "drop=1%", name="lap")
    home.stop()
    options = f"--listen={home.address} --max-memory=2GB --name=lap --no-vote"
    home.node = home.spawn("node", "start")
    node = wait_until(home.show, "the node")
    assert (node["name"], node["options"], node["chaos"]) == ("lap", options, None)
    assert f"using remembered options: {options}\n" in home.stop().err
    assert home.start()["options"] == f"--listen={home.address}"
    assert "not using remembered options: --max-memory=2GB --name=lap --no-vote\n" in home.stop().err


def test_member_restarts_a_client_whose_absence_is_no_fault(new_home, script):
    desk, lap = new_home(), new_home()
    desk.start(engine=script("echo"), name="desk")
    lap.start("--max-memory", "0", engine=script("echo"), peer=desk, name="lap")
    before = lap.show()
    assert lap.exo("chat", "-m", "m", "a b").ok().out == "a b\n"
    lap.exo("place", "m", "--new", "--nodes", "lap").failed(9, "is a client")
    desk.exo("node", "restart", "lap", "--name", "x").failed(2, "only be changed on its own machine")
    desk.exo("node", "restart", "lap").ok()
    after = lap.show()
    assert (after["pid"], after["options"], after["client"]) == (before["pid"], before["options"], True)
    assert desk.call("node", node_id="lap")["item"]["incarnation"] > before["incarnation"]
    lap.kill()
    with desk.fast_forward():
        wait_until(lambda: desk.exo("status", "--check").ok() and len(desk.nodes()) == 1, "the client's removal")
    incidents = desk.exo("replay", "-o", "json").ok().item["incidents"]
    assert [each["kind"] for each in incidents] == ["placement_rejected"]


@pytest.mark.slow
def test_runner_that_outlives_its_node_is_found_and_killed(new_home, script):
    home = new_home(forks=False)
    home.start(engine=script("echo"))
    home.exo("place", "m").ok()
    [runner] = home.runner_processes()
    runner.send_signal(signal.SIGSTOP)
    home.kill()
    home.exo("doctor").failed(1, f"kill -9 {runner.pid}")
    home.start()
    assert filter_alive([runner]) == []


def copy_source(target):
    for folder in SOURCE_FOLDERS:
        shutil.copytree(folder, target / folder.name)
    return target


@pytest.mark.slow
def test_changed_package_is_reported_until_a_restart_loads_it(new_home, script, tmp_path):
    package = copy_source(tmp_path) / "exo_cli"
    home = new_home(forks=False)
    home.environment["PYTHONPATH"] = str(tmp_path)
    before = home.start(engine=script("echo"))
    module = package / "engine" / "node" / "node.py"
    source = module.read_text()
    module.write_text("import half_installed\n")
    home.exo("place", "m").failed(7, "the exo package has changed")
    wait_until(lambda: "package on" in home.exo("status", "--check").err, "the condition")
    home.exo("node", "restart").failed(1, "keeps running", "half_installed")
    module.write_text(f"{source}# upgraded\n")
    log_format = package / "engine" / "core" / "protocol" / "log_format.py"
    current = log_format.read_text()
    log_format.write_text(f"{current}LOG_FORMAT_VERSION = 6\n")
    home.exo("node", "restart").failed(1, "keeps running", "reads only up to 6")
    log_format.write_text(current)
    home.exo("node", "restart").ok()
    assert home.show()["build"] != before["build"]
    assert home.exo("chat", "a b").ok().out == "a b\n"
    home.exo("status", "--check").ok()


@pytest.mark.slow
def test_rolling_upgrade_of_a_strict_pair_exits_0_and_keeps_a_model_that_may_not_move(new_home, script, tmp_path):
    desk, lap = new_home(forks=False), new_home(forks=False)
    for name, home in (("desk", desk), ("lap", lap)):
        copy_source(tmp_path / name)
        home.environment["PYTHONPATH"] = str(tmp_path / name)
    desk.start("--strict", engine=script("echo"), name="desk")
    lap.start(engine=script("echo"), name="lap", peer=desk)
    desk.exo("place", "m", "--nodes", "lap", "--no-reschedule").ok()

    def upgrade(name, home):
        module = tmp_path / name / "exo_cli" / "engine" / "core" / "protocol" / "messages.py"
        module.write_text(module.read_text().replace("\nPROTOCOL_VERSION = ", "\nPROTOCOL_VERSION = 1 + "))
        return home.spawn("node", "restart").wait(100).ok().err

    messages = upgrade("lap", lap)
    assert "warning: m was placed with --no-reschedule" in messages
    assert "rejoins once all nodes run the same version" in messages
    assert "protocol" not in upgrade("desk", desk)
    assert desk.exo("chat", "-m", "m", "--no-place", "a b").ok().out == "a b\n"
