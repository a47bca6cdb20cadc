"""`exo cluster`: init, join, invite, show, promote, rotate, leave.

`exo cluster join`: get the secret with a code, or from a file, start a node with it, and wait until it belongs.

`exo cluster rotate`: another secret for the cluster, while everything goes on.

`exo cluster leave`: this machine belongs to no cluster any more, and nobody there waits for it.

`exo cluster init`: a secret, a node that has it, and the line to type on the next machine.

`exo cluster promote`: make a node the master, in order.

This machine's part in a cluster: starting its node, and telling people how the next gets in.
"""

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
    """Nobody else changes what this machine belongs to meanwhile. Raises UsageError where another one is meant."""
    if host.chosen is not None and host.chosen.source == "--endpoint":
        raise UsageError(f"exo cluster {command} is about this machine, not about another node", "exo cluster show")
    return Lock(host.config.data / "cluster.lock", "the cluster of this machine", "exo cluster show")


def start(host: Host, options: NodeOptions) -> Message:
    """Start the node of this machine in the background; what it says of itself."""
    item = node_started(host.config.output(), *options.words)
    host.console.say(f"node {item['node_id']} ({item['name']}) listens on {item['listen']}, pid {item['pid']}")
    return item


def issue_invitation(host: Host, client: Client) -> None:
    """Let a machine in, and print what is to be typed there."""
    reply = client.call("invite")
    item: Message = reply["item"]
    # Quoted where a shell would take it for something else: zsh looks for files like [fd00::1].
    command = f"exo cluster join {quote(item['code'] + '@' + str(item['address']).removesuffix(f':{DOOR_PORT}'))}"
    if not host.takes_summary:
        host.show_item(INVITATION, {**reply, "item": {**item, "command": command}})
        return
    host.console.say(f"within {item['seconds_left'] // 60} minutes, on the one machine that is to join:")
    host.console.data(command)


def promote(
    ctx: typer.Context,
    node: Annotated[str, typer.Argument(metavar="NODE", help="Its id, the beginning of it, or its name.")],
    timeout: Annotated[
        float, typer.Option(metavar="TIME", help="How long to wait until it is.", show_default="15s")
    ] = 15.0,
    output: OutputOption = None,
    endpoint: EndpointOption = None,
) -> None:
    """Make a node the master now.

    The one before hands over; runners and open chats notice nothing.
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
    typer.Option(metavar="HOST:PORT", help="Where other nodes reach the node that is started, as of exo node start."),
]
StrictOption = Annotated[
    bool, typer.Option("--strict", help="A cluster that never goes on without a majority of its voters.")
]


def init(
    ctx: typer.Context, listen: ListenOption = None, strict: StrictOption = False, output: OutputOption = None
) -> None:
    """Begin a cluster that other machines can join.

    It makes the secret of the cluster, starts a node in the background unless one runs, and prints what to type on the
    next machine. Where there is a cluster already, it only lets one more machine in.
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
            host.console.say("this machine belongs to a cluster already")
            if client is None:
                start(host, options)
        issue_invitation(host, client or stack.enter_context(Client(local_endpoint())))


def _found(host: Host, options: NodeOptions) -> None:
    """A node with a secret that is new. Where it does not start there is no cluster either, and so no secret."""
    file = host.config.secret
    try:
        keep_secret(file, fresh_secret())
        start(host, options)
    except BaseException:
        file.unlink(missing_ok=True)
        raise
    host.console.say(f"the secret of this cluster is in {file}")


def started_with(listen: str | None, peers: tuple[str, ...] = (), *, strict: bool = False) -> NodeOptions:
    """What the node of this machine is started with. Raises UsageError."""
    from exo_cli.engine.net.addresses import checked_address

    if listen is not None:
        checked_address(listen, "--listen")
    return NodeOptions(listen=listen, peers=peers, strict=strict)


def _check_strict(client: Client) -> None:
    """Only who founds a cluster makes it strict. Raises ConflictError: this one was founded, and is not."""
    if not client.call("status")["item"]["strict"]:
        raise ConflictError("the cluster of this machine was founded without --strict", "exo cluster invite")


def _check_knows(client: Client, secret: Secret | None) -> None:
    """A node reads the secret when it starts. Raises ConflictError: this one has another one, or none."""
    known = client.call("cluster")["item"].get("fingerprint")
    if secret is None or known != secret.fingerprint:
        raise ConflictError(
            f"the node of this machine (pid {client.hello.get('pid')}) was started without the secret of a cluster",
            "exo node stop && exo cluster init",
        )


def _check_listens(client: Client, listen: str | None) -> None:
    """Raises ConflictError: the node that runs listens elsewhere than it is to."""
    if listen is not None and listen != (now := client.call("node")["item"]["listen"]):
        raise ConflictError(
            f"the node of this machine listens on {now} already", f"exo node stop && exo cluster init --listen {listen}"
        )


STOP_SECONDS = 30.0
DISMISS_SECONDS = 12.0
HANDOVER_SECONDS = 20.0  # a node that was lost just before counts for half of them


def leave(
    ctx: typer.Context,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask first.")] = False,
) -> None:
    """Make this machine leave its cluster.

    Its node is stopped, and the secret of the cluster deleted. What is placed on this machine ends. Its event log is
    kept aside; models, and who this node is, stay.
    """
    host = Host.of(ctx)
    with hold(host, "leave"):
        paths, client = host.config, running()
        if client is None and not paths.secret.exists() and not paths.log.exists():
            host.console.say("this machine belongs to no cluster")
            return
        if not yes:
            question = "This ends what is placed on this machine. Leave the cluster?"
            about, unasked = "this machine is to leave its cluster", "exo cluster leave --yes"
            confirm.ask(host.console, question, about=about, unasked=unasked)
        if client is not None:
            with client:
                _part(host, client)
        with HomeLock(paths):
            kept = put_aside(paths, time.strftime("%Y%m%dT%H%M%SZ", time.gmtime()))
    host.console.say("this machine belongs to no cluster any more")
    if kept is not None:
        host.console.say("its event log was moved to:")
        host.console.data(visible(str(kept)))


def _part(host: Host, client: Client) -> None:
    """Stop the node; then the others are told, since one that runs would join again."""
    node_id = client.hello.get("node_id")
    nodes: list[Message] = [] if client.hello.get("solo") else client.call("nodes")["items"]
    if len(nodes) > 1:
        _hand_over(host, client, node_id)
    stop_node(client, STOP_SECONDS, host.console.progress)
    others = [each["addresses"][0] for each in nodes if each["node_id"] != node_id and each["addresses"]]
    if others and not any(_is_told(host, address, node_id) for address in others):
        host.console.say("no other node could be told: they notice it within ten seconds")
    host.console.end_progress()


def _hand_over(host: Host, client: Client, node_id: object) -> None:
    """Have another node be master, and most voters others than this one, as far as there are any.

    Else they would miss it for ten seconds, and a strict cluster would wait for it for ever.
    """
    end, refused = time.monotonic() + HANDOVER_SECONDS, set[object]()
    while time.monotonic() < end:
        nodes: list[Message] = client.call("nodes")["items"]
        others = [each for each in nodes if each["node_id"] != node_id and each["state"] == "alive"]
        voters = [each for each in nodes if each["voter"]]
        if any(each["master"] for each in others):
            if 2 * sum(each in others for each in voters) > len(voters):
                return
            host.console.progress("waiting until the others go on without this machine")
            time.sleep(0.1)
            continue
        if not (able := [each["node_id"] for each in others if each["node_id"] not in refused]):
            return
        try:
            host.follow(client.stream("promote", node_id=able[0], timeout_seconds=5.0, **host.command()))
        except ExoError:
            refused.add(able[0])  # it comes and goes, or has just gone


def _is_told(host: Host, address: str, node_id: object) -> bool:
    host.console.progress(f"telling the node at {address}")
    try:
        with Client(Endpoint(address, "the cluster")) as other:
            other.call("dismiss", deadline_seconds=DISMISS_SECONDS, node_id=node_id, **host.command())
    except NotFoundError:
        return True  # they have noticed
    except ExoError:
        return False
    return True


ROTATION = views.Kind("Rotation", "secret", "fingerprint", ())
ROTATE_SECONDS = 60.0


def rotate(
    ctx: typer.Context,
    yes: Annotated[
        bool, typer.Option("--yes", "-y", help="Leave nodes outside that are away, and do not ask.")
    ] = False,
    output: OutputOption = None,
) -> None:
    """Give the cluster a new secret.

    Every node that is alive gets it, and from then on the one before lets nobody in: neither a machine that was lost,
    nor one that is away meanwhile, which has to leave and join again. Runners and open chats go on.
    """
    host = Host.of(ctx)
    with hold(host, "rotate"):
        if read_secret(host.config.secret) is None:
            raise ConflictError("this machine has no secret of a cluster", "exo cluster init")
        with Client(local_endpoint()) as client:
            reply = _rotated(host, client, yes=yes)
    if not host.takes_summary:
        host.show_item(ROTATION, reply)
        return
    item: Message = reply["item"]
    count = len(item["nodes"])
    host.console.say(f"the cluster has a new secret, on {count} {'node' if count == 1 else 'nodes'}; its fingerprint:")
    host.console.data(visible(str(item["fingerprint"])))
    for each in item["late"]:
        host.console.say(f"{visible(each)} does not answer; it takes the new secret when it is back")
    for each in item["outside"]:
        host.console.say(f"{visible(each)} is outside; there: exo cluster leave, then exo cluster join")


def _rotated(host: Host, client: Client, *, yes: bool) -> Message:
    try:
        return client.call("rotate", deadline_seconds=ROTATE_SECONDS, yes=yes)
    except ConflictError as error:
        if error.code != "away" or not host.console.is_typed:
            raise
        question, about = f"{visible(error.message)}. Go on?", "nodes may be left outside"
        confirm.ask(host.console, question, about=about, unasked="exo cluster rotate --yes")
        return client.call("rotate", deadline_seconds=ROTATE_SECONDS, yes=True)


FOLLOW_SECONDS = 30.0
_EXAMPLE = "exo cluster join k7mr-3xwt@192.168.1.20"


def join(
    ctx: typer.Context,
    invitation: Annotated[
        str | None,
        typer.Argument(
            metavar="CODE@HOST", help="What exo cluster invite prints there; - reads it from stdin.", show_default=False
        ),
    ] = None,
    secret_file: Annotated[
        Path | None, typer.Option(metavar="FILE", help="The secret of the cluster, in place of a code.")
    ] = None,
    peer: Annotated[
        list[str] | None, typer.Option(metavar="HOST:PORT", help="With --secret-file: a node of the cluster.")
    ] = None,
    listen: ListenOption = None,
    output: OutputOption = None,
) -> None:
    """Make this machine a node of a cluster.

    The code is from a machine that is in it: exo cluster invite. It works once, so it does no harm that others on this
    machine can see it while the command runs.
    """
    host = Host.of(ctx)
    if (invitation is None) == (secret_file is None) or (secret_file is None) != (not peer):
        raise UsageError("either a code and where it is from, or --secret-file with --peer", _EXAMPLE)
    from exo_cli.engine.net.addresses import check_listens

    with hold(host, "join"):
        started_with(listen)
        if secret_file is None:
            code, place = parse_invitation(sys.stdin.readline() if invitation == "-" else invitation or "")
            _check_free(host.config)
            if listen is not None:
                check_listens(listen)
            secret, peers = _let_in(code, *place)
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
        host.console.say(f"this machine is one of {len(item['nodes'])} nodes of the cluster")
        host.console.data(views.said(item["cluster_id"]))


def parse_invitation(typed: str) -> tuple[Code, tuple[str, int]]:
    """The code, and host and port of the door. Raises UsageError, which does not show the code."""
    from exo_cli.engine.net.addresses import split_address

    written, _, place = typed.strip().rpartition("@")
    if place.count(":") > 1 and not place.startswith("["):
        place = f"[{place}]"  # an IPv6 address as other programs show it
    has_port = place.rpartition("]")[2].count(":") == 1
    try:
        return parse_code(written), split_address(place if has_port else f"{place}:{DOOR_PORT}")
    except ValueError as error:
        raise UsageError(f"this is not CODE@HOST: {error}", _EXAMPLE) from None


def _check_free(paths: Paths) -> None:
    """Refuse what belongs elsewhere, before a code is used up. Raises ConflictError."""
    if read_secret(paths.secret) is not None:
        raise ConflictError("this machine belongs to a cluster already", "exo cluster leave")
    check_none_runs()
    if others := _other_nodes(paths.log):
        raise ConflictError(f"this machine belongs to a cluster with {others} more nodes", "exo cluster leave")


def _other_nodes(log: Path) -> int:
    """How many nodes there are beside this one, by the end of its log."""
    from exo_cli.engine.log.reader import Entry, scan, segments_of
    from exo_cli.engine.node.bootstrap import Folding

    if not log.is_dir() or not (segments := segments_of(log)):
        return 0
    folding = Folding()
    for seen in scan(segments[-1]):
        if isinstance(seen, Entry):
            folding.visit(seen.line)
    return max(0, len(folding.state.nodes) - 1)


def _let_in(code: Code, host: str, port: int) -> tuple[Secret, tuple[str, ...]]:
    """The secret, and where nodes are: the one whose door it was answers where the door did."""
    from exo_cli.engine.client.pairing import let_in
    from exo_cli.engine.net.addresses import join_address

    given = let_in(host, port, code)
    return parse_secret(given.secret), tuple(dict.fromkeys((join_address(host, given.port), *given.addresses)))


def _secret_in(file: Path, peers: tuple[str, ...]) -> Secret:
    from exo_cli.engine.net.addresses import checked_address

    for each in peers:
        checked_address(each)
    if (secret := read_secret(file)) is None:
        raise NotFoundError(f"there is no file {file}", f"ls -l {file.parent}")
    return secret


def _begin(host: Host, options: NodeOptions) -> None:
    try:
        start(host, options)
    except KeyboardInterrupt:
        host.config.secret.unlink(missing_ok=True)  # nothing is left that stands in the way of another try
        raise
    except ExoError as error:
        # A chat may have begun one meanwhile. The code is used up, so this machine keeps the secret and starts later.
        first = "exo node stop && " if error.exit_code is ExitCode.CONFLICT else ""
        error.hints = (f"{first}exo node start --detach {' '.join(options.words)}", *error.hints)
        raise
    host.interrupted = "interrupted; the node runs, and goes on joining (exo node show)"


def _followed(host: Host) -> Message:
    """The cluster, once this node belongs to it."""
    end = time.monotonic() + FOLLOW_SECONDS
    with Client(local_endpoint()) as client:
        while True:
            facts: Message = client.call("node")["item"]
            if facts["phase"] == "following" and facts["state"] == "alive":
                host.console.end_progress()
                return client.call("cluster")
            if time.monotonic() > end:
                tried = "".join(f"\n  {address}: {why}" for address, why in facts["tried"].items())
                raise WaitTimeoutError(
                    f"the node runs, and has found no master within {FOLLOW_SECONDS:.0f} s{tried}", "exo node show"
                )
            host.console.progress(f"joining: the node is {facts['phase']}")
            time.sleep(0.1)


app = typer.Typer(
    help="Bring machines into one cluster, and look after it.",
    rich_markup_mode=None,
    add_completion=False,
    no_args_is_help=True,
)
app.command()(init)
app.command()(join)


@app.command()
def invite(ctx: typer.Context, output: OutputOption = None) -> None:
    """Let one more machine into the cluster.

    It prints what to type there. The code works once, for ten minutes, and bears three tries. A new one ends the one
    before. The machine that joins has to reach this one on port 7100, or on the port that is printed.
    """
    host = Host.of(ctx)
    with host.connect() as client:
        issue_invitation(host, client)


@app.command()
def show(ctx: typer.Context, output: OutputOption = None, endpoint: EndpointOption = None) -> None:
    """Show the cluster, its nodes, and who may join.

    The fingerprint says whether two machines have the same secret, and nothing about it.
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
    for each in nodes:
        yield "node", " ".join(views.said(each.get(key)) for key in ("node_id", "name", "state", "addresses"))
    invitation: Message | None = item.get("invitation")
    if invitation is not None:
        left = f"{views.said(invitation.get('seconds_left'))} s and {views.said(invitation.get('tries_left'))} tries"
        yield "invitation", f"open at {views.said(invitation.get('address'))} for {left}"
    yield "not let in", views.said(item.get("refused"))
