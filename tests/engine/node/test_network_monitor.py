"""The choice of the advertised address, and sleep detection."""

import pytest

from exo_cli.engine.core.consensus.effects import Now
from exo_cli.engine.node import network_monitor
from tests.support.builders import wall_time

OLD, NEW, VPN, BRIDGE, LOOPBACK = "10.0.0.2", "10.0.0.22", "100.64.0.1", "172.17.0.1", "127.0.0.1"


@pytest.mark.parametrize(
    ("current", "is_assigned", "is_isolated", "peer_route", "default_route", "expected"),
    [
        pytest.param(OLD, False, False, NEW, VPN, NEW, id="new lease"),
        pytest.param(OLD, True, False, NEW, NEW, OLD, id="second interface"),
        pytest.param(OLD, True, True, OLD, VPN, OLD, id="VPN while the peers sleep"),
        pytest.param(OLD, False, True, "", LOOPBACK, OLD, id="offline"),
        pytest.param(OLD, False, True, "", "2001:db8::2", OLD, id="IPv6 before the IPv4 lease"),
        pytest.param(LOOPBACK, True, False, "", NEW, NEW, id="started before the network"),
        pytest.param(BRIDGE, True, True, NEW, NEW, NEW, id="fell back to a container bridge"),
    ],
)
def test_choose_host(monkeypatch, current, is_assigned, is_isolated, peer_route, default_route, expected):
    monkeypatch.setattr(network_monitor, "is_local_ip", lambda _ip: is_assigned)
    monkeypatch.setattr(network_monitor, "source_ip", {"10.0.0.1": peer_route}.get)
    monkeypatch.setattr(network_monitor, "default_host", lambda: default_route)
    assert network_monitor.choose_host(current, ["10.0.0.1:7101"], is_isolated=is_isolated) == expected


@pytest.mark.parametrize(
    ("monotonic", "wall", "expected"), [(1, 1, False), (1, 600, True), (1, -600, False), (30, 30, True)]
)
def test_sleep_is_detected_on_either_clock(monotonic, wall, expected):
    assert network_monitor.has_slept(Now(0, wall_time(0)), Now(monotonic, wall_time(wall))) == expected
