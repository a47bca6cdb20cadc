"""Bandwidth tests over loopback."""

import pytest
import trio

from exo_cli.engine.net.bandwidth import BandwidthServer, measure_bandwidth

HOST, PORTS = "127.0.0.1", range(7290, 7300)


async def test_an_offer_admits_one_connection(nursery):
    offer = await BandwidthServer(nursery, PORTS).offer(HOST)
    assert await measure_bandwidth(HOST, offer) > 0
    assert await measure_bandwidth(HOST, offer) is None


async def test_wrong_token_is_rejected_and_frees_the_server(nursery):
    server = BandwidthServer(nursery, PORTS)
    offer = await server.offer(HOST)
    with pytest.raises(trio.BrokenResourceError):
        await measure_bandwidth(HOST, offer.model_copy(update={"token": "x" * len(offer.token)}))
    assert (await server.offer(HOST)).token != offer.token


async def test_unused_offer_blocks_others_until_it_expires(nursery, autojump_clock):
    server = BandwidthServer(nursery, PORTS)
    assert await server.offer(HOST)
    offered_at = trio.current_time()
    assert await server.offer(HOST)  # the retest of a blocked port must get an offer
    assert trio.current_time() - offered_at >= 3


async def test_no_offer_without_a_free_port(nursery):
    assert await BandwidthServer(nursery, ()).offer(HOST) is None
