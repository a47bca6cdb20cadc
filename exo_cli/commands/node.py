"""`exo node`: start, stop, list and show; the other commands of the group have modules of their own.

`exo node service`: have the system start this machine's node, and start it again when it fails.

What `exo node start` can be told, and what of it is refused before a node is begun.

`exo node logs`: what a node has said, and what it says.

`exo node drain`, `exo node uncordon`: have a node emptied, in order, and take it into use again.
"""

import inspect
import os
import re
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import typer

from exo_cli import watch as exo_cli_watch
from exo_cli.api import (
    EndpointOption,
    Format,
    HeadersOption,
    Host,
    NotFoundError,
    OutputOption,
    UsageError,
    keep_alive_seconds,
)
from exo_cli.engine.client.daemon import check_none_runs, node_started, stop_node
from exo_cli.engine.client.endpoint import Message
from exo_cli.engine.client.service import Service, install, service_of, uninstall, wanted
from exo_cli.engine.core.lib.units import bytes_of
from exo_cli.engine.options import CPU_DTYPES, NodeOptions
from exo_cli.engine.system.log_files import lines_behind
from exo_cli.engine.system.paths import unusable
from exo_cli.settings import OFF
from exo_cli.ui import views
from exo_cli.ui.console import visible
from exo_cli.watch import RECONNECT_SECONDS, ReconnectOption, WatchOption

NodeArgument = Annotated[str, typer.Argument(metavar="NODE", help="Its id, the beginning of it, or its name.")]


def drain(
    ctx: typer.Context,
    node: NodeArgument,
    timeout: Annotated[
        float,
        typer.Option(
            metavar="TIME", help="How long its models may take to move, and open chats to end.", show_default="10m"
        ),
    ] = 600.0,
    force: Annotated[
        bool, typer.Option("--force", help="End what is still there after that time, also where there is no room.")
    ] = False,
    output: OutputOption = None,
    endpoint: EndpointOption = None,
) -> None:
    """Move everything off a node, and place nothing new there.

    Each of its models is ready on other nodes before it ends here, and open chats go on to their end. The cluster does
    it by itself: who breaks this off leaves the node cordoned, and what is there goes on moving.
    """
    host = Host.of(ctx)
    with host.connect() as client:
        told = client.stream(
            "drain", node_id=node.removeprefix("node/"), timeout_seconds=timeout, force=force, **host.command()
        )
        reply = host.follow(told, partial(_hear, host))
    _show(host, reply, "drained")


def _hear(host: Host, event: Message) -> None:
    if event.get("type") == "cordoned":
        name = visible(str((event.get("item") or {}).get("node_id")))
        host.interrupted = (
            f"interrupted; node {name} stays cordoned, and what is there goes on moving"
            f" (exo node drain {name} waits for it, exo node uncordon {name} ends it)"
        )
        host.console.say(f"node {name} is cordoned: nothing new is placed there")
    host.hear(event)


def uncordon(
    ctx: typer.Context, node: NodeArgument, output: OutputOption = None, endpoint: EndpointOption = None
) -> None:
    """Place models on a node again. What has moved away stays where it is."""
    host = Host.of(ctx)
    with host.connect() as client:
        _show(host, client.call("uncordon", node_id=node.removeprefix("node/"), **host.command()), "uncordoned")


def _show(host: Host, reply: Message, word: str) -> None:
    if not host.takes_summary:
        host.show_item(views.NODE, reply)
    else:
        host.console.data(f"{word} {visible(str(reply['item']['node_id']))}")


LINE = views.Kind(
    "LogLine",
    "line",
    "at",
    tuple(views.Column(key.upper(), views.shown(key)) for key in ("at", "level", "source", "text")),
)
_LOGGED = re.compile(r"(\d{4}-\d\d-\d\dT\S+Z) ([A-Z]+) ([\w.]+): (.*)")
_LOOK_SECONDS = 0.2


def logs(
    ctx: typer.Context,
    node: Annotated[
        str | None,
        typer.Argument(metavar="NODE", help="Its id, the beginning of it, or its name.", show_default="this machine's"),
    ] = None,
    lines: Annotated[int, typer.Option("--lines", "-n", min=0, help="How many of the last lines.")] = 50,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Go on with what comes.")] = False,
    output: OutputOption = None,
    endpoint: EndpointOption = None,
) -> None:
    """Print what a node has said: this machine's, whether or not it runs, or any other of the cluster.

    As JSON a line has its time, level and source; those of a traceback have only their text.
    """
    host = Host.of(ctx)
    told = _told(host, node, lines, follow) if node or host.chosen else _here(host, lines, follow)
    if not (host.takes_summary or follow):
        host.show_list(LINE, {"items": [_item(line) for line in told]})
        return
    for line in told:
        if host.takes_summary:
            host.console.text(f"{line}\n")
        elif host.format is Format.JSON:  # a document would never end
            host.lines([_item(line)])
        else:
            host.show_list(LINE, {"items": [_item(line)]})
            host.headers = False


def _item(line: str) -> Message:
    """A line as scripts get it."""
    found = _LOGGED.fullmatch(line)
    at, level, source, text = found.groups() if found else (None, None, None, line)
    return {"at": at, "level": level, "source": source, "text": text}


def _told(host: Host, node: str | None, count: int, follow: bool) -> Iterator[str]:
    """Of the node that is asked, or of another one that it asks."""
    node_id = node and node.removeprefix("node/")
    with host.connect() as client:
        for event in client.stream("node_logs", node_id=node_id, lines=count, follow=follow):
            if event.get("type") == "line":
                yield str(event.get("text"))


def _here(host: Host, count: int, follow: bool) -> Iterator[str]:
    """Of this machine: its file says most when the node does not run any more."""
    path = host.config.output()
    try:
        found, place = lines_behind(path, None, whole=not follow)
        if place is None:
            raise NotFoundError(f"no node was started here yet ({path})", "exo node start --detach")
        yield from found[-count:] if count else ()
        while follow:
            time.sleep(_LOOK_SECONDS)
            found, place = lines_behind(path, place)
            yield from found
    except OSError as error:
        raise unusable(path, error, "cannot read") from None


NAME_CHARACTERS = 128
KeepAliveOption = Annotated[
    str | None, typer.Option(metavar="TIME", help="Unload what is placed here after so long without a chat: 10m, 1h.")
]
EngineOption = Annotated[
    str | None,
    typer.Option(
        metavar="NAME", envvar="EXO_ENGINE", show_envvar=False, show_default="auto",
        help="The engine of what is placed here: auto, mlx or llamacpp.",
    ),
]  # fmt: skip
ListenOption = Annotated[
    str | None,
    typer.Option(metavar="HOST:PORT", help="Where other nodes reach this one; PORT, PORT+1 and PORT+2 are used."),
]
AdvertiseOption = Annotated[
    str | None,
    typer.Option(metavar="HOST[:PORT]", help="What others are told instead, as behind NAT or in a container."),
]
PeerOption = Annotated[
    list[str] | None, typer.Option(metavar="HOST:PORT", help="A node to join; may be given several times.")
]
NameOption = Annotated[
    str | None, typer.Option(metavar="NAME", help="A name for people.", show_default="the machine's")
]
FsyncOption = Annotated[
    bool, typer.Option("--fsync/--no-fsync", help="Whether records are forced to disk before they count.")
]
RecordOption = Annotated[
    Path | None,
    typer.Option(metavar="FILE", help="Record what this node is told and what it does, for 'exo replay FILE --rerun'."),
]
ChaosOption = Annotated[
    str | None,
    typer.Option(
        metavar="FAULTS",
        help="Lose and delay messages on purpose, for tests: drop=5%,lose=1%,delay=10ms-200ms,seed=7.",
    ),
]
PrefixesOption = Annotated[
    str | None,
    typer.Option(metavar="SIZE", help="Keep on disk what models have read of conversations, up to 2GB, say."),
]
TrustOption = Annotated[
    bool,
    typer.Option("--trust-remote-code", help="Run program code that comes with a model. It can do all that you can."),
]
VoteOption = Annotated[
    bool,
    typer.Option("--vote/--no-vote", help="Whether it has a say in who is master; not for one that comes and goes."),
]
StrictOption = Annotated[
    bool,
    typer.Option("--strict", help="Found a cluster that never goes on without a majority of its voters."),
]
CpuDtypeOption = Annotated[
    str | None,
    typer.Option(
        metavar="DTYPE", show_default="stored",
        help="How MLX holds weights on a CPU: as stored, or float32 (more memory, and slower).",
    ),
]  # fmt: skip

ShareOption = Annotated[
    bool,
    typer.Option("--share/--no-share", help="Whether model files are taken from other nodes, and given to them."),
]
BeaconOption = Annotated[
    bool,
    typer.Option("--beacon/--no-beacon", help="Whether near nodes with the same secret are looked for (UDP 7100)."),
]
InterfaceOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="NAME|ADDRESS", help="Where to look for them; may be given several times.", show_default="everywhere"
    ),
]


def given(params: Mapping[str, Any]) -> NodeOptions:
    """What was chosen, by the names of the parameters of `exo node start`. Raises UsageError."""
    options = NodeOptions(
        listen=params["listen"],
        advertise=params["advertise"],
        peers=tuple(params["peer"] or ()),
        name=params["name"],
        solo=params.get("solo", False),
        engine=params["engine"],
        keep_alive_seconds=keep_alive_seconds(params["keep_alive"]),
        fsync=params["fsync"],
        record=params["record"],
        share=params["share"],
        trusts_code=params["trust_remote_code"],
        prefixes_bytes=prefixes_bytes(params["save_prefixes"]),
        cpu_dtype=params["cpu_dtype"],
        votes=params["vote"],
        strict=params["strict"],
        beacon=params["beacon"],
        interfaces=tuple(params["interface"] or ()),
        chaos=params.get("chaos"),
    )
    check(options)
    return options


def prefixes_bytes(given: str | None) -> int:
    """`--save-prefixes` in bytes. Raises UsageError."""
    size = 0 if given is None else bytes_of(given)
    if size is None:
        raise UsageError(
            f"--save-prefixes: {given!a} is no size like 500MB or 2GB", "exo node start --save-prefixes 2GB"
        )
    return size


def check(options: NodeOptions) -> None:
    """Refuse what no node can be started with, before one is begun. Raises UsageError."""
    from exo_cli.engine.net.addresses import FIRST_PORTS, advertised_address, checked_address
    from exo_cli.engine.net.faults import faults_of
    from exo_cli.engine.plugins import engine_fault

    if options.listen is not None:
        checked_address(options.listen, "--listen")
    if options.advertise is not None:
        advertised_address(options.advertise, FIRST_PORTS[0])
    for peer in options.peers:
        checked_address(peer, "--peer")
    if options.strict and options.peers:
        raise UsageError(
            "--strict is for the node that founds a cluster, and --peer joins one", "exo node start --strict"
        )
    if options.chaos is not None:
        faults_of(options.chaos)
    for each in options.interfaces:
        _check_interface(each)
    if options.name is not None and (fault := _name_fault(options.name)):
        raise UsageError(f"--name {fault}", "exo node start --name desk")
    if options.record is not None:
        from exo_cli.engine.node.recorder import check_target

        check_target(options.record)
    if options.engine is not None and (fault := engine_fault(options.engine)):
        raise UsageError(fault, "exo node start --engine auto")
    if options.cpu_dtype not in (None, *CPU_DTYPES):
        raise UsageError(
            f"--cpu-dtype: {options.cpu_dtype!a} is none of {', '.join(CPU_DTYPES)}",
            "exo node start --cpu-dtype stored",
        )


def _check_interface(wanted: str) -> None:
    """An address may come later, as with a cable; a name that the system does not know is a slip. Raises UsageError."""
    import ipaddress
    import socket

    names = [name for _, name in socket.if_nameindex()]
    with suppress(ValueError):
        ipaddress.ip_address(wanted)
        return
    if wanted not in names:
        there = ", ".join(names)
        raise UsageError(
            f"--interface: there is no {wanted!a} here, but {there}", f"exo node start --interface {names[-1]}"
        )


def _name_fault(name: str) -> str | None:
    if not name.strip():
        return "is empty"
    if len(name) > NAME_CHARACTERS:
        return f"has {len(name)} characters, at most {NAME_CHARACTERS} are allowed"
    return f"has characters that cannot be shown: {name!a}" if visible(name) != name else None


PrintOption = Annotated[bool, typer.Option("--print", help="Print the file that would be written, and do nothing.")]
_OTHERS = {"ctx", "detach", "solo", "output", "chaos"}  # faults are for an hour, a service is for good


def group(start: Callable[..., None]) -> typer.Typer:
    """The commands. `start`: whose options a service takes too."""
    app = typer.Typer(
        help="Have the system run this machine's node.",
        rich_markup_mode=None,
        add_completion=False,
        no_args_is_help=True,
    )
    own, theirs = inspect.signature(_install).parameters, inspect.signature(start).parameters
    shared = [each for name, each in theirs.items() if name not in _OTHERS]

    def command(ctx: typer.Context, show: PrintOption = False, **_: object) -> None:
        _install(ctx, show)

    command.__doc__ = _install.__doc__
    command.__signature__ = inspect.Signature([*own.values(), *shared])  # type: ignore[attr-defined]
    app.command("install")(command)
    app.command("uninstall")(_uninstall)
    return app


def _install(ctx: typer.Context, show: PrintOption = False) -> None:
    """Have the system start the node, now and at each login, with the options of exo node start.

    Given again it changes the options. No root is needed.
    """
    host, options = Host.of(ctx), given(ctx.params)
    if options.record is not None:  # the system starts it in another folder
        options = replace(options, record=options.record.absolute())
    service = _service(host, options.words)
    if show:
        host.console.text(service.text.decode())
        return
    if not service.file.exists():
        check_none_runs()  # one that was started by hand has the folders
    is_new = install(service)
    host.console.say(f"the node {'runs' if is_new else 'ran already'} as a service; its file is {service.file}")
    for hint in service.hints:
        host.console.say(f"hint: {hint}")
    host.console.data(service.wanted.name)


def _uninstall(ctx: typer.Context) -> None:
    """End the node, and have the system start it no more."""
    host = Host.of(ctx)
    service = _service(host, ())
    was_there = uninstall(service)
    host.console.say(f"{service.file} is gone" if was_there else "no service is installed")


def _service(host: Host, words: Sequence[str]) -> Service:
    return service_of(sys.platform, wanted(host.config, words, os.environ), os.environ)


app = typer.Typer(
    help="Start, stop and look at nodes.", rich_markup_mode=None, add_completion=False, no_args_is_help=True
)
_STARTED = ("node_id", "name", "pid", "listen", "output")


@app.command()
def start(
    ctx: typer.Context,
    detach: Annotated[
        bool, typer.Option("--detach", "-d", help="Run in the background; print node id and pid.")
    ] = False,
    listen: ListenOption = None,
    advertise: AdvertiseOption = None,
    peer: PeerOption = None,
    name: NameOption = None,
    fsync: FsyncOption = True,
    share: ShareOption = True,
    beacon: BeaconOption = True,
    interface: InterfaceOption = None,
    record: RecordOption = None,
    chaos: ChaosOption = None,
    keep_alive: KeepAliveOption = None,
    save_prefixes: PrefixesOption = None,
    cpu_dtype: CpuDtypeOption = None,
    trust_remote_code: TrustOption = False,
    vote: VoteOption = True,
    strict: StrictOption = False,
    solo: Annotated[bool, typer.Option("--solo", hidden=True)] = False,
    engine: EngineOption = None,
    output: OutputOption = None,
) -> None:
    """Start a node on this machine.

    It runs in the foreground until it is stopped (Ctrl-C, or exo node stop), or in the background with --detach.

    With the secret of a cluster (exo cluster init) other machines reach it, and all that nodes say to each other is
    encrypted. The numbers that the ranks of a split model exchange are not: they are neither encrypted nor
    authenticated. Without a secret only this machine reaches it.
    """
    host, options = Host.of(ctx), given(ctx.params)
    if detach:
        _start_detached(host, options.words)
        return
    from exo_cli.engine.node.node import run

    host.interrupted = "stopped"
    run(options, on_ready=lambda facts: _say_ready(host, facts))


def _say_ready(host: Host, facts: dict[str, Any]) -> None:
    listens = f" listens on {facts['listen']}," if facts.get("listen") else ""
    host.console.say(f"node {facts.get('node_id')} ({facts.get('name')}){listens} pid {facts.get('pid')}")
    if facts.get("log_dir"):
        host.console.say(f"its event log is in {facts['log_dir']}")


def _start_detached(host: Host, arguments: list[str]) -> None:
    check_none_runs()
    # All that files and variables say is among these words: what is not, was turned off.
    item = node_started(host.config.output(), *arguments, **{OFF: "1"})
    for address, why in item["tried"].items():
        host.console.say(f"warning: peer {address}: {why} (it is tried again)")
    if item.get("chaos"):
        host.console.say(f"warning: --chaos {item['chaos']} is on: this node loses or delays messages on purpose")
    if not host.takes_summary:
        host.show_item(views.NODE, {"item": {key: item.get(key) for key in _STARTED}})
    else:
        _say_ready(host, item | {"log_dir": None})
        host.console.data(f"{item['node_id']} {item['pid']}")


@app.command()
def stop(
    ctx: typer.Context,
    timeout: Annotated[
        float, typer.Option(metavar="TIME", help="How long to wait until it is gone.", show_default="30s")
    ] = 30.0,
    endpoint: EndpointOption = None,
) -> None:
    """Stop the node, and wait until it is gone."""
    host = Host.of(ctx)
    with host.connect() as client:
        stop_node(client, timeout, host.console.progress)
    host.console.end_progress()


@app.command("list")
def list_nodes(
    ctx: typer.Context,
    watch: WatchOption = False,
    reconnect_timeout: ReconnectOption = RECONNECT_SECONDS,
    output: OutputOption = None,
    headers: HeadersOption = True,
    endpoint: EndpointOption = None,
) -> None:
    """List the nodes of the cluster."""
    host = Host.of(ctx)
    if watch:
        exo_cli_watch.watch(host, views.NODE, "nodes", reconnect_timeout)
    with host.connect() as client:
        host.show_list(views.NODE, client.call("nodes"), "no nodes")


@app.command()
def show(
    ctx: typer.Context,
    node: Annotated[
        str | None,
        typer.Argument(
            metavar="NODE", help="Its id, the beginning of it, or its name.", show_default="the one that is asked"
        ),
    ] = None,
    output: OutputOption = None,
    endpoint: EndpointOption = None,
) -> None:
    """Show one node."""
    host = Host.of(ctx)
    with host.connect() as client:
        host.show_item(views.NODE, client.call("node", node_id=node and node.removeprefix("node/")))


app.command()(logs)
app.command()(drain)
app.command()(uncordon)
app.add_typer(group(start), name="service")
