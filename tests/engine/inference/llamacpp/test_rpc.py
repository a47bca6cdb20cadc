"""The parts of a llama.cpp split: the RPC server's contract, the tunnel, the tensor cache and the private ports."""

import os
import queue
import random
import socket
import struct
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from subprocess import PIPE

import psutil
import pytest

from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.inference import EngineError, OperationCancelledError, fallbacks
from exo_cli.engine.inference.llamacpp.rpc import client, engine, server
from exo_cli.engine.inference.llamacpp.rpc.client import RpcClient, defer_to_rank
from exo_cli.engine.inference.llamacpp.rpc.server import RpcRelay, ServerDisconnectedError
from exo_cli.engine.inference.llamacpp.rpc.tensor_cache import BLOCK_BYTES, TensorCache, digest_block
from exo_cli.engine.inference.llamacpp.rpc.tunnel import LOOPBACK, Frame, Tunnel, open_tunnel
from exo_cli.engine.inference.llamacpp.socket_folder import SocketFolder
from exo_cli.engine.system import private_ports
from exo_cli.engine.system.node_options import TRUST_LOCAL_USERS_ENV
from exo_cli.engine.system.private_ports import has_private_ports, wrap_command
from exo_cli.engine.system.ring_sockets import Connection
from exo_cli.engine.system.software import llama_rpc
from tests.e2e.cluster import TIMEOUT_SECONDS, wait_until
from tests.engine.inference.llamacpp_env import find_program, require_rpc_env
from tests.support.fake_llama_rpc import (
    DEVICE_COUNT,
    GET_TENSOR,
    GRAPH_COMPUTE,
    HELLO_REQUEST,
    SET_TENSOR,
    RpcConnection,
    write_build,
)
from tests.support.ports import free_port

KEY = Secret(bytes(32))
WEIGHTS = random.Random(0).randbytes(BLOCK_BYTES + 100_000)
linux_only = pytest.mark.skipif(sys.platform != "linux", reason="not run: needs seccomp")


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture(params=["fake", pytest.param("real", marks=[pytest.mark.numerics, pytest.mark.needs("llama-rpc")])])
def program(request, tmp_path):
    if request.param == "real":
        require_rpc_env()
    return llama_rpc.find_rpc_server(write_build(tmp_path) if request.param == "fake" else find_program("llama-server"))


def start_server(stack, program, devices="CPU"):
    """Return the process, and a function that connects to it. As in a runner, it has no port where that is possible."""
    address = free_port()
    argv = [str(program), "--host", LOOPBACK, "--port", str(address), "--threads", "1", "--device", devices]
    if has_private_ports():
        address = stack.enter_context(closing(SocketFolder())).socket_path
        argv = wrap_command(str(address), argv)
    process = stack.enter_context(subprocess.Popen(argv))
    stack.callback(process.kill)

    def connect():
        return stack.enter_context(engine._connect(address))

    def is_up():
        with suppress(ConnectionError, FileNotFoundError), connect():
            return True
        return process.poll() is not None

    wait_until(is_up, "the RPC server")
    return process, connect


@pytest.mark.long
def test_server_stores_tensors_for_one_client_after_another(stack, program):
    _, connect = start_server(stack, program)
    for _ in range(2):
        with connect() as connection:
            rpc = RpcConnection(connection)
            assert (rpc.count_devices(), rpc.echo(WEIGHTS)) == (1, WEIGHTS)


@pytest.mark.long
def test_server_drops_a_client_that_skips_the_handshake_and_lives_on(stack, program):
    _, connect = start_server(stack, program)
    with connect() as connection, suppress(ConnectionResetError):
        connection.sendall(bytes([DEVICE_COUNT]) + bytes(8))
        assert connection.recv(1) == b""
    assert RpcConnection(connect()).count_devices() == 1


@pytest.mark.long
def test_server_exits_if_a_device_is_unknown(stack, program):
    assert start_server(stack, program, devices="CUDA7")[0].returncode == 1


def open_tunnels(stack):
    ring = [f"{LOOPBACK}:{free_port()}" for _ in range(2)]
    with ThreadPoolExecutor() as pool:
        ends = pool.map(lambda rank: open_tunnel(ring, rank, 1, KEY, lambda: False), range(2))
        return [stack.enter_context(closing(end)) for end in ends]


class Split:
    """Both ends of a tunnel to an RPC server, and the failures that each reports."""

    def __init__(self, stack, connect, cache_root):
        self._stack, self.failures = stack, (queue.SimpleQueue(), queue.SimpleQueue())
        first, self.second = open_tunnels(stack)
        self.client = stack.enter_context(closing(RpcClient(first, 1, self.failures[0].put)))
        relay = RpcRelay(self.second, 1, connect, TensorCache(cache_root, "m"), self.failures[1].put)
        self.relay = stack.enter_context(closing(relay))

    def connect(self):
        host, port = self.client.endpoint.split(":")
        return RpcConnection(self._stack.enter_context(socket.create_connection((host, int(port)))))

    def close(self):
        self.client.close()
        self.relay.close()


@pytest.mark.long
def test_only_the_first_load_sends_weights_and_prompts_are_never_stored(stack, program, tmp_path):
    _, connect = start_server(stack, program)
    sent, cache_root = [], tmp_path / "cache"
    for _ in range(2):
        split = Split(stack, connect, cache_root)
        split.connect().socket.close()
        rpc = split.connect()
        assert rpc.echo(WEIGHTS) == WEIGHTS
        split.client.finish_load()
        assert split.relay.loaded.wait(TIMEOUT_SECONDS)
        for activations in (WEIGHTS[::-1], WEIGHTS[1:]):
            assert rpc.echo(activations) == activations
        sent.append(split.client.sent_bytes)
        assert all(failures.empty() for failures in split.failures)
        split.close()
    assert (sent[0] > len(WEIGHTS) - 1024, sent[1]) == (True, 0)
    assert sum(file.stat().st_size for file in cache_root.glob("*/*")) == sent[0]


@pytest.fixture
def fake_server(stack, tmp_path):
    return start_server(stack, llama_rpc.find_rpc_server(write_build(tmp_path)))


@pytest.mark.long
def test_damaged_cache_fails_one_load_and_is_never_used(stack, fake_server, tmp_path):
    def load():
        split = Split(stack, fake_server[1], tmp_path / "cache")
        return split, stack.enter_context(ThreadPoolExecutor(1)).submit(split.connect().echo, WEIGHTS)

    split, echo = load()
    assert echo.result() == WEIGHTS
    split.close()
    os.truncate(next((tmp_path / "cache").glob("*/*")), 10)
    split, echo = load()
    assert "damaged" in str(split.failures[1].get(timeout=TIMEOUT_SECONDS))
    split.close()
    assert isinstance(echo.exception(), ConnectionError)
    assert load()[1].result() == WEIGHTS


@pytest.mark.long
def test_only_the_rank_of_a_dead_server_fails_at_once(stack, fake_server, tmp_path, monkeypatch):
    monkeypatch.setattr(client, "LOSS_GRACE_SECONDS", 0.01)
    split = Split(stack, fake_server[1], tmp_path / "cache")
    rpc = split.connect()
    fake_server[0].kill()
    assert isinstance(split.failures[1].get(timeout=TIMEOUT_SECONDS), ServerDisconnectedError)
    assert split.failures[0].empty()
    split.relay.close()
    assert "rank 0 lost its connection to rank 1" in str(split.failures[0].get(timeout=TIMEOUT_SECONDS))
    with pytest.raises(BlockingIOError):  # llama-server would abort if this closed.
        rpc.socket.recv(1, socket.MSG_DONTWAIT)


@pytest.mark.long
def test_rank_whose_device_is_full_reports_the_failed_load(stack, fake_server, tmp_path):
    split = Split(stack, fake_server[1], tmp_path / "cache")
    for buffer in ("CUDA0", f"RPC0[{split.client.endpoint}0]"):
        defer_to_rank([split.client], EngineError(f"failed to allocate {buffer} buffer of size 1"), lambda: True)
    error = EngineError(f"failed to allocate RPC1[{split.client.endpoint}] buffer of size 2")
    with pytest.raises(OperationCancelledError):
        defer_to_rank([split.client], error, lambda: not split.failures[1].empty())
    failure = split.failures[1].get()
    assert (str(failure), failure.code) == ("failed to allocate a buffer of size 2", "load_failed")


@pytest.mark.long
def test_small_inputs_and_a_reply_each_take_one_frame(stack, fake_server, tmp_path, monkeypatch):
    rpc, payloads, send = Split(stack, fake_server[1], tmp_path / "cache").connect(), [], Tunnel.send
    monkeypatch.setattr(Tunnel, "send", lambda end, kind, data: (payloads.append(data), send(end, kind, data)))
    tensors = [bytes([index]) * 296 for index in range(5)]
    for tensor in tensors:
        rpc.send(SET_TENSOR, tensor + bytes(8) + b"input")
    assert rpc.call(GET_TENSOR, tensors[-1]) == b"input"
    assert len(payloads) == 2


@pytest.mark.long
def test_only_one_batch_queues_up_and_decode_waits_for_nothing(stack, fake_server, tmp_path, monkeypatch):
    split, senders, send = Split(stack, fake_server[1], tmp_path / "cache"), [], Tunnel.send
    rpc = split.connect()
    monkeypatch.setattr(Tunnel, "send", lambda end, *frame: (senders.append(end), send(end, *frame)))
    tensor = bytes(296)
    for n_batches, expected_frames in ((4, ">><><><><"), (1, ">><")):
        senders.clear()
        for _ in range(n_batches):
            rpc.send(SET_TENSOR, tensor + bytes(8) + b"input")
            rpc.send(GRAPH_COMPUTE)
        assert rpc.call(GET_TENSOR, tensor) == b"input"
        assert "".join("<" if end is split.second else ">" for end in senders) == expected_frames


@pytest.mark.long
@pytest.mark.parametrize(
    ("row", "is_compressed"), [(bytes(8000) + b"\x00\xfc" * 96, True), (WEIGHTS[:8192], False)], ids=["mask", "states"]
)
def test_only_attention_masks_are_compressed(stack, fake_server, tmp_path, monkeypatch, row, is_compressed):
    split, frames, send = Split(stack, fake_server[1], tmp_path / "cache"), [], Tunnel.send
    rpc = split.connect()
    split.client.finish_load()
    monkeypatch.setattr(Tunnel, "send", lambda end, kind, data: (frames.append((end, data)), send(end, kind, data)))
    batch = 128 * row
    assert rpc.echo(batch) == batch
    sent_bytes = sum(len(data) for end, data in frames if end is not split.second)
    assert sent_bytes / len(batch) == pytest.approx(0 if is_compressed else 1, abs=0.01)


@pytest.mark.long
def test_rank_fails_once_rank0_is_gone(stack, fake_server, tmp_path, monkeypatch):
    monkeypatch.setattr(server, "LOSS_GRACE_SECONDS", 0.01)
    split = Split(stack, fake_server[1], tmp_path / "cache")
    split.client.close()
    assert "rank 1 lost its connection to rank 0" in str(split.failures[1].get(timeout=TIMEOUT_SECONDS))


@pytest.mark.parametrize("position", [0, 1, 4, 5, -1, None])
def test_tunnel_hides_its_frames_and_rejects_altered_or_repeated_ones(stack, position):
    pairs = [[stack.enter_context(end) for end in socket.socketpair()] for _ in range(2)]
    sender, receiver = (
        stack.enter_context(closing(Tunnel(Connection(pair[0], KEY), is_rank0=pair is pairs[0]))) for pair in pairs
    )
    sender.send(Frame.DATA, b"the prompt")
    frame = bytearray(pairs[0][1].recv(100))
    assert b"prompt" not in frame
    if position is None:
        pairs[1][1].sendall(frame)
        assert receiver.receive() == (Frame.DATA, b"the prompt")
    else:
        frame[position] ^= 2
    pairs[1][1].sendall(frame)
    with pytest.raises(ConnectionError, match="altered"):
        receiver.receive()


def test_tunnel_needs_the_key_and_then_closes_its_port(stack):
    ring = [f"{LOOPBACK}:{free_port()}" for _ in range(2)]
    with ThreadPoolExecutor(1) as pool:
        waiting, address = pool.submit(open_tunnel, ring, 1, 1, KEY, lambda: False), (LOOPBACK, int(ring[1][10:]))

        def is_refused():
            with suppress(ConnectionRefusedError), socket.create_connection(address) as plain:
                with pytest.raises((ConnectionError, OverflowError, MemoryError)):
                    RpcConnection(plain)
                return True
            return False

        wait_until(is_refused, "the listener")
        attempts = iter([False, False, True])
        with pytest.raises(EngineError, match=r"no authenticated connection to rank 1.*different keys"):
            open_tunnel(ring, 0, 1, Secret(b"\1" * 32), lambda: next(attempts))
        stack.enter_context(closing(open_tunnel(ring, 0, 1, KEY, lambda: False)))
        stack.enter_context(closing(waiting.result()))
    assert not is_refused()


def store_blocks(cache, *blocks):
    for block in blocks:
        cache.store(digest_block(block), block)
    return cache


def count_blocks(root, model_id):
    with closing(TensorCache(root, model_id)) as cache:
        return len(cache.list_digests())


def test_cache_evicts_the_oldest_idle_model_and_stays_within_its_limit(tmp_path):
    busy = store_blocks(TensorCache(tmp_path, "busy", 30), b"a" * 10)
    for model_id in ("old", "recent"):
        store_blocks(TensorCache(tmp_path, model_id, 30), model_id[0].encode() * 10).close()
    for age, folder in enumerate(sorted(tmp_path.iterdir(), key=lambda each: next(each.iterdir()).read_bytes())):
        os.utime(folder, (age, age))
    store_blocks(TensorCache(tmp_path, "new", 30), b"n" * 10).close()
    busy.close()
    assert [count_blocks(tmp_path, name) for name in ("busy", "old", "recent", "new")] == [1, 0, 1, 1]
    assert not fallbacks.list_fallbacks()


def test_full_cache_makes_room_for_the_layers_of_a_new_split(tmp_path):
    store_blocks(TensorCache(tmp_path, "m", 20), b"a" * 10, b"b" * 10).close()
    cache = store_blocks(TensorCache(tmp_path, "m", 20), b"c" * 10)
    assert cache.read(digest_block(b"b" * 10)) == b"b" * 10
    cache.close()
    assert [file.read_bytes() for file in tmp_path.glob("*/*")] == [b"b" * 10]
    [fallback] = fallbacks.list_fallbacks()
    assert (fallback.kind, fallback.cause) == ("tensor_cache", f"cannot use {tmp_path}: it is full")


def test_unusable_cache_folder_is_reported_and_stores_nothing(tmp_path):
    (tmp_path / "file").touch()
    with closing(store_blocks(TensorCache(tmp_path / "file", "m"), b"a")) as cache:
        assert cache.list_digests() == []
    [fallback] = fallbacks.list_fallbacks()
    assert "Not a directory" in fallback.cause


@pytest.mark.long
@linux_only
def test_server_has_no_port(stack, program):
    process, connect = start_server(stack, program)
    assert RpcConnection(connect()).count_devices() == 1
    assert psutil.Process(process.pid).net_connections("inet") == []


@pytest.mark.long
@linux_only
@pytest.mark.parametrize("arguments", ["AF_INET", "AF_INET6", "AF_INET, SOCK_DGRAM"])
def test_server_that_listens_in_another_way_fails(stack, arguments):
    path = stack.enter_context(closing(SocketFolder())).socket_path
    argv = wrap_command(str(path), [sys.executable, "-I", "-S", "-c", f"from socket import *; socket({arguments})"])
    assert "Address family not supported" in subprocess.run(argv, capture_output=True, text=True, check=False).stderr


@pytest.mark.long
@linux_only
def test_rank0_admits_only_its_own_processes(stack, fake_server, tmp_path):
    """The stranger is an orphan, and so no descendant of this process."""
    split = Split(stack, fake_server[1], tmp_path / "cache")
    script = f"""
import os, socket, sys
if os.fork():
    os._exit(0)
sys.stdin.read(1)
connection = socket.create_connection(("{LOOPBACK}", {split.client.endpoint.split(":")[1]}), {TIMEOUT_SECONDS})
try:
    connection.sendall({HELLO_REQUEST!r})
    print(connection.recv(8))
except ConnectionError:
    print(b"")
"""
    with subprocess.Popen([sys.executable, "-I", "-S", "-c", script], stdin=PIPE, stdout=PIPE, text=True) as stranger:
        stranger.wait()
        assert stranger.communicate("!")[0] == "b''\n"
    assert split.connect().count_devices() == 1


@linux_only
def test_reset_connection_is_not_taken_for_its_successor_at_the_same_address(stack):
    listener, address = stack.enter_context(socket.create_server((LOOPBACK, 0))), (LOOPBACK, free_port())
    with socket.create_connection(listener.getsockname(), source_address=address) as stranger:
        stranger.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    stack.enter_context(socket.create_connection(listener.getsockname(), source_address=address))
    accepted = [stack.enter_context(listener.accept()[0]) for _ in range(2)]
    assert [client._is_own_connection(connection) for connection in accepted] == [False, True]


def test_open_ports_need_the_opt_in(monkeypatch, tmp_path):
    monkeypatch.setattr(private_ports, "_LAUNCHER", ("false",))
    for module in (llama_rpc, engine):
        monkeypatch.setattr(module, "has_private_ports", has_private_ports.__wrapped__)
    with pytest.raises(EngineError, match="--trust-local-users"):
        engine.require_protection()
    monkeypatch.setenv(TRUST_LOCAL_USERS_ENV, "1")
    engine.require_protection()
    for trusts in (False, True):
        facts = llama_rpc.probe_rpc(write_build(tmp_path), trusts_local_users=trusts)
        assert (facts.build, facts.commit, facts.is_exposed) == ("b13520", "3c585b3", not trusts)
    (tmp_path / "rpc-server").unlink()
    assert llama_rpc.probe_rpc(tmp_path / "llama-server", trusts_local_users=True) is None
