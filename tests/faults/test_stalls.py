"""Runners that stop making progress, on real nodes with default options. tests/e2e/test_watchdog.py stops one."""

import time
from contextlib import contextmanager

import pytest

from exo_cli.engine.core.topology import RING_PORTS
from tests.e2e import host_faults, link_faults
from tests.e2e.cluster import UNLIMITED_TOKENS, filter_alive, wait_until
from tests.e2e.namespaces import Machine, create_lan, run_ip
from tests.engine.inference.llamacpp_env import require_llamacpp_env
from tests.faults import lan
from tests.faults.diagnosis import DIAGNOSIS_SECONDS, RECOVERY_SECONDS

pytestmark = [pytest.mark.slow, pytest.mark.model, pytest.mark.needs("root"), pytest.mark.timeout(900)]

SILENCE_SECONDS = 30
"""Long enough for a node to report a real stall."""


@pytest.fixture
def pair(tmp_path, cache):
    with create_lan(tmp_path, "desk", "lap", cache=cache) as machines:
        for machine in machines:
            machine.environment |= require_llamacpp_env()
            machine.sees_cgroups = True
        lan.form_cluster(*machines)
        yield machines


def list_stalls(machine: Machine) -> list[str]:
    faults = machine.call("status")["item"]["faults"]
    return [fault["what"] for fault in faults if fault.get("kind") == "runner_stalled"]


def wait_for_stall(machine: Machine) -> str:
    [stall] = wait_until(lambda: list_stalls(machine), "a stall", DIAGNOSIS_SECONDS)
    return stall


@contextmanager
def black_holed_ring(machine: Machine):
    nft, ports = ("netns", "exec", machine.namespace, "nft"), f"{RING_PORTS[0]}-{RING_PORTS[-1]}"
    rules = f"tcp sport {ports} drop; tcp dport {ports} drop;"
    run_ip(*nft, f"table inet hole {{ chain input {{ type filter hook input priority 0; {rules} }}; }}")
    try:
        yield
    finally:
        run_ip(*nft, "delete table inet hole")


def test_pipeline_names_its_silent_ring_and_resumes_without_a_restart(pair):
    desk, lap = pair
    lan.place_split(desk, "--strategy", "pipeline")
    runners = lan.list_runners(desk, lap)
    story = lan.start_story(desk)

    with black_holed_ring(lap):
        stall = wait_for_stall(lap)
        assert all(word in stall for word in ("desk", "lap", "ring connection"))
        wait_until(lambda: "has stalled" in story.err, "a notice", DIAGNOSIS_SECONDS)
        assert list_stalls(desk) == [stall]

    lan.assert_stories_continue(desk, story)
    assert lan.list_runners(desk, lap) == runners
    wait_until(lambda: not list_stalls(desk), "the end of the condition")


@pytest.mark.explore
def test_ring_that_cannot_redial_restarts(pair):
    desk, lap = pair
    lan.place_split(desk, "--strategy", "tensor")
    runners = lan.list_runners(desk, lap)
    story = lan.start_story(desk)

    with black_holed_ring(lap):
        assert "ring connection" in wait_for_stall(desk)
        wait_until(lambda: filter_alive(runners) != runners, "a restart", DIAGNOSIS_SECONDS)

    lan.wait_for_progress(story)


def test_frozen_runner_is_named_and_replaced(pair):
    desk, lap = pair
    desk.exo(
        "place", "smollm2", "--engine", "llamacpp", "--nodes", "lap", "--context", 512, seconds=RECOVERY_SECONDS
    ).ok()
    [runner] = lan.list_runners(lap)

    with host_faults.frozen([runner.pid]):
        stall = wait_for_stall(desk)
        assert "on lap has stalled" in stall
        assert "frozen" in stall
        lan.assert_answers(desk)


@pytest.mark.explore
def test_slow_link_and_pause_are_no_stall(pair):
    desk, lap = pair
    lan.place_split(desk, "--strategy", "pipeline")
    runners = lan.list_runners(desk, lap)

    with link_faults.throttle(desk):
        story = lan.spawn_story(desk)
        time.sleep(SILENCE_SECONDS)
    lan.wait_for_progress(story)
    lap.set_connected(False)
    time.sleep(SILENCE_SECONDS)
    lap.set_connected(True)

    lan.wait_for_progress(story)
    assert lan.list_runners(desk, lap) == runners
    assert "runner_stalled" not in [event["condition"]["kind"] for event in desk.events("ConditionRaised")]


@pytest.mark.explore
def test_answer_survives_five_dropouts(pair, script):
    desk, lap = pair
    desk.place("smollm2", script("rate 5", 'repeat forever token "w{n} "'), nodes=["lap"])
    chat = desk.spawn(*lan.CHAT, "Count.", *UNLIMITED_TOKENS)

    for _ in range(5):
        chat.wait_for_output(f"w{len(chat.out.split()) + 10} ", RECOVERY_SECONDS)
        n_notices = chat.err.count("waiting for")
        lap.set_connected(False)
        wait_until(lambda n_notices=n_notices: chat.err.count("waiting for") > n_notices, "a notice")
        lap.set_connected(True)

    words = lan.wait_for_progress(chat).split()[:-1]
    assert words == [f"w{n}" for n in range(len(words))]
