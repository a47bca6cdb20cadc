"""What status, chat and replay say after an operator's commands meet a fault, and that their remedies work."""

import shlex
import shutil
import signal
import time
from contextlib import contextmanager

import pytest

from exo_cli.engine.core.errors import ExitCode
from exo_cli.engine.system.home.cluster_files import generate_secret, write_secret
from tests.e2e.cluster import wait_until
from tests.support.command_lines import add_defaults
from tests.support.fake_hub import REQUIRED_FILES, SKIP_MODEL_CHECK, WEIGHTS_FILE, FakeHub, make_safetensors, serve_hub
from tests.support.tiers import sample

pytestmark = pytest.mark.slow


@pytest.fixture
def form_cluster(new_home, script):
    """Return a function that starts nodes with these names. The first is the master, and `boot` starts one again."""
    homes, secret = [], generate_secret()

    def form(*names, options=(), lines=(), **environment):
        engine = script(*lines, 'token "hi"')
        for name in names:
            home = new_home()
            home.environment |= environment
            write_secret(home.paths.secret, secret)
            home.boot = lambda *argv, home=home, name=name, peer=None: home.start(
                *add_defaults(argv, ["--no-beacon"]), engine=engine, name=name, peer=peer
            )
            home.boot(*(() if homes else options), peer=homes[0] if homes else None)
            homes.append(home)
        poll(lambda: all(count_saved_peers(home) == len(homes) - 1 for home in homes), "the saved peers")
        return homes

    yield form
    for home in homes:
        home.close()


def count_saved_peers(home):
    file = home.paths.data / "peers"
    return file.read_text().count("127.0.0.1") if file.exists() else 0


def poll(probe, description):
    return wait_until(lambda: time.sleep(0.5) or probe(), description)


def read_status(home):
    return home.call("status")["item"]


def wait_for_fault(home, text):
    return poll(lambda: [fault for fault in read_status(home)["faults"] if text in fault["what"]], text)[0]


def wait_for_absence(home, *names):
    poll(lambda: read_status(home)["absent_hosts"] == list(names), f"the absence of {names}")


def wait_for_loss(home):
    """Wait until a node has logged the loss of its only peer."""
    poll(lambda: len(home.nodes()) == 1, "the loss of the peer")


def read_incidents(home):
    print(home.exo("replay").ok().out)
    return home.exo("replay", "-o", "json").ok().item["incidents"]


def summarize(home):
    return [(item["kind"], item["host"]) for item in read_incidents(home)]


@contextmanager
def frozen(home):
    home.node.process.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        home.node.process.send_signal(signal.SIGCONT)


def leave_and_rejoin(home, member):
    home.exo("cluster", "leave", "--yes").ok()
    home.node.wait()
    shutil.copy(member.paths.secret, home.paths.secret)
    home.boot(peer=member)
    for each in (home, member):
        each.exo("status", "--wait", "1m").ok()
    wait_for_absence(member)


@pytest.mark.parametrize("role", sample(["follower", "master"], "follower", rest=pytest.mark.explore))
def test_locked_out_node_says_so(form_cluster, role):
    if role == "master":
        lap, desk = form_cluster("lap", "desk")
    else:
        desk, lap = form_cluster("desk", "lap")
    with frozen(lap):
        wait_for_loss(desk)
        desk.exo("cluster", "rotate", "--yes").ok()
    wait_for_fault(lap, "lap is locked out if it missed")
    assert "restart" not in lap.exo("status", "--check").failed(7, "exo cluster invite", "exo cluster join").err
    wait_for_loss(lap)
    assert summarize(lap) == [("secret_mismatch", "desk")]
    desk.exo("status", "--wait", "1m").ok()
    leave_and_rejoin(lap, desk)
    lap.kill()
    wait_for_absence(desk, "lap")
    assert "locked_out" not in str(desk.events("ConditionRaised"))


def list_ongoing(home):
    return [(item["kind"], item["host"]) for item in read_incidents(home) if item["status"] == "ongoing"]


def test_node_that_rotated_blames_a_restored_backup(form_cluster, tmp_path):
    desk, lap = form_cluster("desk", "lap")
    shutil.copytree(lap.paths.data, tmp_path / "backup")
    desk.exo("cluster", "rotate").ok()
    lap.stop()
    desk.stop()
    shutil.rmtree(lap.paths.data)
    shutil.copytree(tmp_path / "backup", lap.paths.data)
    desk.boot("--beacon")
    lap.boot("--beacon")
    assert wait_for_fault(desk, "lap is locked out:")["advice"].endswith("exo cluster join on lap")
    poll(lambda: list_ongoing(desk) == [("locked_out", "lap")], "one incident")
    leave_and_rejoin(lap, desk)
    poll(lambda: not list_ongoing(desk), "its end")


def test_peer_in_another_cluster_stays_forgotten_after_a_power_cut(form_cluster):
    desk, lap = form_cluster("desk", "lap")
    lap.kill()
    lap.exo("cluster", "leave", "--yes").ok()
    write_secret(lap.paths.secret, generate_secret())
    lap.boot()
    assert "exo cluster rotate on desk" in wait_for_fault(desk, "lap has another cluster secret")["advice"]
    saved_peers = (desk.paths.data / "peers").read_bytes()
    desk.exo("cluster", "rotate", "--yes").ok()
    poll(lambda: not list_ongoing(desk), "the end of the incident")
    desk.kill()
    (desk.paths.data / "peers").write_bytes(saved_peers)
    desk.boot()
    desk.exo("status", "--wait", "1m").ok()
    assert read_status(desk)["absent_hosts"] == []


@pytest.mark.parametrize(
    "options", [(), pytest.param(("--strict",), marks=pytest.mark.explore)], ids=["default", "strict"]
)
def test_missing_secret_is_named(form_cluster, options):
    desk, lap = form_cluster("desk", "lap", options=options)
    desk.stop()
    desk.paths.secret.unlink()
    desk.boot()
    remedy = wait_for_fault(desk, "desk is locked out: its cluster secret")["remedy"]
    wait_for_fault(lap, "desk has another cluster secret")
    shutil.copy(lap.paths.secret, desk.paths.secret)
    desk.shell(remedy).ok()
    for home in (desk, lap):
        wait_for_absence(home)
        poll(lambda home=home: read_status(home)["health"] == "ok" and not list_ongoing(home), "the recovery")


def test_client_without_a_master_does_not_rotate(form_cluster):
    desk, lap = form_cluster("desk", "lap")
    lap.exo("node", "restart", "--client").ok()
    desk.kill()
    wait_for_fault(lap, "desk is not responding")
    assert "rotate" not in lap.exo("status", "--check").failed(8, "--no-client").err
    lap.exo("cluster", "rotate", "--yes").failed(5, "--no-client")
    assert lap.paths.secret.read_bytes() == desk.paths.secret.read_bytes()
    lap.exo("node", "restart", "--no-client").ok()
    lap.exo("status", "--wait", "1m").ok()


def test_ignored_strict_option_is_reported(form_cluster):
    _, lap = form_cluster("desk", "lap")
    lap.stop()
    for command in ("node start --detach --no-beacon", "cluster init"):
        try:
            assert "--strict is ignored" in lap.exo(*command.split(), "--strict", "--listen", lap.address).ok().err
        finally:
            lap.exo("node", "stop")


def test_forgotten_drain_is_named(form_cluster):
    lap, mini = form_cluster("lap", "mini")
    lap.exo("place", "tiny", "--nodes", "lap").ok()
    lap.exo("node", "drain", "lap").ok()
    mini.stop()
    remedy = wait_for_fault(lap, "lap is still cordoned by exo node drain")["remedy"]
    assert remedy == "exo node uncordon lap"
    for command in ("status", "status --check", "runners why", "replay", "replay --why tiny"):
        result = lap.exo(*command.split())
        print(result.out, result.err)
        assert remedy in result.out + result.err
    chat = lap.spawn("chat", "-m", "tiny", "hello")
    poll(lambda: remedy in chat.err, "the remedy in a waiting chat")
    lap.exo(*shlex.split(remedy)[1:]).ok()
    assert chat.wait().ok().out == "hi\n"
    assert ["absent", "mini"] in [line.split() for line in lap.exo("status", "--wait", "1m").ok().out.splitlines()]


def test_remedy_for_a_lost_node_restarts_no_other(form_cluster):
    studio, mac = form_cluster("mac-studio", "mac")
    studio.exo("place", "tiny", "--nodes", "mac").ok()
    mac.stop()
    wait_for_absence(studio, "mac")
    [remedy] = {fault["remedy"] for fault in read_status(studio)["faults"]}
    [incident] = read_incidents(studio)
    for command in (remedy, incident["remedy"]):
        studio.shell(command).failed(ExitCode.NOT_FOUND, "is not in contact", "on that machine")
    try:
        mac.shell(remedy).ok()
        studio.exo("status", "--wait", "1m").ok()
    finally:
        mac.exo("node", "stop")


def test_model_pinned_to_a_machine_that_left_can_be_placed_as_advised(form_cluster):
    desk, lap = form_cluster("desk", "lap")
    desk.exo("place", "tiny", "--nodes", "lap").ok()
    lap.exo("cluster", "leave", "--yes").ok()
    wait_for_absence(desk)
    desk.shell(wait_for_fault(desk, "too few")["remedy"]).ok()
    desk.exo("status", "--wait", "1m").ok()
    assert read_status(desk)["instance_states"] == {"ready": 1}


def test_node_whose_data_was_deleted_is_told_to_join_again(form_cluster):
    desk, lap = form_cluster("desk", "lap")
    shutil.rmtree(lap.paths.data)
    for home in (lap, desk):
        wait_for_fault(home, "the cluster data of lap is missing")
        home.exo("status", "--check").failed(7, "exo cluster join")
    lap.exo("node", "restart").failed(11, "the node keeps running", "exo cluster join")
    leave_and_rejoin(lap, desk)


def test_history_survives_the_restore_of_an_old_home(form_cluster, tmp_path):
    desk, lap = form_cluster("desk", "lap")
    shutil.copytree(desk.paths.data, tmp_path / "backup")
    desk.exo("place", "tiny", "--nodes", "lap").ok()
    lap.runner_processes()[0].kill()
    poll(lambda: "RunnerFailed" in str(lap.events("RunnerStatusUpdated")), "the crash")
    desk.exo("wait", "tiny").ok()
    lap.stop()
    desk.stop()
    shutil.rmtree(desk.paths.data)
    shutil.copytree(tmp_path / "backup", desk.paths.data)
    desk.boot()
    wait_for_absence(desk, "lap")
    lap.boot(peer=desk)
    poll(lambda: read_status(lap)["instance_states"] == {"ready": 1}, "the merged placement")
    causes = " ".join(item["cause"] for item in read_incidents(desk))
    assert "history is missing" in causes
    assert "power cut" not in causes
    assert "heartbeats" not in causes
    assert summarize(lap) == [("runner_crashed", "lap"), ("node_restarted", "desk"), ("node_stopped", "lap")]
    [crash] = [item for item in read_incidents(lap) if item["kind"] == "runner_crashed"]
    assert "RunnerFailed" in lap.exo(*shlex.split(crash["next"])[1:]).ok().out
    assert "runner crashed: lap" in desk.exo("replay", desk.path, lap.path).out


@pytest.mark.explore
def test_model_is_not_down_when_the_target_of_its_drain_dies(form_cluster):
    lap, mini = form_cluster("lap", "mini", lines=["on load sleep 5"])
    lap.exo("place", "tiny", "--nodes", "lap").ok()
    lap.spawn("node", "drain", "lap")
    wait_until(mini.runner_processes, "the replacement")
    mini.kill()
    wait_for_absence(lap, "mini")
    [incident] = read_incidents(lap)
    assert (incident["host"], incident["status"]) == ("mini", "recovered")
    assert "tiny kept serving" in incident["effect"]


def test_dead_source_of_a_download_is_named(form_cluster):
    """The source is still downloading from a hub that stalls, so the transfer cannot end before the kill."""
    files = {**REQUIRED_FILES, WEIGHTS_FILE: make_safetensors(8 << 20)}
    with serve_hub(FakeHub(files=files, stall_at=4 << 20)) as hub:
        form_cluster("desk", HF_HUB_OFFLINE="1", **SKIP_MODEL_CHECK)
        desk, lap = form_cluster("lap", HF_ENDPOINT=hub.url, **SKIP_MODEL_CHECK)
        for name, home in (("lap", lap), ("desk", desk)):
            lap.call("place", model="org/tiny", engine="mlx", nodes=[name], new=True)
            wait_until((home.paths.models / "org--tiny" / f".{WEIGHTS_FILE}.partial").exists, f"a download on {name}")
        lap.kill()
        wait_for_fault(desk, "its source lap is not responding")
        wait_for_absence(desk, "lap")
        assert summarize(desk) == [("node_lost", "lap")]
        lap.boot()
        poll((desk.paths.models / "org--tiny" / WEIGHTS_FILE).exists, "the rest of the transfer")


@pytest.mark.explore
def test_faults_in_quick_succession_are_separate_incidents(form_cluster):
    desk, lap, mini = form_cluster("desk", "lap", "mini")
    lap.kill()
    lap.boot(peer=desk)
    with frozen(mini):
        wait_for_absence(desk, "mini")
    poll(lambda: len(desk.nodes()) == len(read_status(lap)["voters"]) == 3, "three voters")
    desk.kill()
    wait_for_absence(lap, "desk")
    assert [host for _, host in summarize(lap)] == ["lap", "mini", "desk"]


@pytest.mark.explore
def test_replay_names_the_voters_that_a_strict_cluster_lacks(form_cluster):
    desk, lap, mini = form_cluster("desk", "lap", "mini", options=["--strict"])
    poll(lambda: len(read_status(mini)["voters"]) == 3, "three voters")

    def list_blamed():
        time.sleep(3)
        ongoing = [item for item in read_incidents(mini) if item["status"] == "ongoing"]
        text = " ".join(item["cause"] if item["kind"] == "no_quorum" else item["host"] for item in ongoing)
        return {name for name in ("desk", "lap", "mini") if name in text}

    with frozen(lap):
        time.sleep(15)
        desk.kill()
        poll(lambda: list_blamed() == {"desk", "lap"}, "both voters to be named")
    poll(lambda: list_blamed() == {"desk"}, "only the dead voter to be named")
