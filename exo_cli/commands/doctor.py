"""`exo doctor`: diagnostic checks for this machine, its node and the network."""

import fcntl
import os
import re
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from exo_cli import __version__
from exo_cli.api import Client, ExoError, FailedError, HeadersOption, Host, OutputOption, UsageError, call_model_rpc
from exo_cli.cmdutil.check_result import FAILED, OK, WARNING, CheckResult
from exo_cli.cmdutil.link_conditions import confirm_link_conditions
from exo_cli.config.settings import get_settings
from exo_cli.engine.client.version_check import require_same_version
from exo_cli.engine.core.hints import Hint, quote
from exo_cli.engine.core.lib.units import format_bytes, format_count
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.net.local_network import PRIVACY_NOTE, PRIVACY_SETTING, find_restricted_terminal
from exo_cli.engine.system.software.installation import upgrade_command
from exo_cli.engine.system.waits import waiting_for
from exo_cli.ui import views
from exo_cli.ui.table import Role

if TYPE_CHECKING:
    from exo_cli.engine.client.port_probe import PortProbe


def _column(header: str, key: str, role: Role | None = None) -> views.Column:
    return views.Column(header, views.field_formatter(key), role=role)


CHECK_RESULT = views.Kind(
    "Finding",
    "finding",
    "check",
    (
        _column("CHECK", "check"),
        _column("STATUS", "status", Role.STATUS),
        _column("DETAIL", "detail", Role.MESSAGE),
        _column("REMEDY", "remedy", Role.VERBATIM),
    ),
)


def run_check(name: str, check_fn: Callable[[], Iterable[CheckResult]]) -> Iterator[CheckResult]:
    """Yield a check's results. An ExoError becomes a failed result, so that the remaining checks still run."""
    try:
        with waiting_for(f"the {name} check"):
            yield from check_fn()
    except ExoError as error:
        yield error_result(name, error)


def error_result(check: str, error: ExoError, status: str = FAILED) -> CheckResult:
    """Convert an error to a check result, with its message on one line and its first hint as the remedy."""
    return CheckResult(check, status, re.sub(r"\n\s*", "; ", error.message), next(iter(error.hints), None))


DEFAULT_NODE_PORT = 7101
MAX_CONCURRENT_PROBES = 16
_FAILED_LINK_STATUS = {"broken": "unreachable", "one-way": "blocked"} | {
    state: state for state in ("blocked", "mtu", "lossy", "slow")
}


PORT_PROBE = views.Kind(
    "PortProbe",
    "peer",
    "peer",
    (
        _column("PEER", "peer"),
        _column("PORT", "port"),
        _column("SERVICE", "service"),
        _column("STATUS", "status", Role.STATUS),
        _column("MS", "round_trip_ms"),
        _column("DETAIL", "detail", Role.MESSAGE),
    ),
)


def network(
    ctx: typer.Context,
    peer: Annotated[
        list[str] | None,
        typer.Argument(metavar="HOST[:PORT]", help="Node addresses to check.", show_default="all known nodes"),
    ] = None,
    output: OutputOption = None,
    headers: HeadersOption = True,
) -> None:
    """Check connectivity to each port of the other nodes, on every link.

    Includes the ring ports of split models, full-size packets, packet loss, and the failed links of other nodes. Also
    tests multicast discovery by checking that this machine receives its own beacon.
    """
    from exo_cli.engine.system.home.cluster_files import read_secret

    host = Host.of(ctx)
    if peer:
        local_link_addresses: list[str] = []
        failed_links: list[PortProbe] = []
        addresses = [_parse_peer_address(address) for address in peer]
    else:
        local_link_addresses, failed_links = _inspect_links(host)
        addresses = known_node_addresses(host)
    addresses = _filter_valid_addresses([*addresses, *local_link_addresses])
    items = [
        *probe_peers(host, addresses, with_ring=True),
        *failed_links,
        *_probe_multicast(read_secret(host.paths.secret) is not None),
    ]
    host.show_list(PORT_PROBE, {"items": items})
    if not addresses:
        host.console.info("no known peers; check one with: exo doctor network HOST:PORT")

    if failures := [item for item in items if item["status"] not in {OK, "off"}]:
        raise FailedError(_describe_network_failures(failures), "exo doctor network -o wide", code="network")


def _describe_network_failures(failures: Sequence[PortProbe]) -> str:
    """Name each distinct failure, then add a line of detail for each firewall, link or packet problem."""
    summaries = dict.fromkeys(f"{item['peer']}: {item['status']}" for item in failures)
    detail_lines = dict.fromkeys(
        f"\n  {item['detail']}"
        for item in failures
        if item["status"] == "blocked" or item["service"] in {"link", "packets"}
    )
    return "network checks failed: " + ", ".join(summaries) + "".join(detail_lines)


@waiting_for("the peers to answer")
def probe_peers(host: Host, addresses: list[str], *, with_ring: bool = False) -> list[PortProbe]:
    """Probe the ports of each node, with nodes in parallel. Raises ExoError if the secret is unreadable.

    `with_ring` also tests what a split model needs: a port for its ring of ranks, and the path's MTU and packet loss.
    """
    from exo_cli.engine.client.port_probe import probe_node_ports, probe_packets, probe_ring_port
    from exo_cli.engine.system.home.cluster_files import load_node_secret

    secret = load_node_secret(host.paths)

    def probe(address: str) -> list[PortProbe]:
        items = probe_node_ports(address, secret)
        if not with_ring:
            return items
        _control_port, _events_port, data_port = items
        # The node opens a ring port only when asked through its data port.
        ring = probe_ring_port(address, secret) if data_port["status"] == OK else None
        packets = probe_packets(address)
        return items + [item for item in (ring, packets) if item]

    with ThreadPoolExecutor(MAX_CONCURRENT_PROBES) as pool:
        return [item for results in pool.map(probe, addresses) for item in results]


def _inspect_links(host: Host) -> tuple[list[str], list[PortProbe]]:
    """Read the cluster's links from the node. Return the addresses to probe, and a result row for each known failure.

    The addresses are those of links that start at this node. Links from other nodes cannot be probed from here, so
    their failures are taken from the cluster state. Both lists are empty if the node does not respond.
    """
    try:
        with host.connect() as client:
            link_faults = confirm_link_conditions(host, client)  # the faults that persist after a short wait
            node_id = client.hello.get("node_id")
            links = host.follow(client.stream(rpc.topology()))["items"]
    except ExoError:
        return [], []

    addresses_to_probe = list[str]()
    failure_rows = list(map(_link_fault_row, link_faults))
    # In a link fault, `peer_id` is the link's source node and `id` is its sink node.
    reported_links = {(fault.get("peer_id"), fault["id"]) for fault in link_faults}
    for link in links:
        if link["source"] == node_id:
            if link["state"] not in {"unreachable", "unmeasured"}:
                addresses_to_probe.append(link["address"])
            continue
        if (link["source"], link["sink"]) in reported_links:  # Its fault already has a row.
            continue
        if link["state"] in _FAILED_LINK_STATUS and _is_valid_address(link["address"]):
            failure_rows.append(_failed_link_row(link))
    return addresses_to_probe, failure_rows


def _failed_link_row(link: rpc.Link) -> PortProbe:
    """Convert another node's failed link to a row of `exo doctor network`."""
    from exo_cli.engine.client.port_probe import describe_ring_firewall
    from exo_cli.engine.core.topology import RING_PORTS

    is_ring_port = link["state"] == "blocked"  # The link is up, but the ports for split models are blocked.
    sink = link["sink_name"]
    reason = describe_ring_firewall(sink) if is_ring_port else f"check the link and the firewall on {sink}"
    return {
        "peer": link["address"],
        "port": RING_PORTS[0] if is_ring_port else int(link["address"].rpartition(":")[2]),
        "service": "ring" if is_ring_port else "control",
        "status": _FAILED_LINK_STATUS[link["state"]],
        "round_trip_ms": None,
        "detail": f"from {link['source_name']}: {reason}",
    }


def _link_fault_row(fault: rpc.Fault) -> PortProbe:
    """Convert a link fault from the cluster status to a row of `exo doctor network`."""
    return {
        "peer": fault.get("host", fault["id"]),
        "port": None,
        "service": "link",
        "status": fault.get("kind", "").removeprefix("link_"),
        "round_trip_ms": None,
        "detail": f"{fault['what']}; {fault.get('advice')}",
    }


def _parse_peer_address(text: str) -> str:
    """Normalize HOST[:PORT], adding the default node port if it is missing. Raises UsageError."""
    from exo_cli.engine.net.addresses import join_address, split_address

    # Try the text as HOST:PORT, then as a bare host, then as a bare IPv6 address.
    for address in (text, f"{text}:{DEFAULT_NODE_PORT}", f"[{text}]:{DEFAULT_NODE_PORT}"):
        with suppress(ValueError):
            return join_address(*split_address(address))
    raise UsageError(f"invalid address {text!a}: expected HOST or HOST:PORT", "exo doctor network 192.168.1.5:7101")


def known_node_addresses(host: Host) -> list[str]:
    """Return the node addresses known to the local node, or those in the peers file if it is unreachable."""
    from exo_cli.engine.system.home.known_peers import read_peers

    try:
        with host.connect() as client:
            local_node = client.call(rpc.node())["item"]
            members = client.call(rpc.nodes())["items"]
    except ExoError:
        local_node = None
    if not local_node or "on_demand" in client.hello:  # Such a node has no peers.
        return _filter_valid_addresses(read_peers(host.paths.peers).addresses.values())
    first_addresses = [member["addresses"][0] for member in members if member["addresses"]]
    beacon = local_node.get("beacon")
    discovered = beacon["peers"] if beacon else []
    not_connected = [*local_node["peer_errors"].keys(), *local_node["uncontacted_seeds"]]
    return _filter_valid_addresses([local_node["listen"], *first_addresses, *not_connected, *discovered])


def _is_valid_address(address: str | None) -> bool:
    return bool(_filter_valid_addresses([address]))


def _filter_valid_addresses(addresses: Iterable[str | None]) -> list[str]:
    """Drop duplicate and malformed addresses; those reported by peers are untrusted."""
    from exo_cli.engine.net.addresses import split_address

    valid = list[str]()
    for address in dict.fromkeys(address for address in addresses if address):
        with suppress(ValueError):
            split_address(address)
            valid.append(address)
    return valid


@waiting_for("multicast discovery")
def _probe_multicast(has_secret: bool) -> list[PortProbe]:
    """Check that each interface receives its own discovery beacon, and return one item per interface."""
    import trio

    from exo_cli.engine.net.interfaces import list_interfaces
    from exo_cli.engine.net.multicast import BEACON_PORT, Beacon, check_multicast_echo

    async def probe() -> dict[str, str]:
        beacon = await Beacon.open()
        try:
            return await check_multicast_echo(list_interfaces(), beacon)
        finally:
            beacon.close()

    def build_item(peer: str, status: str, detail: str | None) -> PortProbe:
        return {
            "peer": peer,
            "port": BEACON_PORT,
            "service": "beacon",
            "round_trip_ms": None,
            "status": status,
            "detail": detail,
        }

    if not has_secret:
        return [build_item("beacon", "off", "no cluster secret")]
    try:
        errors = trio.run(probe)
    except OSError as error:
        return [build_item("beacon", "off", f"UDP {BEACON_PORT}: {error.strerror}")]
    return [build_item(name, "no multicast" if error else OK, error or None) for name, error in errors.items()]


LOW_BYTES, CRITICAL_BYTES = 5 << 30, 1 << 30
_SCRIPT_HEAD_BYTES = 4096


def check_executables(environment: Mapping[str, str]) -> Iterator[CheckResult]:
    """Check that the first `exo` on PATH is exo-cli, and report any others with that name."""
    directories = dict.fromkeys(Path(entry) for entry in environment.get("PATH", "").split(os.pathsep) if entry)
    candidates = [directory / "exo" for directory in directories]
    executables = [file for file in candidates if os.access(file, os.X_OK) and file.is_file()]
    own_exo = Path(sys.executable).with_name("exo")
    if not executables:
        yield CheckResult(
            "program",
            WARNING,
            f"exo is not on PATH; this one is {own_exo}",
            f"export PATH={quote(str(own_exo.parent))}:$PATH",
        )
        return
    for index, file in enumerate(executables):
        is_exo_cli = _is_exo_cli(file)
        is_current = file.resolve() == own_exo.resolve()  # uv and pipx put a symlink on PATH.
        if is_current:
            description = f"exo-cli {__version__}"
        elif is_exo_cli:
            description = "another exo-cli"
        else:
            description = "another program"
        is_first_on_path = index == 0
        if is_first_on_path and is_exo_cli:
            yield CheckResult("program", OK, f"exo is {file}, {description}")
        elif is_first_on_path:
            yield CheckResult("program", FAILED, f"exo is {file}, {description}", f"alias exo={quote(str(own_exo))}")
        elif file.resolve() != executables[0].resolve():  # Another path to the first program is harmless.
            yield CheckResult("program", WARNING, f"{file}, {description}, comes later on PATH", "type -a exo")


def check_manual() -> Iterator[CheckResult]:
    """Say how to reach the manual pages if `man` does not find them, as after an isolated installation."""
    directory = Path(sysconfig.get_path("data"), "share/man")
    man = shutil.which("man")
    if man is None or not (directory / "man1/exo.1").is_file():
        return
    with suppress(OSError, subprocess.TimeoutExpired):
        lookup = subprocess.run([man, "-w", "exo"], capture_output=True, timeout=5, check=False)
        if lookup.returncode != 0:
            detail = "exo help shows the manual pages, but man does not find them"
            yield CheckResult("manual", OK, detail, "exo help --install")


def _is_exo_cli(file: Path) -> bool:
    """Return whether an executable is exo-cli's launcher script, which imports `exo_cli` near its start."""
    try:
        with file.open("rb") as stream:
            return b"exo_cli" in stream.read(_SCRIPT_HEAD_BYTES)
    except OSError:
        return False


def check_memory() -> Iterator[CheckResult]:
    """Report available memory, with a warning if it is low."""
    from exo_cli.engine.system.machine.resources import memory_bytes

    total, available = memory_bytes()
    detail = f"{format_bytes(available)} of {format_bytes(total)} free"
    is_low = available < CRITICAL_BYTES
    yield CheckResult("memory", WARNING if is_low else OK, detail, "exo models fit" if is_low else None)


def check_other_programs(host: Host) -> Iterator[CheckResult]:
    """On a Mac, where idle programs fill the RAM, warn if a better model would fit without them."""
    from exo_cli.engine.system.machine.macos_memory import pressure_level

    if (pressure := pressure_level()) is None:
        return
    with suppress(ExoError):  # The node's own check reports why it does not answer.
        if note := call_model_rpc(host, rpc.recommend_models(purpose="chat")).get("note"):
            yield CheckResult("memory", WARNING, f"{note} (memory pressure here: {pressure})", "exo models fit")


def check_disk(host: Host) -> Iterator[CheckResult]:
    """Check that the model and event log directories are writable and have free space."""
    from exo_cli.engine.store.locations import list_download_locations, model_locations
    from exo_cli.engine.system.hardware import free_disk_bytes

    # `is_writable` marks exo's own model directories, whatever their actual permissions are.
    own_locations = [location for location in model_locations(host.paths.models, os.environ) if location.is_writable]
    usable_locations = list_download_locations(own_locations)
    download_root = usable_locations[0].root
    for location in own_locations:
        if location not in usable_locations:
            detail = f"{location.root} in EXO_MODELS_DIRS is missing or read-only, so downloads go to {download_root}"
            yield CheckResult("disk", WARNING, detail, f"ls -ld {quote(str(location.root))}")
    for name, directory in (("models", download_root), ("log", host.paths.log)):
        # The directory may not exist yet, so check the permissions of its nearest existing ancestor.
        existing = next(path for path in (directory, *directory.parents) if path.exists())
        free_bytes = free_disk_bytes(directory)
        detail = f"{format_bytes(free_bytes)} free for the {name} in {directory}"
        if not os.access(existing, os.W_OK | os.X_OK):
            yield CheckResult(
                "disk", FAILED, f"cannot write the {name} to {existing}", f"ls -ld {quote(str(existing))}"
            )
        elif free_bytes >= LOW_BYTES:
            yield CheckResult("disk", OK, detail)
        else:
            status = FAILED if free_bytes < CRITICAL_BYTES else WARNING
            remedy = "exo ls --cache" if name == "models" else f"df -h {quote(str(existing))}"
            yield CheckResult("disk", status, detail, remedy)


def check_models(host: Host) -> Iterator[CheckResult]:
    """Report models that may be corrupt."""
    from exo_cli.engine.store.inventory import scan_models
    from exo_cli.engine.store.locations import model_locations

    writable = [location for location in model_locations(host.paths.models, os.environ) if location.is_writable]
    for model in scan_models(writable):
        if model.warning:
            yield CheckResult("models", WARNING, f"{model.name} {model.warning}", "exo models import PATH NEW_NAME")


def check_ports(*, node_running: bool) -> Iterator[CheckResult]:
    """Check that the ports for a new node and for split models are free. Raises ConflictError if a node has none."""
    from exo_cli.engine.core.errors import ConflictError
    from exo_cli.engine.core.topology import RING_PORTS
    from exo_cli.engine.net.addresses import PORTS_PER_NODE, find_free_base_port

    if not node_running:
        base_port = find_free_base_port()
        yield CheckResult("ports", OK, f"a node would use ports {base_port} to {base_port + PORTS_PER_NODE - 1}")
    # Look for PORTS_PER_NODE consecutive free ports that all lie within RING_PORTS.
    n_base_ports = len(RING_PORTS) - PORTS_PER_NODE + 1
    base_ports = tuple(RING_PORTS[:n_base_ports])
    try:
        find_free_base_port(candidates=base_ports)
    except ConflictError:
        detail = f"ports {RING_PORTS[0]} to {RING_PORTS[-1]} are in use; sharded models need free ports in this range"
        yield CheckResult("ports", FAILED, detail, "exo runners")


def check_locks(host: Host, *, node_responds: bool) -> Iterator[CheckResult]:
    """Detect a hung process that holds the node lock, or a stale control socket."""
    socket = host.paths.control_socket
    if node_responds:
        yield CheckResult("socket", OK, str(socket))
        return
    if (pid := _find_lock_holder(host.paths.lock)) is not None:
        from exo_cli.engine.client.endpoint import kill_hint

        yield CheckResult("lock", FAILED, f"pid {pid} holds {host.paths.lock} and is not responding", kill_hint(pid))
    elif socket.exists():
        yield CheckResult("socket", WARNING, f"{socket} was left by a node that was killed", "exo node start --detach")


def check_orphaned_runners(host: Host) -> Iterator[CheckResult]:
    """Report runner processes that outlived the local node. Skipped while a node runs, since it reports them itself."""
    from exo_cli.engine.system.runner_processes import list_marked_processes, read_home_id

    if _find_lock_holder(host.paths.lock) is None:
        for orphan in list_marked_processes(read_home_id(host.paths)):
            detail = f"{orphan} of runner {orphan.runner_id} has outlived its node"
            yield CheckResult("runners", FAILED, detail, f"kill -9 {orphan.process.pid}")


def _find_lock_holder(lock: Path) -> int | None:
    """Return the PID of the process holding a lock file, or None if it is not locked."""
    with suppress(OSError), lock.open("rb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:  # The file is locked, and contains the holder's PID.
            text = file.read(32).strip()
            return int(text) if text.isdigit() else None
    return None


def _check_cluster(host: Host, client: Client) -> Iterator[CheckResult]:
    """Run the checks that ask the node. If it has another version, report only that."""
    try:
        require_same_version(client.endpoint, client.hello)
    except ExoError as error:
        yield error_result("node", error, FAILED)
        return
    yield from run_check("node", partial(check_node, client))
    yield from run_check("network", partial(check_local_network, client))
    yield from run_check("rdma", partial(check_rdma, host, client))
    yield from run_check("versions", partial(check_versions, client))
    yield from run_check("faults", partial(check_cluster_health, client))
    yield from run_check("runners", partial(check_fallbacks, client))


def check_node(client: Client) -> Iterator[CheckResult]:
    """Check the connected node's connection to the master and fault injection."""
    node = client.call(rpc.node())["item"]
    hello = client.hello
    yield CheckResult("node", OK, f"{node['node_id']} ({node['name']}) is running, pid {hello.get('pid')}")
    if node.get("phase") == "seeking":  # looking for a master
        attempts = "; ".join(f"{address}: {reason}" for address, reason in node["peer_errors"].items())
        yield CheckResult(
            "node", FAILED, f"no master found yet ({attempts or 'no peer responded'})", "exo doctor network"
        )
    if node.get("chaos"):
        yield CheckResult(
            "node", WARNING, f"--chaos {node['chaos']} is on: messages are dropped or delayed", "exo node restart"
        )


def check_local_network(client: Client) -> Iterator[CheckResult]:
    """Report if macOS's Local Network privacy blocks the node's LAN traffic.

    This command is usually exempt from that block. So the check fails if the command can reach an address that the node
    cannot, and only warns otherwise.
    """
    warning = client.call(rpc.node())["item"].get("isolation_warning") or ""
    peer_errors = warning.split("; ")  # A peer that the node failed to reach appears as `ADDRESS: reason`.
    blocked_addresses = [error.partition(": ")[0] for error in peer_errors if PRIVACY_NOTE in error]
    if not blocked_addresses:
        return
    from exo_cli.engine.client.port_probe import diagnose_address

    addresses = _filter_valid_addresses(blocked_addresses)
    reachable = next((address for address in addresses if diagnose_address(address) == ""), None)  # "" means no error
    terminal = find_restricted_terminal() or "the terminal that started the node"
    evidence = f"{reachable} is reachable from here, but the node" if reachable else "the node"
    yield CheckResult(
        "network",
        FAILED if reachable else WARNING,
        f"{evidence} gets 'No route to host': {PRIVACY_NOTE}. In {PRIVACY_SETTING}, allow {terminal}, or Python for a "
        "service. Or stop the node and start it from Apple's Terminal, or run it as a launchd daemon",
        "exo node stop; exo node service uninstall && exo node service install --system",
    )


def check_versions(client: Client) -> Iterator[CheckResult]:
    """Check that all nodes run the same exo version and build."""
    nodes = client.call(rpc.nodes())["items"]
    versions = {str(member["version"]) for member in nodes}
    if len(versions) > 1:
        listing = ", ".join(f"{member['name']} {member['version']}" for member in nodes)
        yield CheckResult("versions", FAILED, f"version mismatch: {listing}", upgrade_command())
    elif len({member.get("build") for member in nodes}) > 1:
        listing = ", ".join(f"{member['name']} {member.get('build')}" for member in nodes)
        yield CheckResult("versions", WARNING, f"different builds of one version: {listing}", upgrade_command())
    else:
        yield CheckResult("versions", OK, f"{format_count(len(nodes), 'node')}, exo {', '.join(versions)}")


def check_cluster_health(client: Client) -> Iterator[CheckResult]:
    """Report the broken links and the faults in the cluster status. A pending operation also counts as a fault."""
    summary = client.call(rpc.status())["item"]
    for link in summary.get("broken_links") or ():
        if link["fallback"]:  # A broken link without a fallback address is among the faults below.
            yield CheckResult("network", WARNING, f"{link['id']} {link['what']}", "exo cluster topology --measure")
    faults = summary.get("faults") or ()
    for fault in faults:
        # A broken node, link or runner has a `kind`. A pending operation, such as a starting instance, has none.
        is_component_broken = "kind" in fault
        status = FAILED if fault.get("fatal") or is_component_broken else WARNING
        remedy = Hint(fault.get("remedy", "exo runners why"), fault.get("advice", ""))
        yield CheckResult("cluster", status, views.format_fault(fault), remedy)
    if not faults:
        yield CheckResult("cluster", OK, "no pending operations")


def check_fallbacks(client: Client) -> Iterator[CheckResult]:
    """Warn about each runner that serves in a degraded mode, such as without its GPU or without batching."""
    for runner in client.call(rpc.runners())["items"]:
        for fallback in runner.get("fallbacks", ()):
            yield CheckResult("runners", WARNING, views.format_fallback(fallback), fallback["remedy"])


def check_peers(host: Host) -> Iterator[CheckResult]:
    """Check that the known nodes are reachable from this machine. Skip client nodes, which may be offline."""
    from exo_cli.engine.system.home.known_peers import read_peers

    known_peers = read_peers(host.paths.peers)
    client_addresses = {known_peers.addresses.get(node_id) for node_id in known_peers.clients}
    addresses = [address for address in known_node_addresses(host) if address not in client_addresses]
    if not addresses:
        return
    failures = [item for item in probe_peers(host, addresses) if item["status"] != OK]
    for peer, status in dict.fromkeys((item["peer"], item["status"]) for item in failures):
        yield CheckResult("network", FAILED, f"{peer}: {status}", f"exo doctor network {peer}")
    if not failures:
        yield CheckResult("network", OK, f"{', '.join(addresses)} reachable")


app = typer.Typer(rich_markup_mode=None, add_completion=False, invoke_without_command=True)
app.command()(network)


@app.callback()
def doctor(
    ctx: typer.Context,
    report: Annotated[
        str | None,
        typer.Option(metavar="FILE", help="Write a redacted bug report for the cluster; - writes to stdout."),
    ] = None,
    self_test: Annotated[
        bool, typer.Option("--self-test", help="Check inference on every node and link with tiny generated models.")
    ] = False,
    output: OutputOption = None,
    headers: HeadersOption = True,
) -> None:
    """Diagnose problems with this machine and the cluster.

    Checks the exo executables on PATH, engines, GPUs, memory, disk, ports, locks, the local node and its peers, and
    suggests fixes. Exits with 1 if any check fails.

    A report has the versions, hardware, plans, incidents and logs of every reachable node, and exo replay opens it.
    Names, addresses, paths and secrets are scrubbed, and prompts and responses are left out. Nothing is uploaded.

    The self-test compares the results of each node and GPU with a CPU's, and its speed with mlx-lm. It takes a few
    minutes and downloads nothing. Its output has no host names, addresses, paths or secrets.
    """
    host = Host.of(ctx)
    if ctx.invoked_subcommand is not None:
        if report is not None:
            raise UsageError(f"--report cannot be used with {ctx.invoked_subcommand}", "exo doctor --report FILE")
        if self_test:
            raise UsageError(f"--self-test cannot be used with {ctx.invoked_subcommand}", "exo doctor --self-test")
        return
    if self_test:
        from exo_cli.cmdutil.self_test import run_self_test

        if report is not None:
            raise UsageError("--report cannot be used with --self-test", "exo doctor --self-test -o json > FILE")
        run_self_test(host)
        return

    results = list(_run_all_checks(host))
    if (error := get_settings(ctx).load_error) is not None:
        results.insert(0, error_result("config", error, FAILED))
    if report is not None:
        from exo_cli.cmdutil.bug_report import write_report

        write_report(host, report, results)
        return
    host.show_list(CHECK_RESULT, {"items": [asdict(result) for result in results]})
    if failures := [result for result in results if result.status == FAILED]:
        hints = dict.fromkeys(result.remedy for result in failures if result.remedy)
        names = ", ".join(dict.fromkeys(result.check for result in failures))
        raise FailedError(f"checks failed: {names}", *hints, code="unwell")


def check_rdma(host: Host, client: Client) -> Iterator[CheckResult]:
    """Check this machine's Thunderbolt ports and the RDMA mesh, if the node was started with --rdma."""
    from exo_cli.engine.core.rdma import JACCL_BACKEND, explain_incomplete_mesh
    from exo_cli.engine.core.topology import NodeFacts
    from exo_cli.engine.system.hardware import probe_backends
    from exo_cli.engine.system.machine.thunderbolt import detect_rdma

    local_node = client.call(rpc.node())["item"]
    if "rdma_devices" not in local_node:  # The node was started without --rdma.
        return
    rdma = detect_rdma(has_jaccl=JACCL_BACKEND in probe_backends(host.paths.cache).names)
    severity = WARNING if rdma.ports else FAILED  # `ports` holds only the usable ones.
    for problem in rdma.problems:
        yield CheckResult("rdma", severity, problem.cause, problem.remedy)
    if not rdma.ports:
        return

    members = client.call(rpc.state())["item"]["nodes"]
    rdma_nodes = {
        node_id: NodeFacts.model_validate(node["facts"]) for node_id, node in members.items() if "rdma" in node["facts"]
    }
    other_node_ids = rdma_nodes.keys() - {local_node["node_id"]}
    if not other_node_ids:
        yield CheckResult(
            "rdma", WARNING, "no other node offers RDMA", Hint("exo node restart --rdma", "on the other Macs")
        )
    elif reason := explain_incomplete_mesh(rdma_nodes):
        yield CheckResult("rdma", WARNING, reason, Hint("exo doctor", "on the other Macs"))
    else:
        devices = ", ".join(port.device for port in rdma.ports)
        yield CheckResult("rdma", OK, f"full mesh of {len(rdma_nodes)} nodes through {devices}")


def _run_all_checks(host: Host) -> Iterator[CheckResult]:
    """Yield the results of the checks of this machine, of its node if that responds, and of the network."""
    from exo_cli.cmdutil.hardware_checks import check_hardware, check_wsl_network

    yield from run_check("program", partial(check_executables, os.environ))
    yield from run_check("manual", check_manual)
    yield from run_check("engine", partial(check_hardware, host))
    yield from run_check("memory", check_memory)
    yield from run_check("memory", partial(check_other_programs, host))
    yield from run_check("disk", partial(check_disk, host))
    yield from run_check("models", partial(check_models, host))
    try:
        client = host.connect()
    except ExoError as error:
        is_node_stopped = error.details.get("reason") == "absent"
        yield error_result("node", error, WARNING if is_node_stopped else FAILED)
        yield from run_check("lock", partial(check_locks, host, node_responds=False))
        yield from run_check("ports", partial(check_ports, node_running=False))
    else:
        with client:
            yield from _check_cluster(host, client)
        yield from run_check("socket", partial(check_locks, host, node_responds=True))
        yield from run_check("ports", partial(check_ports, node_running=True))
    yield from run_check("runners", partial(check_orphaned_runners, host))
    yield from run_check("network", check_wsl_network)
    yield from run_check("network", partial(check_peers, host))
