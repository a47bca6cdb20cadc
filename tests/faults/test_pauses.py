"""Two machines without a spare: an absence in the middle of an answer is only a pause."""

import signal
import time

import pytest

from exo_cli.engine.core.topology import RING_PORTS
from tests.e2e.cluster import wait_until
from tests.e2e.namespaces import Machine, create_lan, run_ip
from tests.faults import lan
from tests.support.tiers import sample

pytestmark = [pytest.mark.slow, pytest.mark.needs("root"), pytest.mark.model, pytest.mark.timeout(900)]

SPLITS = {
    "tls": ("--strategy", "pipeline", "--nodes", "desk,lap"),
    "tls-from-lap": ("--strategy", "pipeline", "--nodes", "lap,desk"),
    "tcp": ("--strategy", "pipeline", "--nodes", "desk,lap", "--transport", "tcp"),
    "tensor": ("--strategy", "tensor", "--nodes", "desk,lap"),
}
each_split = pytest.mark.parametrize("split", sample(SPLITS, "tls", rest=pytest.mark.explore))


@pytest.fixture
def pair(tmp_path, cache, split):
    with create_lan(tmp_path, "desk", "lap", cache=cache) as (desk, lap):
        lan.form_cluster(desk, lap)
        lan.place_split(desk, *SPLITS[split])
        yield desk, lap


def wait_for_pause(machine: Machine) -> None:
    def is_paused() -> bool:
        return "paused" in machine.exo("runners").ok().out

    lan.wait_for_members(machine)
    wait_until(is_paused, f"a pause on {machine.name}")


@each_split
@pytest.mark.parametrize("extra_seconds", sample([0, 45], 0, rest=pytest.mark.explore))
def test_requests_wait_through_a_dropout_and_nothing_reloads(pair, extra_seconds):
    desk, lap = pair
    runners = lan.list_runners(desk, lap)
    long_chat = (*lan.CHAT, f"Which is the largest of {[*range(60)]}?", "--max-tokens", 1, "-o", "json")
    desk.exo(*long_chat).ok()
    stories = [lan.start_story(machine) for machine in pair]

    lap.set_connected(False)
    for machine in pair:
        wait_for_pause(machine)
    new_chat = desk.spawn(*lan.CHAT, lan.STORY_PROMPT, "--max-tokens", 16)
    desk.exo(*lan.CHAT, "hello", "--timeout", "2s").failed(6, "timed out")
    time.sleep(extra_seconds)
    lap.set_connected(True)

    lan.assert_stories_continue(desk, *stories)
    lan.assert_undisturbed(desk, new_chat.wait().ok().out.rstrip("\n"))
    lan.wait_until_healthy(desk, lap)
    assert lan.list_runners(desk, lap) == runners
    assert desk.exo(*long_chat).ok().item["usage"]["cached_tokens"] > 150


@each_split
def test_request_continues_when_the_machine_that_accepted_it_wakes(pair):
    desk, lap = pair
    story = lan.start_story(lap)

    lap.signal_all(signal.SIGSTOP)
    lap.set_connected(False)
    wait_for_pause(desk)
    lap.set_connected(True)
    lap.signal_all(signal.SIGCONT)

    lan.assert_stories_continue(desk, story)
    lan.wait_until_healthy(desk, lap)


@each_split
@pytest.mark.parametrize("ending", sample(["power-off", "stop"], "power-off", rest=pytest.mark.explore))
def test_only_a_tls_pipeline_keeps_its_weights_while_the_other_machine_restarts(pair, split, ending):
    desk, lap = pair
    runners = lan.list_runners(desk)
    story = lan.start_story(desk)

    if ending == "stop":
        lap.exo("node", "stop").ok()
    else:
        lan.power_off(lap)
    wait_for_pause(desk)
    lan.boot(lap)

    lan.assert_stories_continue(desk, story)
    lan.wait_until_healthy(desk, lap)
    assert (lan.list_runners(desk) == runners) == split.startswith("tls")
    reasons = [event.get("reason") for event in desk.events("NodeTimedOut")]
    assert ("stopped" in reasons) == (ending == "stop")


def reset_ring(machine: Machine) -> None:
    ports = " or ".join(
        f"( {side} >= :{RING_PORTS[0]} and {side} <= :{RING_PORTS[-1]} )" for side in ("sport", "dport")
    )
    killed = run_ip("netns", "exec", machine.namespace, "ss", "--kill", "-Htn", "state", "established", ports)
    assert killed.strip(), "ss --kill needs a kernel with CONFIG_INET_DIAG_DESTROY"


@pytest.mark.parametrize("split", ["tls"])
def test_ring_reconnects_after_a_reset_and_a_new_address(pair):
    desk, lap = pair
    runners = lan.list_runners(desk, lap)
    story = lan.start_story(lap)

    for machine in pair:
        reset_ring(machine)
        lan.wait_for_progress(story)
    lap.set_address(22)

    lan.assert_stories_continue(desk, story)
    lan.wait_until_healthy(desk, lap)
    assert lan.list_runners(desk, lap) == runners
    wait_until(lambda: "10.77.0.2:7101" not in desk.show()["beacon"]["peers"], "the old address to be retired")
    desk.exo("doctor", "network").ok()
    assert "address changed: lap" in desk.exo("replay").ok().out
