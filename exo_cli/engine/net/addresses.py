"""Address parsing, local address detection and port allocation.

A node uses three consecutive ports, and its address names the first (the base port). Only `reserve_port` leaves a
socket open.
"""

import contextlib
import errno
import ipaddress
import re
import socket
from collections.abc import Iterable

from exo_cli.engine.core.errors import ConflictError, UsageError

CONTROL_PORT_OFFSET, PUBLISH_PORT_OFFSET, DATA_PORT_OFFSET = range(3)  # relative to the base port
PORTS_PER_NODE = 3
MAX_BASE_PORT = 65536 - PORTS_PER_NODE
DEFAULT_BASE_PORTS = (7101, 7104, 7107, *range(7130, 7190, PORTS_PER_NODE))  # runners use 7110-7129

_EXAMPLES = {"--listen": "127.0.0.1:7101", "--peer": "HOST:7101", "--advertise": "HOST"}
# Name resolution raises UnicodeError for labels that are empty or longer than 63 characters.
_HOSTNAME_PATTERN = re.compile(r"(?!.*\.\.)(?!.*[^.]{64})[A-Za-z0-9]([A-Za-z0-9._-]{0,251}[A-Za-z0-9])?\.?")


def split_address(address: str) -> tuple[str, int]:
    """Split `name:port`, `127.0.0.1:port` or `[::1]:port` into host and port.

    Raises:
        ValueError: the address is invalid. Validation is strict because addresses come from other machines.
    """
    host, colon, digits = address.rpartition(":")
    if not (colon and digits.isascii() and digits.isdigit()):
        raise ValueError(f"invalid address (expected host:port): {address!r}")
    if len(digits) > 5 or not 0 < int(digits) <= MAX_BASE_PORT:
        raise ValueError(f"port must be 1 to {MAX_BASE_PORT} (a node uses three consecutive ports): {address!r}")
    is_bracketed = host.startswith("[") and host.endswith("]")
    has_zone_id = "%" in host
    if is_bracketed and not has_zone_id:
        with contextlib.suppress(ValueError):
            return str(ipaddress.IPv6Address(host[1:-1])), int(digits)
    if not _HOSTNAME_PATTERN.fullmatch(host):
        raise ValueError(f"invalid host name or IP address: {host!r}")
    return host, int(digits)


def parse_address_option(address: str, option: str = "--peer") -> tuple[str, int]:
    """Parse the value of an `exo node start` address option into host and port. Raises UsageError."""
    try:
        return split_address(address)
    except ValueError as error:
        raise UsageError(f"{option}: {error}", f"exo node start {option} {_EXAMPLES[option]}") from None


def parse_advertised_address(value: str, port: int) -> str:
    """Parse `--advertise HOST[:PORT]` into an address, defaulting to the listening `port`. Raises UsageError."""
    has_port = value.rpartition(":")[2].isdecimal() and not value.endswith("]")
    return join_address(*parse_address_option(value if has_port else f"{value}:{port}", "--advertise"))


def join_address(host: str, port: int) -> str:
    """Format `host:port`, with brackets around an IPv6 host."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def is_loopback(host: str) -> bool:
    """Return whether an IP address is a loopback address."""
    return ipaddress.ip_address(host).is_loopback


def is_unspecified(host: str) -> bool:
    """Return whether an IP address is the wildcard for all interfaces."""
    return ipaddress.ip_address(host).is_unspecified


def source_ip(remote_ip: str) -> str:
    """Return the local IP on the route to `remote_ip`, or "" for a name or without a route. Sends no packets."""
    family = socket.AF_INET6 if ":" in remote_ip else socket.AF_INET
    with contextlib.suppress(OSError, ValueError), socket.socket(family, socket.SOCK_DGRAM) as probe:
        # Connecting a UDP socket only selects a route, so the port does not matter.
        probe.connect((str(ipaddress.ip_address(remote_ip)), 9))
        ip = str(probe.getsockname()[0])
        return "" if is_unspecified(ip) else ip
    return ""


def default_route_ip() -> str:
    """Return this machine's IP on the default route, else any non-loopback IP, else loopback. Sends no packets."""
    # These addresses are reserved for documentation, so only a default route leads to them.
    if ip := source_ip("192.0.2.1") or source_ip("2001:db8::1"):
        return ip
    import psutil  # only needed without a default route, e.g. on a direct cable link

    for entries in psutil.net_if_addrs().values():
        for entry in entries:
            if entry.family == socket.AF_INET and not is_loopback(entry.address):
                return entry.address
    return "127.0.0.1"


def choose_bind_host(host: str) -> str:
    """Return `host` if it is a local IP address, otherwise the wildcard address.

    Behind NAT or in a container, peers use an address or name that the machine cannot bind.
    """
    wildcard = "::" if ":" in host else "0.0.0.0"
    return host if is_local_ip(host) else wildcard


def is_local_ip(host: str) -> bool:
    """Return whether `host` is an IP address currently assigned to this machine. Always false for names."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with contextlib.suppress(OSError, ValueError), socket.socket(family) as probe:
        ipaddress.ip_address(host)  # raises ValueError for a name, which bind() would resolve
        probe.bind((host, 0))
        return True
    return False


def leads_to_self(address: str, own_address: str) -> bool:
    """Return whether dialing `address` reaches a node that listens on all interfaces at the port of `own_address`."""
    host, _, port = address.rpartition(":")
    return port == own_address.rpartition(":")[2] and is_local_ip(host.strip("[]"))


def peer_requires_tls(host: str, port: int, timeout_seconds: float) -> bool | None:
    """Probe whether a listener speaks TLS, as nodes do. Return None if it is silent. Raises OSError."""
    import ssl  # 20 ms, only needed to diagnose a failed connection

    with socket.create_connection((host, port), timeout=timeout_seconds) as connection:
        # Generate a ClientHello in memory, and send only that.
        incoming = ssl.MemoryBIO()
        outgoing = ssl.MemoryBIO()
        with contextlib.suppress(ssl.SSLWantReadError):
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(incoming, outgoing, server_hostname="exo").do_handshake()
        try:
            connection.sendall(outgoing.read())
            return connection.recv(2) in {b"\x15\x03", b"\x16\x03"}  # TLS alert or handshake record
        except OSError as error:
            return None if isinstance(error, TimeoutError) else False


def find_free_base_port(host: str = "127.0.0.1", candidates: tuple[int, ...] = DEFAULT_BASE_PORTS) -> int:
    """Return the first candidate that starts three free consecutive ports. The ports are not reserved.

    Raises:
        ConflictError: no candidate is free.
    """
    for base_port in candidates:
        if all(_is_port_free(host, base_port + offset) for offset in range(PORTS_PER_NODE)):
            return base_port
    raise ConflictError(
        f"no three consecutive ports are free on {host} ({candidates[0]} to {candidates[-1] + PORTS_PER_NODE - 1})",
        f"exo node start --listen {join_address(host, candidates[-1] + 100)}",
        code="port_in_use",
    )


def _is_port_free(host: str, port: int) -> bool:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.socket(family, socket.SOCK_STREAM) as probe:
        # Ignore the TIME_WAIT sockets of a recently stopped node.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, port))
            probe.listen(1)
        except OSError:
            return False
    return True


def reserve_port(host: str, ports: Iterable[int]) -> socket.socket | None:
    """Reserve the first free TCP port of `ports` against other nodes, or return None if all are in use.

    The reservation is the returned UDP socket, bound to the same port number, and lasts until that is closed. Binding
    the TCP port would not do: it must stay free for the process that will listen on it, and with SO_REUSEADDR several
    nodes could bind it at once.
    """
    for port in ports:
        reservation = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM)
        with contextlib.suppress(OSError):
            reservation.bind((host, port))
            if _is_port_free(host, port):
                return reservation
        reservation.close()
    return None


def check_can_listen(address: str) -> None:
    """Check that a node can bind its ports. Raises ConflictError if one is in use, otherwise UsageError on failure."""
    host, base_port = parse_address_option(address, "--listen")
    for port in range(base_port, base_port + PORTS_PER_NODE):
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind((host, port))
                probe.listen(1)
            except OSError as error:
                if error.errno == errno.EADDRINUSE:
                    raise port_in_use_error(host, port) from None
                raise UsageError(f"cannot listen on {address}: {error.strerror}", "exo node start --help") from None


def port_in_use_error(host: str, port: int) -> ConflictError:
    """Build the error for a port that is in use, naming the owning process if known."""
    holder = port_holder(port)
    return ConflictError(
        f"port {port} is in use" + (f" by {holder}" if holder else ""),
        f"exo node start --listen {join_address(host, port + 100)}",
        code="port_in_use",
        details={"port": port, "holder": holder},
    )


def port_holder(port: int) -> str | None:
    """Return the process listening on a local TCP port as `pid 123 (name)`, or None if unknown."""
    import psutil  # 20 ms, only needed when startup fails

    with contextlib.suppress(psutil.Error, OSError, RuntimeError):  # macOS may fail to list a process's sockets.
        for connection in psutil.net_connections(kind="tcp"):
            address = connection.laddr
            if connection.status == psutil.CONN_LISTEN and address and address.port == port and connection.pid:
                return f"pid {connection.pid} ({psutil.Process(connection.pid).name()})"
    return None
