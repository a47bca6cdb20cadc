"""Two machines without a spare, in network namespaces (needs root): an absence in mid-answer is only a pause."""

import json
import signal
import time

import pytest

from exo_cli.engine.system.home.cluster_files import generate_secret, write_secret
from tests.accept.home_network import CHAT, CONTEXT_TOKENS, FREEZE_SECONDS, RECOVERY_SECONDS, boot, health, power_off
from tests.e2e.cluster import wait_until
from tests.e2e.namespaces import Machine, create_lan
from tests.support.tiny_architectures import write_tiny_model

NEEDS = ("root",)

pytestmark = pytest.mark.model

STORY = (*CHAT, "Write a long story about a lighthouse.", "--max-tokens", 120)


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    root = tmp_path_factory.mktemp("lan")
    with create_lan(root, "desk", "lap", cache=root / "cache", forks=True) as machines:
        secret = generate_secret()
        for machine in machines:
            write_secret(machine.paths.secret, secret)
            boot(machine)
        wait_until(lambda: len(machines[1].nodes()) == 2, "two members", 60)
        yield machines


def delete_all(machine: Machine) -> None:
    for instance_id in machine.call("state")["item"]["instances"]:
        machine.exo("delete", instance_id, seconds=60).ok()


def place(pair: list[Machine], *options: object) -> str:
    """Replace any placement, and return the uninterrupted answer to a prompt that is not cached."""
    delete_all(pair[0])
    pair[0].exo("place", "smollm2", "--context", CONTEXT_TOKENS, *options, seconds=RECOVERY_SECONDS).ok()
    return pair[0].exo(*STORY, seconds=RECOVERY_SECONDS).ok().out


def list_pids(*machines: Machine) -> list[int]:
    return sorted(process.pid for machine in machines for process in machine.runner_processes())


def start_story(machine: Machine):
    chat = machine.spawn(*STORY)
    chat.wait_for_output(" ", 60)
    return chat


def wait_until_healthy(pair: list[Machine]) -> None:
    wait_until(lambda: all(len(each.nodes()) == 2 and health(each) == "ok" for each in pair), "both nodes", 90)


@pytest.fixture(scope="module", params=["tls-master", "tls-follower", "tcp-master"])
def answer(pair, request):
    """The answer of a split model whose rank 0 is on the master or on the follower."""
    transport, role = request.param.split("-")
    names = [machine.name for machine in sorted(pair, key=lambda each: each.show()["master"] != (role == "master"))]
    return place(pair, "--transport", transport, "--min-nodes", 2, "--nodes", ",".join(names))


@pytest.mark.parametrize(("seconds", "client"), [(15, 0), (15, 1), (60, 0), (60, 1)])
def test_dropout(pair, answer, record_metric, seconds, client):
    pids, chat = list_pids(*pair), start_story(pair[client])
    pair[1].set_connected(False)
    time.sleep(seconds)
    assert chat.process.poll() is None
    pair[1].set_connected(True)
    started_at = time.monotonic()
    assert chat.wait(RECOVERY_SECONDS).ok().out == answer
    record_metric(f"rest of the answer after a {seconds} s dropout", f"{time.monotonic() - started_at:.1f} s")
    wait_until_healthy(pair)
    assert list_pids(*pair) == pids


def test_sleep_of_the_machine_that_asked(pair, answer):
    lap = pair[1]
    chat = start_story(lap)
    lap.signal_all(signal.SIGSTOP)
    lap.set_connected(False)
    time.sleep(FREEZE_SECONDS)
    lap.set_connected(True)
    lap.signal_all(signal.SIGCONT)
    assert chat.wait(RECOVERY_SECONDS).ok().out == answer
    wait_until_healthy(pair)


def test_request_during_a_dropout(pair, answer):
    pids = list_pids(*pair)
    pair[1].set_connected(False)
    chats = [machine.spawn(*STORY) for machine in pair]
    time.sleep(13)
    pair[0].exo(*STORY, "--timeout", "2s").failed(6, "timed out")
    pair[1].set_connected(True)
    for chat in chats:
        assert chat.wait(RECOVERY_SECONDS).ok().out == answer
    wait_until_healthy(pair)
    assert pair[0].exo(*STORY, seconds=RECOVERY_SECONDS).ok().out == answer
    assert list_pids(*pair) == pids


@pytest.mark.parametrize("how", ["power-off", "stop"])
def test_survivor_keeps_its_weights_while_the_other_machine_restarts(pair, answer, how, request):
    desk, lap = pair
    pids, chat = list_pids(desk), start_story(desk)
    if how == "stop":
        lap.exo("node", "stop").ok()
    else:
        power_off(lap)
    time.sleep(15)
    boot(lap)
    assert chat.wait(RECOVERY_SECONDS).ok().out == answer
    assert (list_pids(desk) == pids) == ("tls" in request.node.name)
    wait_until_healthy(pair)
    assert how != "stop" or '"reason": "stopped"' in json.dumps(desk.records(), default=dict)


def test_dropout_under_tensor_parallelism(pair, tmp_path):
    desk, lap = pair
    delete_all(desk)
    model = write_tiny_model(tmp_path / "tiny", "qwen3_moe")
    desk.exo("place", model, "--strategy", "tensor", "--min-nodes", 2, seconds=RECOVERY_SECONDS).ok()
    request = ("chat", "hi", "--no-place", "--temperature", 0, "--max-tokens", 400)
    expected, pids = desk.exo(*request, seconds=RECOVERY_SECONDS).ok().out, list_pids(*pair)
    chat = desk.spawn(*request)
    wait_until(lambda: chat.out, "the first token", 60)
    lap.set_connected(False)
    time.sleep(15)
    assert chat.process.poll() is None
    lap.set_connected(True)
    assert chat.wait(RECOVERY_SECONDS).ok().out == expected
    wait_until_healthy(pair)
    assert list_pids(*pair) == pids


def test_master_that_drops_out_does_not_take_the_model(pair):
    host, master = sorted(pair, key=lambda machine: machine.show()["master"])
    expected = place(pair, "--nodes", f"{host.name},{master.name}")
    pids = list_pids(host)
    master.set_connected(False)
    time.sleep(25)
    master.set_connected(True)
    wait_until_healthy(pair)
    assert master.exo(*STORY, seconds=RECOVERY_SECONDS).ok().out == expected
    wait_until(lambda: list_pids(*pair) == pids, "the original runner alone", 30)
