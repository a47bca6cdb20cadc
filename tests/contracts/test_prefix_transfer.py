"""A prefix that moves between two runners of any engine, and what a failed transfer leaves."""

import random
import signal
import socket
import threading
import zlib
from contextlib import contextmanager, suppress

import psutil
import pytest

from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.inference.llamacpp.rpc.tunnel import close_socket
from exo_cli.engine.runner.protocol import Cancel, Generate, LimitCache, Transfer, Transferred
from tests.contracts.test_prefix_cache import (
    count_cached,
    count_prefilled,
    score,
    send_as,
    set_spare_bytes,
    start,
    tokenize,
)
from tests.e2e.cluster import wait_until
from tests.engine.inference.llamacpp import test_backends
from tests.engine.inference.llamacpp.random_gguf import write_model, write_projector
from tests.engine.inference.llamacpp_env import BACKEND_ENVS
from tests.engine.inference.tiny_models import LAYERS
from tests.engine.runner.child_harness import RunnerProcess
from tests.support.agent_traffic import invent_conversation, invent_text
from tests.support.ports import free_port
from tests.support.tiny_vlms import write_vlm

__all__ = ["start"]
HOST, KEY = "127.0.0.1", Secret(bytes(32)).text
MAX_STEP_TOKENS = 300
"""More than a step adds to a conversation."""
HEADER_TOKENS = len("[assistant](")
"""The checkpoint that moves lies before this header. The source may also have a state from inside it."""


@pytest.fixture(scope="module")
def pair(start):
    with start() as source, start() as target:
        yield source, target


def converse(name, characters=900):
    return invent_conversation(name, invent_text(name, characters), (1, 0), step_characters=40)


def begin(runner, port, **fields):
    defaults = {"transfer_id": f"x-{port}", "key": KEY, "weights": "w", "timeout_seconds": 60, "is_sender": False}
    runner.send(Transfer(address=(HOST, port), **defaults | fields))


def finish(runner):
    return runner.until(lambda report: isinstance(report, Transferred)).result


def transfer(source, target, request, **fields):
    port = free_port()
    begin(target, port)
    begin(source, port, is_sender=True, params=request, **fields)
    finish(target)
    return finish(source)


@contextmanager
def relay(port, fault_at=None, fault=None):
    """Yield a port that leads to `port`, and the bytes sent to it. `fault` replaces the byte at `fault_at`."""
    traffic = bytearray()

    def dial():
        with suppress(ConnectionRefusedError):
            return socket.create_connection((HOST, port))

    def forward(reader, writer, seen):
        with suppress(OSError):
            while data := bytearray(reader.recv(4096)):
                if fault and 0 <= (index := fault_at - len(seen)) < len(data):
                    data[index] = fault(data[index])
                seen += data
                writer.sendall(data)
        close_socket(reader)
        close_socket(writer)

    def serve():
        sender, _ = listener.accept()
        receiver = wait_until(dial, "the receiver")
        threading.Thread(target=forward, args=(receiver, sender, bytearray()), daemon=True).start()
        forward(sender, receiver, traffic)

    with socket.create_server((HOST, 0)) as listener:
        threading.Thread(target=serve, daemon=True).start()
        yield listener.getsockname()[1], traffic


@pytest.mark.parametrize("is_handoff", [False, True])
@pytest.mark.sweep(3)
def test_moved_conversation_has_the_logprobs_of_one_that_stayed(pair, is_handoff):
    source, target = pair
    first, step, turn = converse(f"moved {is_handoff}")
    count_prefilled(source, first)
    result = transfer(source, target, None if is_handoff else step)
    assert result.error_message is None
    assert transfer(source, target, step).tokens == 0, "a prefix moves only once"
    for request in (step, turn):
        assert count_prefilled(target, request) - HEADER_TOKENS <= count_prefilled(source, request) < MAX_STEP_TOKENS
        assert score(target, request) == pytest.approx(score(source, request), abs=1e-4)


@pytest.mark.parametrize("is_handoff", [False, True])
@pytest.mark.sweep(3)
def test_moved_prefix_serves_only_its_account(pair, is_handoff):
    source, target = pair
    first, step, _ = converse(f"account {is_handoff}", 400)
    guest, other = f"guest {is_handoff}", f"other {is_handoff}"
    count_prefilled(source, send_as(guest, first))
    assert transfer(source, target, send_as(other, step)).tokens == 0
    assert transfer(source, target, None if is_handoff else send_as(guest, step)).tokens > 400
    assert count_cached(target, send_as(other, step)) == [0]
    assert count_cached(target, step) < [100], "the owner has only the start of its earlier prompts"
    assert count_cached(target, send_as(guest, step)) > [400]


@pytest.mark.slow
def test_prompt_prefilled_elsewhere_moves_between_busy_runners(pair):
    source, target = pair
    request, *_ = converse("remote")
    expected = score(source, request)
    other = converse("other", 20)[0].model_copy(update={"logit_bias": ((ord("z"), 100),)})
    for runner in pair:
        runner.send(Generate(task_id="t-other", params=other))
        runner.wait_for_tokens(1)
    assert transfer(source, target, request).error_message is None
    for runner in pair:
        runner.send(Cancel(task_id="t-other"))
        assert runner.wait_for_done("t-other").error is None
    assert count_prefilled(target, request) < 30
    assert score(target, request) == pytest.approx(expected, abs=0.02)


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["mlx", "llamacpp"])
def test_prefix_with_an_image_moves_and_serves_only_that_image(engine, tmp_path):
    def ask(color):
        image = test_backends.make_image(color, size=(88, 56))
        return ChatParams(messages=(ChatMessage(role="user", content=invent_text("image", 150), images=(image,)),))

    env = BACKEND_ENVS.get(engine, dict)()
    with RunnerProcess(env=env) as source, RunnerProcess(env=env) as target:
        if engine == "mlx":
            model = write_vlm(tmp_path / "tiny", "qwen3_vl")
        else:
            model = write_model(tmp_path / "m.gguf", context=1024)
            paths = {"projector_path": write_projector(tmp_path / "mmproj.gguf")}
        for runner in (source, target):
            if engine == "mlx":
                runner.make_ready(model=model, layers=LAYERS, context=1024)
            else:
                test_backends.start(runner, model, paths=paths)
            runner.send(LimitCache(spare_bytes=(1 << 30,)))
        count_prefilled(source, ask("red"))
        assert transfer(source, target, ask("red")).error_message is None
        assert count_prefilled(target, ask("red")) <= count_prefilled(source, ask("red")) < 10
        red, blue = score(source, ask("red")), score(source, ask("blue"))
        assert score(target, ask("red")) == pytest.approx(red, abs=1e-4)
        assert score(target, ask("blue")) == pytest.approx(blue, abs=1e-4) != red


def test_other_weights_get_nothing(pair):
    source, target = pair
    request, *_ = converse("weights", 200)
    n_tokens = count_prefilled(source, request)
    assert "different weights" in transfer(source, target, request, weights="w+adapter").error_message
    assert count_prefilled(target, request) > 0.9 * n_tokens


@pytest.mark.slow
def test_quantized_cache_moves_only_to_its_own_type(start, pair):
    first, step, _ = converse("type")
    with start(kv_bits=8) as source, start(kv_bits=8) as target:
        count_prefilled(source, first)
        assert "the caches differ" in transfer(source, pair[1], step).error_message
        assert transfer(source, target, step).tokens > 900
        assert score(target, step) == pytest.approx(score(source, step), abs=1e-4)


@pytest.mark.slow
def test_handoff_stays_within_the_reservation_and_evicts_nothing(start, pair):
    source, _ = pair
    for name in "ABCD":
        count_prefilled(source, converse(name)[0])
    first, step, _ = converse("resident", 300)
    with start() as target:
        set_spare_bytes(target, 0)
        count_prefilled(target, first)
        assert "no room" in transfer(source, target, None).error_message
        count_prefilled(source, first)
        assert count_prefilled(target, step) == count_prefilled(source, step) < MAX_STEP_TOKENS


def test_sender_with_another_key_transfers_nothing(pair):
    source, target = pair
    request, *_ = converse("another key")
    count_prefilled(source, request)
    port = free_port()
    begin(target, port, timeout_seconds=1)
    begin(source, port, is_sender=True, params=request, key=Secret(b"\1" * 32).text, timeout_seconds=1)
    assert finish(source).error_message
    assert finish(target).error_message
    assert count_prefilled(target, request) > 900


def test_traffic_is_ciphertext(pair):
    source, target = pair
    request, *_ = converse("secret")
    count_prefilled(source, request)
    port = free_port()
    with relay(port) as (relay_port, traffic):
        begin(target, port)
        begin(source, relay_port, is_sender=True, params=request)
        assert finish(source).size_bytes > 100_000
        finish(target)
    assert len(zlib.compress(traffic)) > 0.998 * len(traffic) > 100_000
    assert ",".join(map(str, tokenize(source, request)[:8])).encode() not in traffic


@pytest.mark.parametrize(
    ("fault", "side"),
    [
        ("cut", 0),
        ("damage", 0),
        pytest.param("freeze", 0, marks=pytest.mark.slow),
        pytest.param("kill", 1, marks=pytest.mark.slow),
        pytest.param("freeze", 1, marks=pytest.mark.explore),
        pytest.param("kill", 0, marks=pytest.mark.explore),
    ],
)
@pytest.mark.sweep(3)
def test_failed_transfer_costs_only_a_prefill(request, start, pair, fault, side):
    runners = list(pair)
    if fault == "kill":
        runners[side] = start()
        request.addfinalizer(runners[side].close)
    source, target = runners
    victim = runners[side]
    prompt, *_ = converse(f"{side} {fault}")
    expected = score(source, prompt)
    is_over = threading.Event()

    def inject(byte):
        if fault == "damage":
            return byte ^ 1
        if fault != "cut":
            victim.signal(signal.SIGKILL if fault == "kill" else signal.SIGSTOP)
        if fault == "freeze":  # A real cache would not fit in the socket's buffer, so the rest does not arrive.
            is_over.wait(60)
        raise ConnectionError

    port, timeout_seconds = free_port(), 5 if fault == "freeze" else 60
    with relay(port, random.Random(request.node.name).randrange(3000, 100_000), inject) as (relay_port, _):
        begin(target, port, timeout_seconds=timeout_seconds)
        begin(source, relay_port, is_sender=True, params=prompt, timeout_seconds=timeout_seconds)
        assert finish(runners[1 - side]).error_message
        is_over.set()
    if fault == "kill":
        runners.remove(victim)
    else:
        victim.signal(signal.SIGCONT)
        assert finish(victim).error_message
    if target in runners:
        assert count_prefilled(target, prompt) > 900
    for runner in runners:
        assert score(runner, prompt) == pytest.approx(expected, abs=0.02)
        assert psutil.Process(runner.pid).net_connections("tcp") == []
    later, *_ = converse(f"later {side} {fault}", 200)
    count_prefilled(pair[0], later)
    assert transfer(*pair, later).tokens > 200
