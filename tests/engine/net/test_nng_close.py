"""Closed endpoints outlive the nng threads that may still use them."""

import socket
from collections.abc import Callable

import pynng
import pytest

from exo_cli.engine.net import nng, nng_patches


@pytest.mark.skipif(
    nng_patches._load_refcount_api("dialer") is None, reason="the workaround does not apply to this nng build"
)
def test_connecting_dialer_is_closed_at_once_and_freed_later(monkeypatch: pytest.MonkeyPatch) -> None:
    releases: list[Callable[[], None]] = []
    monkeypatch.setattr(nng_patches, "_call_later", lambda _seconds, callback: releases.append(callback))
    with socket.create_server(("127.0.0.1", 0)) as silent_peer:
        sock = pynng.Req0()
        dialer = sock.dial(f"tcp://127.0.0.1:{silent_peer.getsockname()[1]}", block=False)
        nng.ReqRepSocket(sock).close()
        (release,) = releases
        try:
            assert not sock.dialers
            with nng._stats_snapshot() as root:
                assert pynng.lib.nng_stat_find_dialer(root, dialer.dialer)
        finally:
            release()
    with nng._stats_snapshot() as root:
        assert not pynng.lib.nng_stat_find_dialer(root, dialer.dialer)
    with pytest.raises(pynng.Closed):
        sock.new_context()
