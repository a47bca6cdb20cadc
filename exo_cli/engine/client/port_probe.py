"""Probe the ports of a node at HOST:PORT. This module imports pydantic, so commands import it lazily.

Only the probes that send requests import pynng.
"""

import os
import socket
import time
from contextlib import closing, suppress
from typing import TypedDict

from exo_cli import __version__
from exo_cli.engine.core.protocol import messages
from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.core.scheduler.link_diagnosis import PathDiagnosis, PathSample
from exo_cli.engine.core.topology import RING_PORTS
from exo_cli.engine.net.addresses import (
    CONTROL_PORT_OFFSET,
    DATA_PORT_OFFSET,
    PUBLISH_PORT_OFFSET,
    is_local_ip,
    split_address,
)
from exo_cli.engine.net.local_network import describe_network_error
from exo_cli.engine.net.path_probe import probe_path

TCP_CONNECT_SECONDS = 3.0
_OFFER_SECONDS = 8.0  # the node first finishes any bandwidth test
_MAX_PATH_PROBES = 5
PORT_HEALTHY = "ok"
PORT_ROLES = ((CONTROL_PORT_OFFSET, "control"), (PUBLISH_PORT_OFFSET, "events"), (DATA_PORT_OFFSET, "data"))
_EMPTY_POLL = messages.PollRequest(after={}, wait_seconds=0.0)
_PROBE_REQUESTS: dict[int, tuple[messages.Message, type]] = {
    CONTROL_PORT_OFFSET: (messages.ControlRequest(method="node"), messages.ControlResponse),
    DATA_PORT_OFFSET: (_EMPTY_POLL, messages.PollResponse),
}


class PortProbe(TypedDict):
    """The result of probing a peer's port or an interface's discovery beacon from this machine."""

    peer: str
    port: int | None
    service: str
    status: str
    round_trip_ms: float | None
    detail: str | None


def probe_node_ports(address: str, secret: Secret) -> list[PortProbe]:
    """Probe a node's three ports and return a result for each. Raises ValueError for an invalid address."""
    host, port = split_address(address)
    items = list[PortProbe]()
    for port_offset, role in PORT_ROLES:
        status, detail, seconds = _probe_tcp(host, port, port_offset)
        if status == PORT_HEALTHY and port_offset in _PROBE_REQUESTS:  # The events port takes no requests.
            status, detail, seconds = _probe_protocol(address, port_offset, secret)
        items.append(
            {
                "peer": address,
                "port": port + port_offset,
                "service": role,
                "status": status,
                "round_trip_ms": None if seconds is None else round(seconds * 1000, 2),
                "detail": detail,
            }
        )
    return items


def probe_packets(address: str) -> PortProbe | None:
    """Test the path to a node for an MTU black hole, loss and low speed. Return None if it is local or unreachable."""
    host, port = split_address(address)
    if host == "localhost" or is_local_ip(host):
        return None
    diagnosis = PathDiagnosis(address)
    last_sample = _probe_until_settled(diagnosis, host, port)
    if last_sample is None or last_sample.error:
        return None
    if diagnosis.fault:
        status = diagnosis.fault.kind.removeprefix("link_")
        detail = diagnosis.fault.detail
    else:
        status = PORT_HEALTHY
        detail = f"{last_sample.handshakes - last_sample.lost} of {last_sample.handshakes} handshakes answered"
    return {
        "peer": address,
        "port": port,
        "service": "packets",
        "status": status,
        "round_trip_ms": None,
        "detail": detail,
    }


def _probe_until_settled(diagnosis: PathDiagnosis, host: str, port: int) -> PathSample | None:
    """Send the probes that `diagnosis` wants right away, until it reaches a verdict. Return the last sample."""
    sample = None
    diagnosis.suspect(time.monotonic())  # This makes a thorough probe due at once.
    for _ in range(_MAX_PATH_PROBES):
        if diagnosis.is_settled:
            break
        # `contact_at` is when the peer was last heard from. The CLI receives no heartbeats, so it passes "never".
        probe = diagnosis.take_due(contact_at=float("-inf"), now=time.monotonic())
        if probe is None:
            break
        sample = probe_path(host, port + probe.port_offset, probe.handshakes)
        diagnosis.record(probe, sample, time.monotonic())
    return sample


def probe_ring_port(address: str, secret: Secret) -> PortProbe:
    """Test whether this machine can reach a node's ring ports, over which the ranks of a split model connect.

    A node opens a ring port only on demand, so ask it to open one for a bandwidth test.
    If the node declines or the request fails, the result keeps its initial status, "off".
    """
    from exo_cli.engine.net.blocking import BlockingRequester, WrongSecretError

    host, _ = split_address(address)
    result: PortProbe = {
        "peer": address,
        "port": RING_PORTS[0],  # This stands for the whole range until the node opens a port.
        "service": "ring",
        "status": "off",
        "round_trip_ms": None,
        "detail": "not tested: the node offered no ring port",
    }
    with suppress(OSError, WrongSecretError, ValueError), closing(BlockingRequester(address, secret)) as requester:

        def request(message: messages.Message, cluster: str = "") -> messages.Envelope:
            payload = requester.request(_encode(message, cluster), _OFFER_SECONDS, data=True)
            return messages.decode_peer_envelope(payload)

        # The response to an empty poll reveals the cluster ID, which the next request carries.
        cluster = request(_EMPTY_POLL).cluster
        offer = request(messages.LinkProbe(bandwidth_host=host), cluster).body
        if isinstance(offer, messages.BandwidthTestOffer):
            status, _detail, rtt_seconds = _probe_tcp(host, offer.port, port_offset=0)
            is_open = status == PORT_HEALTHY
            result["port"] = offer.port
            result["status"] = PORT_HEALTHY if is_open else "blocked"
            result["round_trip_ms"] = None if rtt_seconds is None else round(rtt_seconds * 1000, 2)
            result["detail"] = None if is_open else describe_ring_firewall(host)
    return result


def describe_ring_firewall(host: str) -> str:
    """Name the likely cause of a ring port that does not answer while the node's own ports do."""
    return f"a firewall on {host} probably blocks TCP {RING_PORTS[0]}-{RING_PORTS[-1]}, which split models need"


def _encode(message: messages.Message, cluster: str = "") -> bytes:
    source = f"command-{os.getpid()}"
    return messages.encode_envelope(
        messages.Envelope(cluster=cluster, source=source, version=__version__, body=message)
    )


def diagnose_address(address: str) -> str:
    """Return the reason a TCP connection to a node's control port fails, or "" if it succeeds."""
    try:
        status, detail, _ = _probe_tcp(*split_address(address), CONTROL_PORT_OFFSET)
    except ValueError as error:
        return str(error)
    return "" if status == PORT_HEALTHY else detail or status


def _probe_tcp(host: str, base_port: int, port_offset: int) -> tuple[str, str | None, float | None]:
    """Try a TCP connection to `base_port + port_offset`, and return (status, detail, round-trip seconds)."""
    start = time.monotonic()
    try:
        socket.create_connection((host, base_port + port_offset), timeout=TCP_CONNECT_SECONDS).close()
    except socket.gaierror as error:
        return "unknown host", f"{host}: {error.strerror}", None
    except ConnectionRefusedError:
        return "connection refused", "the host is up, but nothing is listening on this port", None
    except TimeoutError:
        last_port = base_port + 2  # A node listens on three consecutive ports.
        return "blocked", f"timed out: the host is down or firewalled (open TCP {base_port} to {last_port})", None
    except OSError as error:
        return "unreachable", describe_network_error(error), None
    return PORT_HEALTHY, None, time.monotonic() - start


def _probe_protocol(address: str, port_offset: int, secret: Secret) -> tuple[str, str | None, float | None]:
    """Send a harmless request to a node's control or data port, and return (status, detail, round-trip seconds)."""
    from exo_cli.engine.net.blocking import BlockingRequester, WrongSecretError

    message, response_type = _PROBE_REQUESTS[port_offset]
    request = _encode(message)
    is_data_port = port_offset == DATA_PORT_OFFSET
    try:
        with closing(BlockingRequester(address, secret)) as requester:
            response = messages.decode_peer_envelope(requester.request(request, TCP_CONNECT_SECONDS, is_data_port))
            # Time a second request, because the first one includes connecting.
            start = time.monotonic()
            requester.request(request, TCP_CONNECT_SECONDS, is_data_port)
            seconds = time.monotonic() - start
    except WrongSecretError as error:
        return "secret mismatch", str(error), None
    except messages.InvalidMessageError as error:
        status = "version mismatch" if error.reason == "protocol" else "not an exo node"
        return status, str(error), None
    except TimeoutError:
        return "no response", "the port is open but silent: the node may be frozen", None
    except OSError as error:
        return "not an exo node", str(error), None
    body = response.body
    if isinstance(body, messages.ErrorResponse) and body.code == "protocol":
        return "version mismatch", f"{body.reason} (exo {response.version})", None
    if not isinstance(body, response_type):
        return "not an exo node", "unexpected response", None
    return PORT_HEALTHY, f"node {response.source}, exo {response.version}", seconds
