"""`exo cluster`: init, join, invite, show, topology, promote, recover, rotate and leave."""

import shutil
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Annotated

import typer

from exo_cli.api import (
    Client,
    ConflictError,
    Endpoint,
    EndpointOption,
    ExitCode,
    ExoError,
    Format,
    HeadersOption,
    Host,
    NotFoundError,
    OutputOption,
    UsageError,
    WaitTimeoutError,
)
from exo_cli.cmdutil.link_conditions import check_can_be_reached, list_link_conditions
from exo_cli.engine.client.daemon import (
    check_no_node_running,
    connect_if_lasting,
    connect_if_running,
    start_detached_node,
    stop_node,
    stop_unused_node,
    warn_if_logout_isolates,
    warn_if_not_strict,
)
from exo_cli.engine.client.endpoint import local_endpoint
from exo_cli.engine.client.service import LaunchDaemonService, find_service
from exo_cli.engine.core.hints import Hint, quote
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.lib.units import format_bit_rate, format_count
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.invitation import PAIRING_PORT, JoinCode, parse_join_code
from exo_cli.engine.core.protocol.secret import Secret, parse_secret
from exo_cli.engine.core.topology import RING_PORTS
from exo_cli.engine.system.home.cluster_files import archive_cluster_files, generate_secret, read_secret, write_secret
from exo_cli.engine.system.home.paths import HomeLock, Paths, PidLock
from exo_cli.engine.system.home.remembered_options import format_options, read_options, to_arguments, write_options
from exo_cli.ui import confirm, views
from exo_cli.ui.console import sanitize
from exo_cli.ui.table import Table

CLUSTER = views.Kind("Cluster", "cluster", "cluster_id", ())
INVITATION = views.Kind("Invitation", "invitation", "address", ())


def lock_membership(host: Host, command: str) -> PidLock:
    """Return the lock on this machine's cluster membership. Raises UsageError if --endpoint was passed."""
    if host.selected_endpoint is not None and host.selected_endpoint.source == "--endpoint":
        raise UsageError(
            f"exo cluster {command} acts on this machine and does not accept --endpoint", "exo cluster show"
        )
    return PidLock(host.paths.data / "cluster.lock", "this machine's cluster membership", "exo cluster show")


def start_local_node(host: Host, options: JsonObject) -> rpc.Node:
    """Start the local node in the background with exactly these command-line options, and return its details."""
    node = start_detached_node(host.paths.output, "--reset", *to_arguments(options))
    host.console.info(f"node {node['node_id']} ({node['name']}) listening on {node['listen']}, pid {node['pid']}")
    warn_if_logout_isolates(host.paths, host.console.info)
    if options.get("strict"):
        warn_if_not_strict(host.console.info)
    if service := find_service(host.paths):
        host.console.info("warning: the node runs outside its service, which keeps its own options")
        flag = " --system" if isinstance(service, LaunchDaemonService) else ""
        host.console.hint(Hint(f"exo node stop && exo node service install{flag}", "once the machines have joined"))
    return node


def issue_invitation(host: Host, client: Client) -> None:
    """Create a join code and print the command to run on the joining machine."""
    reply = client.call(rpc.invite())
    invitation = reply["item"]
    hosts = ",".join(address.removesuffix(f":{PAIRING_PORT}") for address in invitation["addresses"])
    # Quote the address: zsh treats [fd00::1] as a glob.
    command = f"exo cluster join {quote(invitation['code'] + '@' + hosts)}"
    if not host.allows_summary:
        host.show_item(INVITATION, {**reply, "item": {**invitation, "command": command}})
        return
    host.console.info(f"run this on the joining machine within {invitation['seconds_left'] // 60} minutes:")
    host.console.data(command)


def promote(
    ctx: typer.Context,
    node: Annotated[str, typer.Argument(metavar="NODE", help="Node name, ID or ID prefix.")],
    timeout: Annotated[
        float, typer.Option(metavar="TIME", help="Maximum time to wait for the transfer.", show_default="15s")
    ] = 15.0,
    output: OutputOption = None,
    endpoint: EndpointOption = None,
) -> None:
    """Make a node the master.

    The current master transfers leadership. Runners and running requests are not affected.
    """
    host = Host.of(ctx)
    with host.connect() as client:
        request = rpc.promote(node_id=node.removeprefix("node/"), timeout_seconds=timeout, **host.command_metadata())
        reply = host.follow(client.stream(request))
    host.show_outcome(views.NODE, reply, f"{reply['item']['node_id']} is the master")


def recover(
    ctx: typer.Context,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Skip the confirmation prompt.")] = False,
    output: OutputOption = None,
    endpoint: EndpointOption = None,
) -> None:
    """Recover a strict cluster whose majority is permanently gone.

    Makes this node the master and only voter. Changes that only the missing machines stored are lost, even if those
    machines return. Start every remaining node first, and run this on only one of them.
    """
    host = Host.of(ctx)
    loss = "changes that only the missing machines stored"
    with host.connect() as client:
        if not yes:
            question = f"This discards any {loss}. Recover?"
            subject = f"to discard any {loss}"
            confirm.require_confirmation(host.console, question, subject=subject, hint="exo cluster recover --yes")
        reply = host.follow(client.stream(rpc.promote(force=True, **host.command_metadata())))
    host.console.warning(f"any {loss} are lost", Hint("exo ps", "check the placements"))
    host.show_outcome(views.NODE, reply, f"{reply['item']['name']} is the master")


_JOIN_PHASE_LABELS = {"seeking": "looking for the master", "joining": "fetching a snapshot", "catching": "catching up"}
ListenOption = Annotated[
    str | None, typer.Option(metavar="HOST:PORT", help="Address to listen on for peers, as in exo node start.")
]
StrictOption = Annotated[
    bool, typer.Option("--strict", help="Create a cluster that requires a quorum of voters to make progress.")
]


def init(
    ctx: typer.Context, listen: ListenOption = None, strict: StrictOption = False, output: OutputOption = None
) -> None:
    """Create a cluster that other machines can join.

    Generates the cluster secret, starts a background node if none is running, and prints the command to run on the next
    machine. If the cluster already exists, only issues a new join code.
    """
    host = Host.of(ctx)
    with lock_membership(host, "init"):
        _check_listen_option(listen)
        secret = read_secret(host.paths.secret)
        client = connect_if_lasting()
        if client is not None:  # A node is running, so it must already have the secret and these options.
            with client:
                _check_node_secret(client, secret)
                _check_listen_address(client, listen)
                if strict:
                    _check_strict(client)
            host.console.info("this machine already belongs to a cluster")
        elif secret is None:
            _create_cluster(host, _add_remembered_options(host, listen=listen, strict=strict))
        else:
            host.console.info("this machine already belongs to a cluster")
            start_local_node(host, _add_remembered_options(host, listen=listen, strict=strict))
        _offer_gpu_setup(host)  # A restart would cancel the join code.
        with Client(local_endpoint()) as new_client:
            issue_invitation(host, new_client)


def _offer_gpu_setup(host: Host) -> None:
    """Make the first run's offers. A failure is only a warning, because the machine is in its cluster by now."""
    if host.selected_endpoint is not None:
        return
    host.interrupt_message = "interrupted; this machine is in its cluster, and exo cluster init continues its setup"
    try:
        host.offer_gpu_setup(expects_peers=True)
    except ExoError as error:
        host.console.warning(error.message, *error.hints)


def _create_cluster(host: Host, options: JsonObject) -> None:
    from exo_cli.engine.net.interfaces import is_loopback_address
    from exo_cli.engine.system.home.known_peers import read_peer_addresses

    file = host.paths.secret
    if not all(map(is_loopback_address, read_peer_addresses(host.paths))):  # Reaching another machine took a secret.
        raise ConflictError(
            "this machine belongs to a cluster, but its secret is missing",
            Hint("exo node start -d", f"after copying another member's secret to {file}, with mode 600"),
            Hint("exo cluster leave", "to create a new cluster instead"),
        )
    try:
        write_secret(file, generate_secret())
        start_local_node(host, options)
    except BaseException:
        file.unlink(missing_ok=True)
        raise
    host.console.info(f"cluster secret written to {file}")


def _check_listen_option(listen: str | None) -> None:
    from exo_cli.engine.net.addresses import parse_address_option

    if listen is not None:
        parse_address_option(listen, "--listen")


def _add_remembered_options(host: Host, *omitted: str, **options: object) -> JsonObject:
    """Return the options to start a node with: those remembered from its last start, overridden by `options`.

    Unset `options` are ignored. Remembered options named in `omitted` are dropped. Print which remembered options
    are used and which are dropped. Raises ExoError.
    """
    overrides = {name: value for name, value in options.items() if value}
    remembered = read_options(host.paths)
    kept = {name: value for name, value in remembered.items() if name not in overrides}
    names_to_drop = set(omitted)
    if not host.paths.secret.exists():
        # Outside a cluster a node listens on loopback, where no other machine could reach the new cluster.
        names_to_drop.add("listen")
    dropped = {name: kept.pop(name) for name in names_to_drop.intersection(kept)}
    if dropped:
        host.console.info(f"not using remembered options: {sanitize(format_options(dropped))}")
    if kept:
        host.console.info(f"using remembered options: {sanitize(format_options(kept))}")
    return kept | overrides


def _build_join_options(host: Host, listen: str | None, *, client: bool) -> JsonObject:
    """Return a joining node's options. Drop --trust-remote-code, since other machines could now choose the code."""
    if (service := find_service(host.paths)) and b"--trust-remote-code" in service.file.read_bytes():
        raise ConflictError(
            "the node's service has --trust-remote-code, which would let the other machines run code on this one",
            Hint("exo node service uninstall", "and install it again after joining"),
        )
    return _add_remembered_options(host, "trust_remote_code", listen=listen, client=client)


def _check_strict(client: Client) -> None:
    """Raise ConflictError unless the cluster is strict. Strict mode can only be set at creation."""
    if not client.call(rpc.status())["item"]["strict"]:
        raise ConflictError("the cluster was created without --strict", "exo cluster invite")


def _check_node_secret(client: Client, secret: Secret | None) -> None:
    """Raise ConflictError unless the running node uses `secret`. A node reads the secret only at startup."""
    fingerprint = client.call(rpc.cluster())["item"].get("fingerprint")
    if secret is None or fingerprint != secret.fingerprint:
        raise ConflictError(
            f"the local node (pid {client.hello.get('pid')}) was started without the cluster secret",
            "exo node stop && exo cluster init",
        )


def _check_listen_address(client: Client, listen: str | None) -> None:
    if listen is None:
        return
    current = client.call(rpc.node())["item"]["listen"]
    if listen != current:
        raise ConflictError(
            f"the local node is already listening on {current}",
            f"exo node stop && exo cluster init --listen {quote(listen)}",
        )


STOP_TIMEOUT_SECONDS = 30.0
DISMISS_TIMEOUT_SECONDS = 12.0
HANDOVER_TIMEOUT_SECONDS = 20.0  # detecting a newly lost node takes half of this


def leave(
    ctx: typer.Context, yes: Annotated[bool, typer.Option("--yes", "-y", help="Skip the confirmation prompt.")] = False
) -> None:
    """Remove this machine from its cluster.

    Stops the node and its instances, deletes the cluster secret and archives the event log. Model files and the node's
    identity are kept.
    """
    from exo_cli.engine.system.home.known_peers import read_peer_addresses

    host = Host.of(ctx)
    with lock_membership(host, "leave"):
        paths = host.paths
        with suppress(ConflictError):  # If it is in use, it is stopped below.
            stop_unused_node()
        client = connect_if_running()
        if read_peer_addresses(paths):
            if client is None or client.call(rpc.status())["item"]["node_states"].get("alive", 0) < 2:
                host.console.warning(
                    "no other machine can be told now, so they will still expect this one, and any vote that it has",
                    Hint("exo node start -d", "here and on one of them, before leaving"),
                    Hint(
                        "exo cluster rotate", "or there afterwards; if they have no quorum, first exo cluster recover"
                    ),
                )
        elif client is None and not paths.secret.exists() and not paths.log.exists():
            host.console.info("this machine is not in a cluster")
            return
        if not yes:
            question = "This stops all instances on this machine. Leave the cluster?"
            confirm.require_confirmation(
                host.console, question, subject="this machine will leave its cluster", hint="exo cluster leave --yes"
            )
        if client is not None:
            with client:
                _stop_and_deregister(host, client)
        with HomeLock(paths):
            _forget_cluster_options(host)
            shutil.rmtree(paths.separate_log, ignore_errors=True)
            archived_log = archive_cluster_files(paths, time.strftime("%Y%m%dT%H%M%SZ", time.gmtime()))
    host.console.info("this machine has left the cluster")
    if archived_log is not None:
        host.console.info("event log moved to:")
        host.console.data(sanitize(str(archived_log)))


def _forget_cluster_options(host: Host) -> None:
    """Drop the remembered options with which a node without a cluster could not start or run models."""
    try:
        options = read_options(host.paths)
        cluster_option_names = sorted(options.keys() & {"listen", "advertise", "client"})
        dropped = {name: options.pop(name) for name in cluster_option_names}
        if dropped:
            write_options(host.paths, options)
            host.console.info(f"forgot the remembered options {sanitize(format_options(dropped))}")
    except (ExoError, OSError) as error:
        host.console.info(f"warning: cannot update the remembered options: {sanitize(str(error))}")


def _stop_and_deregister(host: Host, client: Client) -> None:
    """Hand leadership to a peer, stop the local node, then ask a peer to remove the node from the cluster.

    Removal comes last, because a node that is still running would rejoin.
    """
    node_id = client.hello.get("node_id")
    members = client.call(rpc.nodes())["items"]
    # Leave out other client nodes (--client), which cannot become the master.
    nodes = [node for node in members if node["node_id"] == node_id or not node.get("client")]
    if len(nodes) > 1:  # There is a peer that could be the master.
        _transfer_leadership(host, client, node_id)
    stop_node(client, STOP_TIMEOUT_SECONDS, host.console.progress)

    # Notify the peers in turn, until one succeeds.
    peer_addresses = [node["addresses"][0] for node in nodes if node["node_id"] != node_id and node["addresses"]]
    was_notified = any(_notify_departure(host, address, node_id) for address in peer_addresses)
    if peer_addresses and not was_notified:
        host.console.info("could not notify any peer; they will detect the departure within 10 seconds")
    host.console.end_progress()


def _transfer_leadership(host: Host, client: Client, node_id: str | None) -> None:
    """Make a peer the master, and wait until the peers have a quorum without the departing node `node_id`.

    Without that, the cluster would stall for 10 seconds, or forever in strict mode. Give up at the timeout,
    or if no peer can be promoted. In that case, raise ConflictError if the cluster cannot go on without this node.
    """
    deadline = time.monotonic() + HANDOVER_TIMEOUT_SECONDS
    failed_ids = set[str]()
    timeout_counts = Counter[str]()
    while True:
        is_overdue = time.monotonic() >= deadline
        nodes = client.call(rpc.nodes())["items"]
        live_peers = [node for node in nodes if node["node_id"] != node_id and node["state"] == "alive"]
        is_peer_master = any(node["master"] for node in live_peers)
        if is_peer_master:
            voters = client.call(rpc.status())["item"]["voters"]  # These include lost nodes.
            n_remaining_voters = sum(peer["node_id"] in voters for peer in live_peers)
            if 2 * n_remaining_voters > len(voters):
                return  # The peers have a quorum of their own.
            if is_overdue:
                advice = "on one of them; if the missing voters are permanently gone, exo cluster recover"
                host.console.warning("the remaining nodes have no quorum", Hint("exo status", advice))
                return
            host.console.progress("waiting for the remaining nodes to form a quorum")
            host.interrupt_message = "interrupted; this node does not vote until exo node restart"
            client.call(rpc.stop_voting())
            time.sleep(0.1)
            continue

        candidate_ids = [node["node_id"] for node in live_peers if node["node_id"] not in failed_ids]
        if is_overdue or not candidate_ids:
            status = client.call(rpc.status())["item"]
            if live_peers and status.get("strict") and status["voters"] == [node_id]:
                raise ConflictError(
                    "this is the only voter of a strict cluster, and no other machine can take its place",
                    Hint("exo node restart --vote", "on another machine, then leave again"),
                )
            if is_overdue:
                host.console.warning("no other node has become the master yet", Hint("exo status", "on one of them"))
            return
        candidate_id = min(candidate_ids, key=lambda peer_id: timeout_counts[peer_id])
        try:
            request = rpc.promote(node_id=candidate_id, timeout_seconds=5.0, **host.command_metadata())
            host.follow(client.stream(request))
        except WaitTimeoutError:
            timeout_counts[candidate_id] += 1  # It may be reconnecting, as after a rotation of the secret.
        except ExoError:
            failed_ids.add(candidate_id)  # It is not a voter, or was just lost.


def _notify_departure(host: Host, address: str, node_id: str | None) -> bool:
    """Ask the peer at `address` to remove a node from the cluster, and return whether the node is gone."""
    host.console.progress(f"notifying the node at {address}")
    try:
        with Client(Endpoint(address, "the cluster")) as client:
            client.call(
                rpc.dismiss(node_id=node_id, **host.command_metadata()), deadline_seconds=DISMISS_TIMEOUT_SECONDS
            )
    except NotFoundError:
        return True  # already removed
    except ExoError:
        return False
    return True


ROTATION = views.Kind("Rotation", "secret", "fingerprint", ())
ROTATE_TIMEOUT_SECONDS = 60.0


def rotate(
    ctx: typer.Context,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Exclude unreachable nodes without confirmation.")] = False,
    output: OutputOption = None,
) -> None:
    """Rotate the cluster secret.

    Every live node receives the new secret, and the old one stops working. Machines that are lost or offline must leave
    and rejoin. Runners and running requests are not affected.
    """
    host = Host.of(ctx)
    with lock_membership(host, "rotate"):
        if read_secret(host.paths.secret) is None:
            raise ConflictError("this machine has no cluster secret", "exo cluster init")
        with Client(local_endpoint()) as client:
            reply = _request_rotation(host, client, yes=yes)
    if not host.allows_summary:
        host.show_item(ROTATION, reply)
        return
    item = reply["item"]
    host.console.info(f"rotated the secret on {format_count(len(item['nodes']), 'node')}; new fingerprint:")
    host.console.data(sanitize(str(item["fingerprint"])))
    for node in item["unconfirmed"]:
        host.console.info(f"{sanitize(node)} is not responding; it will switch to the new secret when it returns")
    for node in item["excluded"]:
        host.console.info(
            f"{sanitize(node)} was excluded; on that machine, run exo cluster leave, then exo cluster join"
        )


def _request_rotation(host: Host, client: Client, *, yes: bool) -> rpc.ItemResult[rpc.Rotation]:
    """Rotate the secret. If that would exclude unreachable nodes, ask on a terminal and then try again."""
    try:
        return client.call(rpc.rotate(yes=yes), deadline_seconds=ROTATE_TIMEOUT_SECONDS)
    except ConflictError as error:
        has_unreachable_nodes = error.code == "away"
        if not has_unreachable_nodes or not host.console.stdin_is_tty:
            raise
        question = f"{sanitize(error.message)}. Continue?"
        consequence = "nodes may be excluded"
        confirm.require_confirmation(host.console, question, subject=consequence, hint="exo cluster rotate --yes")
        return client.call(rpc.rotate(yes=True), deadline_seconds=ROTATE_TIMEOUT_SECONDS)


JOIN_TIMEOUT_SECONDS = 30.0
_JOIN_EXAMPLE = "exo cluster join k7mr-3xwt@192.168.1.20"


def join(
    ctx: typer.Context,
    invitation: Annotated[
        str | None,
        typer.Argument(
            metavar="CODE@HOST", help="Join code from exo cluster invite; - reads stdin.", show_default=False
        ),
    ] = None,
    secret_file: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Join with a cluster secret file instead of a code.")
    ] = None,
    peer: Annotated[
        list[str] | None, typer.Option(metavar="HOST:PORT", help="Address of a cluster node (with --secret-file).")
    ] = None,
    listen: ListenOption = None,
    client: Annotated[
        bool, typer.Option("--client", help="Use the cluster's models, but hold none and do not vote.")
    ] = False,
    output: OutputOption = None,
) -> None:
    """Join this machine to a cluster.

    Get a code by running exo cluster invite on a member. The code is single-use, so it is safe for it to appear in the
    process list. HOST may be a comma-separated list of the member's addresses, which are tried in order.
    """
    host = Host.of(ctx)
    uses_code = invitation is not None and secret_file is None and not peer
    uses_secret_file = invitation is None and secret_file is not None and peer
    if not (uses_code or uses_secret_file):
        raise UsageError("specify either CODE@HOST, or --secret-file with --peer", _JOIN_EXAMPLE)
    from exo_cli.engine.net.addresses import check_can_listen

    with lock_membership(host, "join"):
        _check_listen_option(listen)
        if secret_file is None:  # A join code is single-use, so everything is checked before it is redeemed.
            text = _read_first_line() if invitation == "-" else invitation
            code, addresses = parse_invitation(text or "")
            _check_can_join(host.paths)
            options = _build_join_options(host, listen, client=client)
            if listen is not None:
                check_can_listen(listen)
            secret, peers = _redeem_join_code(host, code, addresses)
        else:
            peers = tuple(peer or ())
            secret = _load_secret_file(secret_file, peers)
            _check_can_join(host.paths)
            options = _build_join_options(host, listen, client=client)

        write_secret(host.paths.secret, secret)
        _start_joining_node(host, options | {"peer": list(peers)})
        reply = _wait_until_joined(host)
        _offer_gpu_setup(host)  # The join code could have expired during a download.
    if not host.allows_summary:
        host.show_item(CLUSTER, reply)
    else:
        item = reply["item"]
        role = " as a client" if options.get("client") else ""
        host.console.info(f"joined a cluster of {format_count(len(item['nodes']), 'node')}{role}")
        host.console.data(views.format_cell(item["cluster_id"]))


def _read_first_line() -> str:
    """Return the first non-blank line of stdin, without waiting for EOF."""
    from exo_cli.config.input_files import iter_lines

    return next((line for _, line in iter_lines("-", "")), "")


def parse_invitation(text: str) -> tuple[JoinCode, list[tuple[str, int]]]:
    """Parse CODE@HOST[:PORT][,...] into the code and pairing addresses. A UsageError does not reveal the code."""
    code, _, addresses = text.strip().rpartition("@")
    try:
        join_code = parse_join_code(code)
        pairing_addresses = [_parse_pairing_address(address) for address in addresses.split(",")]
        return join_code, list(dict.fromkeys(pairing_addresses))
    except ValueError as error:
        raise UsageError(f"invalid CODE@HOST: {error}", _JOIN_EXAMPLE) from None


def _parse_pairing_address(address: str) -> tuple[str, int]:
    """Split HOST[:PORT] into host and port, which defaults to the pairing port. Raises ValueError."""
    from exo_cli.engine.net.addresses import split_address

    if address.count(":") > 1 and not address.startswith("["):
        address = f"[{address}]"  # bare IPv6 address
    _, _, after_brackets = address.rpartition("]")  # the whole address, unless it is IPv6
    has_port = after_brackets.count(":") == 1
    return split_address(address if has_port else f"{address}:{PAIRING_PORT}")


def _check_can_join(paths: Paths) -> None:
    """Raise ConflictError if this machine is in a cluster or runs a node. Call this before spending the code."""
    if read_secret(paths.secret) is not None:
        raise ConflictError("this machine already belongs to a cluster", "exo cluster leave")
    check_no_node_running()
    if n_peers := _count_logged_peers(paths.log):
        raise ConflictError(f"this machine belongs to a cluster with {n_peers} other nodes", "exo cluster leave")


def _count_logged_peers(log: Path) -> int:
    """Return how many other nodes the cluster has, according to the local event log."""
    from exo_cli.engine.node.bootstrap import read_logged_state

    return max(0, len(read_logged_state(log).nodes) - 1)


def _redeem_join_code(host: Host, code: JoinCode, addresses: list[tuple[str, int]]) -> tuple[Secret, tuple[str, ...]]:
    """Exchange a join code for the cluster secret and the peer addresses, with the inviting node first."""
    from exo_cli.engine.client.pairing import redeem_at_any
    from exo_cli.engine.net.addresses import join_address

    address, grant = redeem_at_any(addresses, code, host.console.info)
    inviter = join_address(address, grant.port)
    peers = tuple(dict.fromkeys((inviter, *grant.addresses)))
    return parse_secret(grant.secret), peers


def _load_secret_file(file: Path, peers: tuple[str, ...]) -> Secret:
    """Validate the --peer addresses, then return the secret in --secret-file. Raises NotFoundError if it is missing."""
    from exo_cli.engine.net.addresses import parse_address_option

    for peer in peers:
        parse_address_option(peer)
    if (secret := read_secret(file)) is None:
        raise NotFoundError(f"no such file: {file}", f"ls -l {quote(file.parent)}")
    return secret


def _start_joining_node(host: Host, options: JsonObject) -> None:
    """Start the local node. Delete the secret on Ctrl-C; on an error, keep it and say how to start the node."""
    try:
        start_local_node(host, options)
    except KeyboardInterrupt:
        host.paths.secret.unlink(missing_ok=True)  # allow a retry
        raise
    except ExoError as error:
        # `exo chat` may have started a node meanwhile. The code is spent, so keep the secret for a later start.
        stop_command = "exo node stop && " if error.exit_code is ExitCode.CONFLICT else ""
        error.hints = (f"{stop_command}exo node start --detach --reset {format_options(options)}", *error.hints)
        raise
    host.interrupt_message = "interrupted; the node is still joining in the background (exo node show)"


def _wait_until_joined(host: Host) -> rpc.ItemResult[rpc.Cluster]:
    """Wait until the local node is a connected follower of the master, then return the cluster's details.

    Raises FailedError if a broken link keeps the node out, or WaitTimeoutError.
    """
    deadline = time.monotonic() + JOIN_TIMEOUT_SECONDS
    with Client(local_endpoint()) as client:
        while True:
            node = client.call(rpc.node())["item"]
            if node["phase"] == "following" and node["connected"]:
                host.console.end_progress()
                return client.call(rpc.cluster())
            check_can_be_reached(client)
            if time.monotonic() > deadline:
                raise _join_timeout_error(node)
            label = _JOIN_PHASE_LABELS.get(node["phase"], node["phase"])
            host.console.progress(f"joining: the node is {label}")
            time.sleep(0.1)


def _join_timeout_error(node: rpc.Node) -> WaitTimeoutError:
    limit = f"{JOIN_TIMEOUT_SECONDS:.0f} s"
    if node["phase"] == "seeking":
        attempts = "".join(f"\n  {address}: {reason}" for address, reason in node["peer_errors"].items())
        return WaitTimeoutError(f"the node is running but found no master within {limit}{attempts}", "exo node show")
    message = f"the node found the master, but did not finish joining within {limit}"
    return WaitTimeoutError(message, "exo doctor network")


app = typer.Typer(
    help="Create, join and manage a cluster.", rich_markup_mode=None, add_completion=False, no_args_is_help=True
)
app.command()(init)
app.command()(join)


@app.command()
def invite(ctx: typer.Context, output: OutputOption = None) -> None:
    """Create a join code for one machine.

    Prints the command to run on that machine. The code is single-use and expires after 10 minutes, three failed
    attempts or a new invitation. The joining machine must be able to reach this one on port 7100, or on the printed
    port.
    """
    host = Host.of(ctx)
    with host.connect() as client:
        issue_invitation(host, client)


@app.command()
def show(ctx: typer.Context, output: OutputOption = None, endpoint: EndpointOption = None) -> None:
    """Show the cluster, its nodes and any open invitation.

    Compare fingerprints to check that two machines have the same secret without revealing it.
    """
    host = Host.of(ctx)
    reply = host.call(rpc.cluster())
    if host.allows_summary:
        table = Table(("", ""), tuple(_summary_rows(reply["item"])))
        host.console.table(table, headers=False, plain=host.format is Format.PLAIN)
    else:
        host.show_item(CLUSTER, reply)


def _format_rtt(link: rpc.Link) -> str:
    return f"{seconds * 1000:.2f} ms" if isinstance(seconds := link.get("rtt_seconds"), float) else "-"


def _format_bandwidth(link: rpc.Link) -> str:
    return format_bit_rate(rate) if isinstance(rate := link.get("bytes_per_second"), int) else "-"


def _format_selection(link: rpc.Link) -> str:
    if not link.get("selected"):
        return "-"
    return "preferred" if link.get("preferred") else "yes"


LINK = views.Kind(
    "Link",
    "link",
    "address",
    (
        views.Column("FROM", views.field_formatter("source_name")),
        views.Column("TO", views.field_formatter("sink_name")),
        views.Column("ADDRESS", views.field_formatter("address")),
        views.Column("VIA", views.field_formatter("source_interface")),
        views.Column("STATE", views.field_formatter("state")),
        views.Column("RTT", _format_rtt),
        views.Column("BANDWIDTH", _format_bandwidth),
        views.Column("USED", _format_selection),
    ),
)


@app.command()
def topology(
    ctx: typer.Context,
    measure: Annotated[bool, typer.Option("--measure", help="Measure all links again first.")] = False,
    output: OutputOption = None,
    headers: HeadersOption = True,
    endpoint: EndpointOption = None,
) -> None:
    """Show the links between nodes, with their latency and bandwidth.

    Lists each direction and address. The link marked USED carries activations, model files and forwarded requests.
    Override the choice with exo node restart --prefer-link.
    """
    host = Host.of(ctx)
    with host.connect() as client:
        reply = host.follow(
            client.stream(rpc.topology(measure=measure)),
            lambda event: host.console.progress(f"measuring the links of {sanitize(str(event.get('name')))}"),
        )
        link_faults = list_link_conditions(client)
    host.show_list(LINK, reply, "no links: the cluster has one node")

    for fault in link_faults:
        host.console.info(sanitize(f"{fault['what']}; {fault.get('advice')}"))
    blocked_nodes = [link["sink_name"] for link in reply["items"] if link["state"] == "blocked"]
    for name in dict.fromkeys(blocked_nodes):
        host.console.info(
            f"split models need TCP {RING_PORTS[0]}-{RING_PORTS[-1]}: check the firewall on {sanitize(name)}"
        )
    if unresponsive_nodes := reply.get("silent"):
        host.console.info(f"measurement did not finish on {sanitize(', '.join(unresponsive_nodes))}")
    elif not measure and any(link.get("state") == "unmeasured" for link in reply["items"]):
        host.console.info("some links are not measured; run: exo cluster topology --measure")


app.command()(promote)
app.command()(recover)
app.command()(rotate)
app.command()(leave)


def _summary_rows(item: rpc.Cluster) -> Iterator[tuple[str, str]]:
    yield "cluster", views.format_cell(item.get("cluster_id"))
    yield "fingerprint", views.format_cell(item.get("fingerprint"))
    yield "master", views.format_cell(item.get("master"))
    nodes = item.get("nodes") or []
    for node in nodes:
        yield "node", " ".join(views.format_cell(node.get(key)) for key in ("node_id", "name", "state", "addresses"))
    invitation = item.get("invitation")
    if invitation is not None:
        remaining = (
            f"{views.format_cell(invitation.get('seconds_left'))} s and "
            f"{views.format_cell(invitation.get('tries_left'))} tries"
        )
        yield "invitation", f"open at {views.format_cell(invitation.get('address'))} for {remaining}"
    yield "rejected", views.format_cell(item.get("refused"))
