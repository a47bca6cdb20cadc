"""The TLS channels and the direct all-reduce, with one thread per rank on loopback."""

import select
import socket
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress

import mlx.core as mx
import numpy as np
import pynng
import pytest

from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.mlx.parallel.channels import TlsChannel, split_ring_address
from exo_cli.engine.inference.mlx.parallel.tensor_channel import TensorChannel
from exo_cli.engine.net.nng import count_rejections
from exo_cli.engine.net.ring_link import RingLink
from exo_cli.engine.system import ring_sockets
from tests.e2e.cluster import wait_until
from tests.support.ports import free_port
from tests.support.tiers import sample_first

SECRET = Secret(bytes(range(32)))
KEY = SECRET.derive_ring_key("i-1")


@pytest.fixture
def own():
    with ExitStack() as stack:
        yield lambda resource: stack.enter_context(closing(resource))


def make_addresses(size):
    return [f"127.0.0.1:{free_port()}" for _ in range(size)]


def on_all_ranks(size, function):
    with ThreadPoolExecutor(size) as pool:
        return list(pool.map(function, range(size)))


def connect_tls(size, own):
    addresses = make_addresses(size)
    channels = on_all_ranks(size, lambda rank: TlsChannel(addresses, rank, KEY))
    return channels, [own(channel._link) for channel in channels]


def prepare_sum(all_reduce, buffer, repeats=1):
    from exo_kernels.runtime.thread_pool import ThreadPool

    pool, rounds = ThreadPool(), all_reduce.plan(buffer) * repeats
    return lambda: pool.run(*rounds) or all_reduce.finish()


def connect_all_reduce(addresses):
    pytest.importorskip("llvmlite")
    from exo_cli.engine.inference.mlx.cpu import all_reduce

    barrier, votes = threading.Barrier(len(addresses)), []

    def all_agree(vote):
        votes.append(vote)
        barrier.wait(60)
        return all(votes)

    return on_all_ranks(len(addresses), lambda rank: all_reduce.connect_all_reduce(addresses, rank, KEY, all_agree))


@pytest.mark.parametrize("dtype", [mx.float32, mx.float16, mx.bfloat16], ids=str)
def test_tls_carries_strided_arrays_exactly(dtype, own):
    (first, last), _ = connect_tls(2, own)
    hidden = mx.random.normal((2, 3, 8), key=mx.random.key(0)).astype(dtype)[:, -1:]
    first.send([mx.array([7, -1]), hidden], blocking=True)
    assert last.receive((2,), mx.int32).tolist() == [7, -1]
    assert mx.array_equal(last.receive(hidden.shape, dtype), hidden)


@pytest.mark.long
def test_last_rank_sends_large_replies_before_rank_0_reads(own):
    _, (first, last) = connect_tls(2, own)
    replies = [bytes([index]) * (8 << 20) for index in range(4)]
    for reply in replies:
        last.send(reply)
    assert all(bytes(first.receive()) == reply for reply in replies)


def test_one_vote_against_reaches_every_tls_rank(own):
    channels, _ = connect_tls(3, own)
    outcomes = on_all_ranks(3, lambda rank: [channels[rank].all_agree(rank != against) for against in range(4)])
    assert outcomes == [[False, False, False, True]] * 3


def test_rank_is_not_connected_until_the_whole_ring_is(own, monkeypatch):
    addresses, wait_connected = make_addresses(4), RingLink.wait_connected
    ends = list(map(split_ring_address, addresses))
    keys = [KEY.derive_hop_key([port for _, port in ends], rank) for rank in range(4)]
    previous, _ = (own(RingLink(*ends[rank : rank + 2], keys[rank : rank + 2], 1)) for rank in (0, 2))

    interrupted = []

    def give_up_on_last_rank(link, seconds):
        wait_connected(own(link), seconds)
        wait_until(lambda: previous._outgoing.pipes, "the connection")
        interrupted.append(True)

    monkeypatch.setattr(RingLink, "wait_connected", give_up_on_last_rank)
    with pytest.raises(EngineError, match="rank 1 cannot join"):
        TlsChannel(addresses, 1, KEY, lambda: bool(interrupted))


@pytest.mark.parametrize("key", [None, Secret(bytes(32)), SECRET.derive_ring_key("i-2")])
def test_host_without_the_key_cannot_take_the_place_of_a_rank(key, own):
    addresses = [("127.0.0.1", free_port()) for _ in range(3)]
    first = own(RingLink(addresses[0], addresses[1], (KEY, KEY), 1))
    if key is None:
        own(pynng.Pair0()).dial(f"tcp://127.0.0.1:{addresses[0][1]}", block=False)
    else:
        own(RingLink(addresses[2], addresses[0], (key, key), 1))
    wait_until(lambda: count_rejections(first._incoming).total(), "a rejected connection")
    assert not first._incoming.pipes
    second = own(RingLink(addresses[1], addresses[0], (KEY, KEY), 1))
    for link in (first, second):
        link.wait_connected(60)
    second.send(b"activations")
    assert first.receive() == b"activations"


def test_redial_that_reaches_the_wrong_rank_is_rejected(own):
    _, links = connect_tls(3, own)
    links[0]._url, links[0]._REDIAL_SECONDS = links[1]._url, -1.0  # as if two hosts had swapped addresses
    wait_until(lambda: count_rejections(links[2]._incoming).total(), "a rejected connection")
    links[1].send(b"from rank 1")
    assert links[2].receive() == b"from rank 1"


@pytest.mark.long
def test_messages_arrive_once_and_in_order_across_resets(own):
    _, links = connect_tls(2, own)

    def run(rank):
        if rank:
            return [bytes(links[1].receive())[:1] for _ in range(40)]
        for number in range(40):
            links[0].send(bytes([number]) * 100_000)
            for pipe in links[0]._outgoing.pipes if number % 13 == 0 else ():
                with suppress(pynng.NoEntry):  # pynng lists a closed pipe until its callback has run.
                    pipe.close()
        return None

    assert on_all_ranks(2, run)[1] == [bytes([number]) for number in range(40)]


def test_wait_for_a_lost_rank_ends_when_interrupted_or_overdue(own, monkeypatch):
    addresses, interrupted = [("127.0.0.1", free_port()) for _ in range(2)], [True]
    link = own(RingLink(*addresses, (KEY, KEY), 1, lambda: interrupted[0]))
    with pytest.raises(ConnectionError, match="told to leave"):
        link.receive()
    interrupted[0] = False
    monkeypatch.setattr(RingLink, "_GIVE_UP_SECONDS", 0.1)
    with pytest.raises(ConnectionError, match=f"{addresses[1][1]} has not answered"):
        link.send(b"activations")


@pytest.mark.parametrize(("size", "floats"), sample_first([(2, 8), (2, 4 << 20), (3, 2048), (4, 2048)]))
def test_all_reduce_gives_every_rank_the_bits_of_numpy(size, floats, own):
    ranks = [own(each) for each in connect_all_reduce(make_addresses(size))]
    buffers = np.random.default_rng(0).standard_normal((size, floats), np.float32)
    expected = buffers.sum(axis=0)
    sums = list(map(prepare_sum, ranks, buffers))
    on_all_ranks(size, lambda rank: sums[rank]())
    assert (buffers == expected).all()


def connect_tensor_channels(size, own):
    addresses = make_addresses(size)
    return list(map(own, on_all_ranks(size, lambda rank: TensorChannel(addresses, rank, KEY))))


@pytest.mark.parametrize(("size", "floats"), sample_first([(2, 2 << 20), (3, 8), (3, 100_001)]))
def test_encrypted_all_reduce_gives_every_rank_the_same_sum(size, floats, own):
    channels, vectors = connect_tensor_channels(size, own), np.random.default_rng(0).random((size, floats), np.float32)
    sums = np.zeros_like(vectors)
    on_all_ranks(size, lambda rank: channels[rank].plan_all_reduce(vectors[rank], sums[rank])())
    assert (sums == sums[0]).all()
    assert np.allclose(sums[0], vectors.sum(axis=0), rtol=1e-6)
    assert on_all_ranks(size, lambda rank: channels[rank].all_agree(rank > 0)) == [False] * size


def test_tensor_channel_hides_arrays_and_rejects_a_repeated_message(own):
    first, last = connect_tensor_channels(2, own)
    array = mx.zeros(64, mx.int32)
    first.send([array], blocking=True)
    select.select([last.incoming], [], [], 30)
    on_the_wire = last.incoming.recv(1024, socket.MSG_PEEK)
    assert (len(on_the_wire), bytes(8) in on_the_wire) == (256 + 16, False)
    assert last.receive((64,), mx.int32).tolist() == array.tolist()
    first.outgoing.send(on_the_wire)
    with pytest.raises(ConnectionError, match="altered, repeated or out of order"):
        last.receive((64,), mx.int32)


def prepare_sealed_sum(channel, buffer, repeats=1):
    pytest.importorskip("llvmlite")
    from exo_cli.engine.inference.mlx.cpu import all_reduce

    if (library := all_reduce.load_openssl()) is None:
        pytest.skip("this Python does not export OpenSSL")
    return prepare_sum(all_reduce.create_sealed_all_reduce(channel, library), buffer, repeats)


@pytest.mark.parametrize("size", sample_first([2, 3]))
def test_native_cipher_sends_the_messages_of_the_channel(size, own):
    channels, vectors = connect_tensor_channels(size, own), np.random.default_rng(0).random((size, 2048), np.float32)
    sums = np.zeros_like(vectors)
    steps = [prepare_sealed_sum(channels[0], sums[0])]
    steps += [channels[rank].plan_all_reduce(vectors[rank], sums[rank]) for rank in range(1, size)]
    for _ in range(2):
        sums[0] = vectors[0]
        on_all_ranks(size, lambda rank: steps[rank]())
        assert (sums == vectors.sum(axis=0)).all()
        assert on_all_ranks(size, lambda rank: channels[rank].all_agree(True)) == [True] * size


def test_native_program_sends_nothing_after_a_corrupt_message(own):
    """The other ranks would accept sums that were computed from it, and rank 0 would sample from them."""
    first, last = connect_tensor_channels(2, own)
    last.outgoing.send(bytes(32 + 16))
    with pytest.raises(OSError, match="Bad message"):
        prepare_sealed_sum(first, np.zeros(8, np.float32), repeats=3)()
    first.close()
    last.incoming.settimeout(30)
    assert len(b"".join(iter(lambda: last.incoming.recv(1024), b""))) == 32 + 16


def test_encrypted_all_reduce_fails_when_a_rank_exits(own):
    first, last = connect_tensor_channels(2, own)
    last.close()
    with pytest.raises(OSError, match=r"closed|reset|pipe"):
        first.all_agree(True)


def test_tensor_rank_with_another_key_is_refused_and_the_right_one_still_joins(own):
    addresses = make_addresses(2)
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(TensorChannel, addresses, 1, KEY)
        attempts = iter(range(5))
        with pytest.raises(EngineError, match="no authenticated connection to the next rank"):
            TensorChannel(addresses, 0, SECRET.derive_ring_key("i-2"), lambda: next(attempts, None) is None)
        assert not waiting.done()
        own(TensorChannel(addresses, 0, KEY))
        own(waiting.result())


def test_tensor_rank_refuses_a_peer_without_the_key(own):
    listener, context = own(ring_sockets.listen(("127.0.0.1", 0))), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode, done = False, ssl.CERT_NONE, threading.Event()
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(ring_sockets.connect_neighbors, listener, ("", 0), 1, 2, (KEY, KEY), done.is_set)
        with pytest.raises(ssl.SSLError, match="handshake failure"):
            own(context.wrap_socket(socket.create_connection(listener.getsockname(), 30)))
        done.set()
        assert isinstance(waiting.exception(), TimeoutError)


def test_all_reduce_fails_when_a_rank_exits(own):
    first, last = map(own, connect_all_reduce(make_addresses(2)))
    last.close()
    buffer = np.zeros(8, np.float32)
    with pytest.raises(ConnectionError):
        prepare_sum(first, buffer)()


def test_all_ranks_do_without_the_all_reduce_if_one_port_is_taken(own):
    taken = own(socket.create_server(("127.0.0.1", 0))).getsockname()[1]
    assert connect_all_reduce([f"127.0.0.1:{taken}", *make_addresses(1)]) == [None, None]
