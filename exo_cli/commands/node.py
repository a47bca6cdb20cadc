"""`exo node`: start, stop, list, show, logs, drain, uncordon and service."""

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

NodeArgument = Annotated[str, typer.Argument(metavar="NODE", help="Node name, ID or ID prefix.")]


def drain(
    ctx: typer.Context,
    node: NodeArgument,
    timeout: Annotated[
        float,
        typer.Option(metavar="TIME", help="Time allowed for migration and for requests to finish.", show_default="10m"),
    ] = 600.0,
    force: Annotated[
        bool, typer.Option("--force", help="Delete instances left at the timeout, even if they fit nowhere else.")
    ] = False,
    output: OutputOption = None,
    endpoint: EndpointOption = None,
) -> None:
    """Cordon a node and migrate its instances to other nodes.

    Each instance stops only after its replacement is ready and its running requests finish. If you interrupt this
    command, the node stays cordoned and the migration continues.
    """
    host = Host.of(ctx)
    with host.connect() as client:
        stream = client.stream(
            "drain", node_id=node.removeprefix("node/"), timeout_seconds=timeout, force=force, **host.command()
        )
        reply = host.follow(stream, partial(_hear, host))
    _show(host, reply, "drained")


def _hear(host: Host, event: Message) -> None:
    if event.get("type") == "cordoned":
        name = visible(str((event.get("item") or {}).get("node_id")))
        host.interrupted = (
            f"interrupted; node {name} stays cordoned and keeps draining"
            f" (exo node drain {name} waits for it, exo node uncordon {name} cancels it)"
        )
        host.console.say(f"node {name} is cordoned: it accepts no new instances")
    host.hear(event)


def uncordon(
    ctx: typer.Context, node: NodeArgument, output: OutputOption = None, endpoint: EndpointOption = None
) -> None:
    """Allow placement on a node again. Migrated instances do not move back."""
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
        typer.Argument(metavar="NODE", help="Node name, ID or ID prefix.", show_default="the local node"),
    ] = None,
    lines: Annotated[int, typer.Option("--lines", "-n", min=0, help="Number of recent lines to show.")] = 50,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Stream new lines.")] = False,
    output: OutputOption = None,
    endpoint: EndpointOption = None,
) -> None:
    """Print the logs of any node in the cluster.

    The local node's logs are available even when it is stopped. In JSON output each line has a time, level and source,
    except traceback lines, which have only text.
    """
    host = Host.of(ctx)
    log_lines = _told(host, node, lines, follow) if node or host.chosen else _here(host, lines, follow)
    if not (host.takes_summary or follow):
        host.show_list(LINE, {"items": [_item(line) for line in log_lines]})
        return
    for line in log_lines:
        if host.takes_summary:
            host.console.text(f"{line}\n")
        elif host.format is Format.JSON:  # a single JSON document cannot be streamed
            host.lines([_item(line)])
        else:
            host.show_list(LINE, {"items": [_item(line)]})
            host.headers = False


def _item(line: str) -> Message:
    """Split a log line into time, level, source and text. Unstructured lines have only text."""
    match = _LOGGED.fullmatch(line)
    at, level, source, text = match.groups() if match else (None, None, None, line)
    return {"at": at, "level": level, "source": source, "text": text}


def _told(host: Host, node: str | None, count: int, follow: bool) -> Iterator[str]:
    """Yield log lines over RPC from the connected node, or through it from another node."""
    node_id = node and node.removeprefix("node/")
    with host.connect() as client:
        for event in client.stream("node_logs", node_id=node_id, lines=count, follow=follow):
            if event.get("type") == "line":
                yield str(event.get("text"))


def _here(host: Host, count: int, follow: bool) -> Iterator[str]:
    """Yield lines from the local log file, which works even if the node is stopped."""
    path = host.config.output()
    try:
        lines, position = lines_behind(path, None, whole=not follow)
        if position is None:
            raise NotFoundError(f"no node has run on this machine yet ({path})", "exo node start --detach")
        yield from lines[-count:] if count else ()
        while follow:
            time.sleep(_LOOK_SECONDS)
            lines, position = lines_behind(path, position)
            yield from lines
    except OSError as error:
        raise unusable(path, error, "cannot read") from None


NAME_CHARACTERS = 128
KeepAliveOption = Annotated[
    str | None, typer.Option(metavar="TIME", help="Default idle time before a model is unloaded (e.g. 10m).")
]
EngineOption = Annotated[
    str | None,
    typer.Option(
        metavar="NAME", envvar="EXO_ENGINE", show_envvar=False, show_default="auto",
        help="Default inference engine: auto, mlx or llamacpp.",
    ),
]  # fmt: skip
ListenOption = Annotated[
    str | None,
    typer.Option(metavar="HOST:PORT", help="Address to listen on for peers; uses PORT, PORT+1 and PORT+2."),
]
AdvertiseOption = Annotated[
    str | None,
    typer.Option(metavar="HOST[:PORT]", help="Address to advertise to peers, e.g. behind NAT or in a container."),
]
PeerOption = Annotated[
    list[str] | None, typer.Option(metavar="HOST:PORT", help="Address of a node to join; repeatable.")
]
NameOption = Annotated[
    str | None, typer.Option(metavar="NAME", help="Display name of the node.", show_default="the hostname")
]
FsyncOption = Annotated[
    bool, typer.Option("--fsync/--no-fsync", help="Sync log records to disk before committing them.")
]
RecordOption = Annotated[
    Path | None,
    typer.Option(metavar="FILE", help="Record the node's inputs and effects for 'exo replay FILE --rerun'."),
]
ChaosOption = Annotated[
    str | None,
    typer.Option(
        metavar="FAULTS",
        help="Inject network faults for testing, e.g. drop=5%,lose=1%,delay=10ms-200ms,seed=7.",
    ),
]
PrefixesOption = Annotated[
    str | None,
    typer.Option(metavar="SIZE", help="Persist the prefix cache to disk, up to SIZE (e.g. 2GB)."),
]
TrustOption = Annotated[
    bool,
    typer.Option("--trust-remote-code", help="Run code shipped with a model, with your full privileges."),
]
VoteOption = Annotated[
    bool,
    typer.Option("--vote/--no-vote", help="Vote in master elections; disable on nodes that are often offline."),
]
StrictOption = Annotated[
    bool,
    typer.Option("--strict", help="Create a cluster that requires a quorum of voters to make progress."),
]
CpuDtypeOption = Annotated[
    str | None,
    typer.Option(
        metavar="DTYPE", show_default="stored",
        help="MLX weight dtype on CPU: stored, or float32 (slower, uses more memory).",
    ),
]  # fmt: skip

ShareOption = Annotated[
    bool,
    typer.Option("--share/--no-share", help="Download model files from peers and serve files to them."),
]
BeaconOption = Annotated[
    bool,
    typer.Option("--beacon/--no-beacon", help="Discover cluster peers on the local network (UDP 7100)."),
]
InterfaceOption = Annotated[
    list[str] | None,
    typer.Option(metavar="NAME|ADDRESS", help="Network interface for discovery; repeatable.", show_default="all"),
]


def given(params: Mapping[str, Any]) -> NodeOptions:
    """Build validated node options from the parameters of `exo node start`. Raises UsageError."""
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
    """Parse `--save-prefixes` into bytes, or 0 if unset. Raises UsageError."""
    size = 0 if given is None else bytes_of(given)
    if size is None:
        raise UsageError(
            f"--save-prefixes: invalid size {given!a} (e.g. 500MB or 2GB)", "exo node start --save-prefixes 2GB"
        )
    return size


def check(options: NodeOptions) -> None:
    """Raise UsageError if a node cannot start with these options."""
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
        raise UsageError("--strict creates a cluster and cannot be used with --peer", "exo node start --strict")
    if options.chaos is not None:
        faults_of(options.chaos)
    for interface in options.interfaces:
        _check_interface(interface)
    if options.name is not None and (error := _name_fault(options.name)):
        raise UsageError(f"--name {error}", "exo node start --name desk")
    if options.record is not None:
        from exo_cli.engine.node.recorder import check_target

        check_target(options.record)
    if options.engine is not None and (error := engine_fault(options.engine)):
        raise UsageError(error, "exo node start --engine auto")
    if options.cpu_dtype not in (None, *CPU_DTYPES):
        raise UsageError(
            f"--cpu-dtype: {options.cpu_dtype!a} is not one of {', '.join(CPU_DTYPES)}",
            "exo node start --cpu-dtype stored",
        )


def _check_interface(wanted: str) -> None:
    """Raise UsageError for an unknown interface name. Accept any IP address, since it may be assigned later."""
    import ipaddress
    import socket

    names = [name for _, name in socket.if_nameindex()]
    with suppress(ValueError):
        ipaddress.ip_address(wanted)
        return
    if wanted not in names:
        available = ", ".join(names)
        raise UsageError(
            f"--interface: unknown interface {wanted!a}; available: {available}",
            f"exo node start --interface {names[-1]}",
        )


def _name_fault(name: str) -> str | None:
    if not name.strip():
        return "is empty"
    if len(name) > NAME_CHARACTERS:
        return f"has {len(name)} characters, at most {NAME_CHARACTERS} are allowed"
    return f"contains unprintable characters: {name!a}" if visible(name) != name else None


PrintOption = Annotated[bool, typer.Option("--print", help="Print the service file without installing it.")]
_OTHERS = {"ctx", "detach", "solo", "output", "chaos"}  # fault injection must not persist


def group(start: Callable[..., None]) -> typer.Typer:
    """Build the `exo node service` group. Its install command inherits the options of `start`."""
    app = typer.Typer(
        help="Run the local node as a systemd or launchd service.",
        rich_markup_mode=None,
        add_completion=False,
        no_args_is_help=True,
    )
    install_params, start_params = inspect.signature(_install).parameters, inspect.signature(start).parameters
    node_params = [param for name, param in start_params.items() if name not in _OTHERS]

    def command(ctx: typer.Context, show: PrintOption = False, **_: object) -> None:
        _install(ctx, show)

    command.__doc__ = _install.__doc__
    command.__signature__ = inspect.Signature([*install_params.values(), *node_params])  # type: ignore[attr-defined]
    app.command("install")(command)
    app.command("uninstall")(_uninstall)
    return app


def _install(ctx: typer.Context, show: PrintOption = False) -> None:
    """Install a service that starts the node now and at every login.

    Accepts the options of exo node start; run it again to change them. Does not require root.
    """
    host, options = Host.of(ctx), given(ctx.params)
    if options.record is not None:  # the service has another working directory
        options = replace(options, record=options.record.absolute())
    service = _service(host, options.words)
    if show:
        host.console.text(service.text.decode())
        return
    if not service.file.exists():
        check_none_runs()  # a manually started node would hold the lock
    is_new = install(service)
    host.console.say(f"node is {'now' if is_new else 'already'} running as a service, defined in {service.file}")
    for hint in service.hints:
        host.console.say(f"hint: {hint}")
    host.console.data(service.wanted.name)


def _uninstall(ctx: typer.Context) -> None:
    """Stop the node and remove its service."""
    host = Host.of(ctx)
    service = _service(host, ())
    was_installed = uninstall(service)
    host.console.say(f"removed {service.file}" if was_installed else "no service is installed")


def _service(host: Host, words: Sequence[str]) -> Service:
    return service_of(sys.platform, wanted(host.config, words, os.environ), os.environ)


app = typer.Typer(
    help="Start, stop and inspect nodes.", rich_markup_mode=None, add_completion=False, no_args_is_help=True
)
_STARTED = ("node_id", "name", "pid", "listen", "output")


@app.command()
def start(
    ctx: typer.Context,
    detach: Annotated[
        bool, typer.Option("--detach", "-d", help="Run in the background; print the node ID and PID.")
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

    The node runs in the foreground until Ctrl-C or exo node stop, or in the background with --detach.

    With a cluster secret (exo cluster init), other machines can connect and node-to-node traffic is encrypted.
    Activations exchanged between the ranks of a sharded model are neither encrypted nor authenticated. Without a
    secret, the node accepts only local connections.
    """
    host, options = Host.of(ctx), given(ctx.params)
    if detach:
        _start_detached(host, options.words)
        return
    from exo_cli.engine.node.node import run

    host.interrupted = "stopped"
    run(options, on_ready=lambda info: _say_ready(host, info))


def _say_ready(host: Host, facts: dict[str, Any]) -> None:
    listening = f" listening on {facts['listen']}," if facts.get("listen") else ""
    host.console.say(f"node {facts.get('node_id')} ({facts.get('name')}){listening} pid {facts.get('pid')}")
    if facts.get("log_dir"):
        host.console.say(f"event log: {facts['log_dir']}")


def _start_detached(host: Host, arguments: list[str]) -> None:
    check_none_runs()
    # The arguments already include the settings. Disable config so that it cannot restore overridden ones.
    item = node_started(host.config.output(), *arguments, **{OFF: "1"})
    for address, reason in item["tried"].items():
        host.console.say(f"warning: peer {address}: {reason} (will retry)")
    if item.get("chaos"):
        host.console.say(f"warning: --chaos {item['chaos']} is on: this node drops or delays messages")
    if not host.takes_summary:
        host.show_item(views.NODE, {"item": {key: item.get(key) for key in _STARTED}})
    else:
        _say_ready(host, item | {"log_dir": None})
        host.console.data(f"{item['node_id']} {item['pid']}")


@app.command()
def stop(
    ctx: typer.Context,
    timeout: Annotated[
        float, typer.Option(metavar="TIME", help="Maximum time to wait for the node to exit.", show_default="30s")
    ] = 30.0,
    endpoint: EndpointOption = None,
) -> None:
    """Stop the node and wait for it to exit."""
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
        typer.Argument(metavar="NODE", help="Node name, ID or ID prefix.", show_default="the connected node"),
    ] = None,
    output: OutputOption = None,
    endpoint: EndpointOption = None,
) -> None:
    """Show the details of a node."""
    host = Host.of(ctx)
    with host.connect() as client:
        host.show_item(views.NODE, client.call("node", node_id=node and node.removeprefix("node/")))


app.command()(logs)
app.command()(drain)
app.command()(uncordon)
app.add_typer(group(start), name="service")
