"""`exo cluster`: init, join, invite, show, promote, rotate and leave."""

import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from shlex import quote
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
    Host,
    NotFoundError,
    OutputOption,
    UsageError,
    WaitTimeoutError,
)
from exo_cli.engine.client.daemon import check_none_runs, node_started, running, stop_node
from exo_cli.engine.client.endpoint import Message, local_endpoint
from exo_cli.engine.core.protocol.invitation import DOOR_PORT, Code, parse_code
from exo_cli.engine.core.protocol.secret import Secret, parse_secret
from exo_cli.engine.options import NodeOptions
from exo_cli.engine.system.cluster_files import fresh_secret, keep_secret, put_aside, read_secret
from exo_cli.engine.system.paths import HomeLock, Lock, Paths
from exo_cli.ui import confirm, views
from exo_cli.ui.console import visible
from exo_cli.ui.table import Table

CLUSTER = views.Kind("Cluster", "cluster", "cluster_id", ())
INVITATION = views.Kind("Invitation", "invitation", "address", ())


def hold(host: Host, command: str) -> Lock:
    """Return the lock on this machine's cluster membership. Raises UsageError if --endpoint was passed."""
    if host.chosen is not None and host.chosen.source == "--endpoint":
        raise UsageError(
            f"exo cluster {command} acts on this machine and does not accept --endpoint", "exo cluster show"
        )
    return Lock(host.config.data / "cluster.lock", "this machine's cluster membership", "exo cluster show")


def start(host: Host, options: NodeOptions) -> Message:
    """Start the local node in the background and return its details."""
    item = node_started(host.config.output(), *options.words)
    host.console.say(f"node {item['node_id']} ({item['name']}) listening on {item['listen']}, pid {item['pid']}")
    return item


def issue_invitation(host: Host, client: Client) -> None:
    """Create a join code and print the command to run on the joining machine."""
    reply = client.call("invite")
    item: Message = reply["item"]
    # Quote the address: zsh treats [fd00::1] as a glob.
    command = f"exo cluster join {quote(item['code'] + '@' + str(item['address']).removesuffix(f':{DOOR_PORT}'))}"
    if not host.takes_summary:
        host.show_item(INVITATION, {**reply, "item": {**item, "command": command}})
        return
    host.console.say(f"run this on the joining machine within {item['seconds_left'] // 60} minutes:")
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
        reply = host.follow(
            client.stream("promote", node_id=node.removeprefix("node/"), timeout_seconds=timeout, **host.command())
        )
    if not host.takes_summary:
        host.show_item(views.NODE, reply)
    else:
        item = reply["item"]
        host.console.data(f"{visible(str(item['node_id']))} is the master")


ListenOption = Annotated[
    str | None,
    typer.Option(metavar="HOST:PORT", help="Address to listen on for peers, as in exo node start."),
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
    with hold(host, "init"), ExitStack() as stack:
        options, secret, client = started_with(listen, strict=strict), read_secret(host.config.secret), running()
        if client is not None:
            stack.enter_context(client)
            _check_knows(client, secret)
            _check_listens(client, listen)
            if strict:
                _check_strict(client)
        if secret is None:
            _found(host, options)
        else:
            host.console.say("this machine already belongs to a cluster")
            if client is None:
                start(host, options)
        issue_invitation(host, client or stack.enter_context(Client(local_endpoint())))


def _found(host: Host, options: NodeOptions) -> None:
    """Generate a secret and start a node with it. Delete the secret if the node fails to start."""
    file = host.config.secret
    try:
        keep_secret(file, fresh_secret())
        start(host, options)
    except BaseException:
        file.unlink(missing_ok=True)
        raise
    host.console.say(f"cluster secret written to {file}")


def started_with(listen: str | None, peers: tuple[str, ...] = (), *, strict: bool = False) -> NodeOptions:
    """Build the local node's options. Raises UsageError if `listen` is invalid."""
    from exo_cli.engine.net.addresses import checked_address

    if listen is not None:
        checked_address(listen, "--listen")
    return NodeOptions(listen=listen, peers=peers, strict=strict)


def _check_strict(client: Client) -> None:
    """Raise ConflictError unless the cluster is strict. Strict mode can only be set at creation."""
    if not client.call("status")["item"]["strict"]:
        raise ConflictError("the cluster was created without --strict", "exo cluster invite")


def _check_knows(client: Client, secret: Secret | None) -> None:
    """Raise ConflictError unless the running node has this secret. Nodes read the secret at startup."""
    fingerprint = client.call("cluster")["item"].get("fingerprint")
    if secret is None or fingerprint != secret.fingerprint:
        raise ConflictError(
            f"the local node (pid {client.hello.get('pid')}) was started without the cluster secret",
            "exo node stop && exo cluster init",
        )


def _check_listens(client: Client, listen: str | None) -> None:
    """Raise ConflictError if the running node listens on an address other than `listen`."""
    if listen is not None and listen != (current := client.call("node")["item"]["listen"]):
        raise ConflictError(
            f"the local node is already listening on {current}", f"exo node stop && exo cluster init --listen {listen}"
        )


STOP_SECONDS = 30.0
DISMISS_SECONDS = 12.0
HANDOVER_SECONDS = 20.0  # detecting a newly lost node takes half of this


def leave(
    ctx: typer.Context,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Skip the confirmation prompt.")] = False,
) -> None:
    """Remove this machine from its cluster.

    Stops the node and its instances, deletes the cluster secret and archives the event log. Model files and the node's
    identity are kept.
    """
    host = Host.of(ctx)
    with hold(host, "leave"):
        paths, client = host.config, running()
        if client is None and not paths.secret.exists() and not paths.log.exists():
            host.console.say("this machine is not in a cluster")
            return
        if not yes:
            question = "This stops all instances on this machine. Leave the cluster?"
            action, hint = "this machine will leave its cluster", "exo cluster leave --yes"
            confirm.ask(host.console, question, about=action, unasked=hint)
        if client is not None:
            with client:
                _part(host, client)
        with HomeLock(paths):
            archived_log = put_aside(paths, time.strftime("%Y%m%dT%H%M%SZ", time.gmtime()))
    host.console.say("this machine has left the cluster")
    if archived_log is not None:
        host.console.say("event log moved to:")
        host.console.data(visible(str(archived_log)))


def _part(host: Host, client: Client) -> None:
    """Stop the local node, then ask a peer to remove it. A node that is still running would rejoin."""
    node_id = client.hello.get("node_id")
    nodes: list[Message] = [] if client.hello.get("solo") else client.call("nodes")["items"]
    if len(nodes) > 1:
        _hand_over(host, client, node_id)
    stop_node(client, STOP_SECONDS, host.console.progress)
    peer_addresses = [node["addresses"][0] for node in nodes if node["node_id"] != node_id and node["addresses"]]
    if peer_addresses and not any(_is_told(host, address, node_id) for address in peer_addresses):
        host.console.say("could not notify any peer; they will detect the departure within 10 seconds")
    host.console.end_progress()


def _hand_over(host: Host, client: Client, node_id: object) -> None:
    """Promote a peer, if there is one, and wait until the peers have a quorum without this node.

    Otherwise the cluster would stall for 10 seconds, or forever in strict mode.
    """
    deadline, failed_ids = time.monotonic() + HANDOVER_SECONDS, set[object]()
    while time.monotonic() < deadline:
        nodes: list[Message] = client.call("nodes")["items"]
        peers = [node for node in nodes if node["node_id"] != node_id and node["state"] == "alive"]
        voters = [node for node in nodes if node["voter"]]
        if any(node["master"] for node in peers):
            if 2 * sum(node in peers for node in voters) > len(voters):
                return
            host.console.progress("waiting for the remaining nodes to form a quorum")
            time.sleep(0.1)
            continue
        if not (candidates := [node["node_id"] for node in peers if node["node_id"] not in failed_ids]):
            return
        try:
            host.follow(client.stream("promote", node_id=candidates[0], timeout_seconds=5.0, **host.command()))
        except ExoError:
            failed_ids.add(candidates[0])  # a non-voter, or just lost


def _is_told(host: Host, address: str, node_id: object) -> bool:
    host.console.progress(f"notifying the node at {address}")
    try:
        with Client(Endpoint(address, "the cluster")) as client:
            client.call("dismiss", deadline_seconds=DISMISS_SECONDS, node_id=node_id, **host.command())
    except NotFoundError:
        return True  # already removed
    except ExoError:
        return False
    return True


ROTATION = views.Kind("Rotation", "secret", "fingerprint", ())
ROTATE_SECONDS = 60.0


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
    with hold(host, "rotate"):
        if read_secret(host.config.secret) is None:
            raise ConflictError("this machine has no cluster secret", "exo cluster init")
        with Client(local_endpoint()) as client:
            reply = _rotated(host, client, yes=yes)
    if not host.takes_summary:
        host.show_item(ROTATION, reply)
        return
    item: Message = reply["item"]
    count = len(item["nodes"])
    host.console.say(f"rotated the secret on {count} {'node' if count == 1 else 'nodes'}; new fingerprint:")
    host.console.data(visible(str(item["fingerprint"])))
    for node in item["late"]:
        host.console.say(f"{visible(node)} is not responding; it will switch to the new secret when it returns")
    for node in item["outside"]:
        host.console.say(f"{visible(node)} was excluded; on that machine, run exo cluster leave, then exo cluster join")


def _rotated(host: Host, client: Client, *, yes: bool) -> Message:
    try:
        return client.call("rotate", deadline_seconds=ROTATE_SECONDS, yes=yes)
    except ConflictError as error:
        if error.code != "away" or not host.console.is_typed:
            raise
        question, action = f"{visible(error.message)}. Continue?", "nodes may be excluded"
        confirm.ask(host.console, question, about=action, unasked="exo cluster rotate --yes")
        return client.call("rotate", deadline_seconds=ROTATE_SECONDS, yes=True)


FOLLOW_SECONDS = 30.0
_EXAMPLE = "exo cluster join k7mr-3xwt@192.168.1.20"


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
    output: OutputOption = None,
) -> None:
    """Join this machine to a cluster.

    Get a code by running exo cluster invite on a member. The code is single-use, so it is safe for it to appear in the
    process list.
    """
    host = Host.of(ctx)
    if (invitation is None) == (secret_file is None) or (secret_file is None) != (not peer):
        raise UsageError("specify either CODE@HOST, or --secret-file with --peer", _EXAMPLE)
    from exo_cli.engine.net.addresses import check_listens

    with hold(host, "join"):
        started_with(listen)
        if secret_file is None:
            code, address = parse_invitation(sys.stdin.readline() if invitation == "-" else invitation or "")
            _check_free(host.config)
            if listen is not None:
                check_listens(listen)
            secret, peers = _let_in(code, *address)
        else:
            peers = tuple(peer or ())
            secret = _secret_in(secret_file, peers)
            _check_free(host.config)
        keep_secret(host.config.secret, secret)
        _begin(host, started_with(listen, peers))
        reply = _followed(host)
    if not host.takes_summary:
        host.show_item(CLUSTER, reply)
    else:
        item: Message = reply["item"]
        host.console.say(f"joined a cluster of {len(item['nodes'])} nodes")
        host.console.data(views.said(item["cluster_id"]))


def parse_invitation(typed: str) -> tuple[Code, tuple[str, int]]:
    """Parse CODE@HOST[:PORT] into the code and the pairing address. Raises UsageError without revealing the code."""
    from exo_cli.engine.net.addresses import split_address

    code, _, address = typed.strip().rpartition("@")
    if address.count(":") > 1 and not address.startswith("["):
        address = f"[{address}]"  # bare IPv6 address
    has_port = address.rpartition("]")[2].count(":") == 1
    try:
        return parse_code(code), split_address(address if has_port else f"{address}:{DOOR_PORT}")
    except ValueError as error:
        raise UsageError(f"invalid CODE@HOST: {error}", _EXAMPLE) from None


def _check_free(paths: Paths) -> None:
    """Raise ConflictError if this machine is in a cluster or runs a node. Call this before spending the code."""
    if read_secret(paths.secret) is not None:
        raise ConflictError("this machine already belongs to a cluster", "exo cluster leave")
    check_none_runs()
    if n_peers := _other_nodes(paths.log):
        raise ConflictError(f"this machine belongs to a cluster with {n_peers} other nodes", "exo cluster leave")


def _other_nodes(log: Path) -> int:
    """Count the other nodes in the final state of the local event log."""
    from exo_cli.engine.log.reader import Entry, scan, segments_of
    from exo_cli.engine.node.bootstrap import Folding

    if not log.is_dir() or not (segments := segments_of(log)):
        return 0
    fold = Folding()
    for entry in scan(segments[-1]):
        if isinstance(entry, Entry):
            fold.visit(entry.line)
    return max(0, len(fold.state.nodes) - 1)


def _let_in(code: Code, host: str, port: int) -> tuple[Secret, tuple[str, ...]]:
    """Exchange a join code for the cluster secret and the peer addresses, with the inviting node first."""
    from exo_cli.engine.client.pairing import let_in
    from exo_cli.engine.net.addresses import join_address

    grant = let_in(host, port, code)
    return parse_secret(grant.secret), tuple(dict.fromkeys((join_address(host, grant.port), *grant.addresses)))


def _secret_in(file: Path, peers: tuple[str, ...]) -> Secret:
    from exo_cli.engine.net.addresses import checked_address

    for peer in peers:
        checked_address(peer)
    if (secret := read_secret(file)) is None:
        raise NotFoundError(f"no such file: {file}", f"ls -l {file.parent}")
    return secret


def _begin(host: Host, options: NodeOptions) -> None:
    try:
        start(host, options)
    except KeyboardInterrupt:
        host.config.secret.unlink(missing_ok=True)  # allow a retry
        raise
    except ExoError as error:
        # `exo chat` may have started a node meanwhile. The code is spent, so keep the secret for a later start.
        first = "exo node stop && " if error.exit_code is ExitCode.CONFLICT else ""
        error.hints = (f"{first}exo node start --detach {' '.join(options.words)}", *error.hints)
        raise
    host.interrupted = "interrupted; the node is still joining in the background (exo node show)"


def _followed(host: Host) -> Message:
    """Wait until the local node is a live follower, then return the cluster's details."""
    deadline = time.monotonic() + FOLLOW_SECONDS
    with Client(local_endpoint()) as client:
        while True:
            node: Message = client.call("node")["item"]
            if node["phase"] == "following" and node["state"] == "alive":
                host.console.end_progress()
                return client.call("cluster")
            if time.monotonic() > deadline:
                attempts = "".join(f"\n  {address}: {reason}" for address, reason in node["tried"].items())
                raise WaitTimeoutError(
                    f"the node is running but found no master within {FOLLOW_SECONDS:.0f} s{attempts}", "exo node show"
                )
            host.console.progress(f"joining: the node is {node['phase']}")
            time.sleep(0.1)


app = typer.Typer(
    help="Create, join and manage a cluster.",
    rich_markup_mode=None,
    add_completion=False,
    no_args_is_help=True,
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
    with host.connect() as client:
        reply = client.call("cluster")
    if host.takes_summary:
        table = Table(("", ""), tuple(_rows(reply["item"])))
        host.console.table(table, headers=False, plain=host.format is Format.PLAIN)
    else:
        host.show_item(CLUSTER, reply)


app.command()(promote)
app.command()(rotate)
app.command()(leave)


def _rows(item: Message) -> Iterator[tuple[str, str]]:
    yield "cluster", views.said(item.get("cluster_id"))
    yield "fingerprint", views.said(item.get("fingerprint"))
    yield "master", views.said(item.get("master"))
    nodes: list[Message] = item.get("nodes") or []
    for node in nodes:
        yield "node", " ".join(views.said(node.get(key)) for key in ("node_id", "name", "state", "addresses"))
    invitation: Message | None = item.get("invitation")
    if invitation is not None:
        remaining = (
            f"{views.said(invitation.get('seconds_left'))} s and {views.said(invitation.get('tries_left'))} tries"
        )
        yield "invitation", f"open at {views.said(invitation.get('address'))} for {remaining}"
    yield "not let in", views.said(item.get("refused"))
