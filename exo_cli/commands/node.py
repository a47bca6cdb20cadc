"""`exo node`: start, stop, restart, list, show, logs, drain, uncordon and service."""

import inspect
import os
import re
import shlex
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import typer

from exo_cli.api import (
    Client,
    ConflictError,
    EndpointOption,
    ExoError,
    Format,
    HeadersOption,
    Host,
    NotFoundError,
    OutputOption,
    UsageError,
    parse_keep_alive,
)
from exo_cli.cmdutil.watch_option import RECONNECT_SECONDS, ReconnectOption, WatchOption, watch_resource
from exo_cli.config.settings import get_settings
from exo_cli.engine.client.daemon import (
    check_no_node_running,
    connect_if_running,
    start_detached_node,
    stop_node,
    wait_for_restart,
    warn_if_logout_isolates,
)
from exo_cli.engine.client.service import (
    LaunchDaemonService,
    Service,
    build_service_spec,
    create_service,
    find_installed_service,
    install_service,
    uninstall_service,
    withheld_variables,
)
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.lib.units import parse_bytes
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.system.node_options import CPU_DTYPES, NodeOptions, parse_device_option
from exo_cli.engine.system.paths import path_error
from exo_cli.engine.system.remembered_options import (
    ONE_OFF_OPTIONS,
    REMEMBERED_TYPES,
    format_options,
    merge_options,
    read_options,
    to_arguments,
    without_one_offs,
    write_options,
)
from exo_cli.schemas import documents
from exo_cli.ui import views
from exo_cli.ui.console import sanitize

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
            rpc.drain(
                node_id=node.removeprefix("node/"), timeout_seconds=timeout, force=force, **host.command_metadata()
            )
        )
        reply = host.follow(stream, partial(_on_drain_event, host))
    _print_node_result(host, reply, "drained")


def _on_drain_event(host: Host, event: rpc.ProgressEvent) -> None:
    if event.get("type") == "cordoned":
        name = sanitize(str((event.get("item") or {}).get("node_id")))
        host.interrupt_message = (
            f"interrupted; node {name} stays cordoned and keeps draining"
            f" (exo node drain {name} waits for it, exo node uncordon {name} cancels it)"
        )
        host.console.info(f"node {name} is cordoned: it accepts no new instances")
    host.show_progress(event)


def uncordon(
    ctx: typer.Context, node: NodeArgument, output: OutputOption = None, endpoint: EndpointOption = None
) -> None:
    """Allow placement on a node again. Migrated instances do not move back."""
    host = Host.of(ctx)
    with host.connect() as client:
        _print_node_result(
            host, client.call(rpc.uncordon(node_id=node.removeprefix("node/"), **host.command_metadata())), "uncordoned"
        )


def _print_node_result(host: Host, reply: rpc.ItemResult[rpc.Node], status: str) -> None:
    if not host.allows_summary:
        host.show_item(views.NODE, reply)
    else:
        host.console.data(f"{status} {sanitize(str(reply['item']['node_id']))}")


LOG_LINE = views.Kind(
    "LogLine",
    "line",
    "at",
    tuple(views.Column(key.upper(), views.field_formatter(key)) for key in ("at", "level", "source", "text")),
)
_LOG_LINE_PATTERN = re.compile(r"(\d{4}-\d\d-\d\dT\S+Z) ([A-Z]+) ([\w.]+): (.*)")
_POLL_SECONDS = 0.2


def logs(
    ctx: typer.Context,
    node: Annotated[
        str | None, typer.Argument(metavar="NODE", help="Node name, ID or ID prefix.", show_default="the local node")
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
    log_lines = (
        _stream_node_logs(host, node, lines, follow)
        if node or host.selected_endpoint
        else _read_local_logs(host, lines, follow)
    )
    if not (host.allows_summary or follow):
        host.show_list(LOG_LINE, {"items": [_parse_log_line(line) for line in log_lines]})
        return
    for line in log_lines:
        if host.allows_summary:
            host.console.text(f"{line}\n")
        elif host.format is Format.JSON:  # a single JSON document cannot be streamed
            host.show_json_lines([_parse_log_line(line)])
        else:
            host.show_list(LOG_LINE, {"items": [_parse_log_line(line)]})
            host.headers = False


def _parse_log_line(line: str) -> documents.LogLine:
    """Split a log line into time, level, source and text. Unstructured lines have only text."""
    match = _LOG_LINE_PATTERN.fullmatch(line)
    at, level, source = match.groups()[:3] if match else (None, None, None)
    return {"at": at, "level": level, "source": source, "text": match[4] if match else line}


def _stream_node_logs(host: Host, node: str | None, count: int, follow: bool) -> Iterator[str]:
    """Yield log lines over RPC from the connected node, or through it from another node."""
    node_id = node and node.removeprefix("node/")
    with host.connect() as client:
        for event in client.stream(rpc.node_logs(node_id=node_id, lines=count, follow=follow)):
            if event.get("type") == "line":
                yield str(event.get("text"))


def _read_local_logs(host: Host, count: int, follow: bool) -> Iterator[str]:
    """Yield lines from the local log file, which works even if the node is stopped."""
    from exo_cli.engine.system.log_files import read_lines_after  # imported lazily for start-up time

    path = host.paths.output()
    try:
        lines, position = read_lines_after(path, None, include_partial=not follow)
        if position is None:
            raise NotFoundError(f"no node has run on this machine yet ({path})", "exo node start --detach")
        yield from lines[-count:] if count else ()
        while follow:
            time.sleep(_POLL_SECONDS)
            lines, position = read_lines_after(path, position)
            yield from lines
    except OSError as error:
        raise path_error(path, error, "cannot read") from None


MAX_NAME_LENGTH = 128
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
    str | None, typer.Option(metavar="HOST:PORT", help="Address to listen on for peers; uses PORT, PORT+1 and PORT+2.")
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
        metavar="FAULTS", help="Inject network faults for testing, e.g. drop=5%,lose=1%,delay=10ms-200ms,seed=7."
    ),
]
SavePrefixesOption = Annotated[
    str | None, typer.Option(metavar="SIZE", help="Persist the prefix cache to disk, up to SIZE (e.g. 2GB).")
]
MaxMemoryOption = Annotated[
    str | None,
    typer.Option(
        metavar="SIZE",
        show_default="all free memory",
        help="Most memory that models may use (e.g. 24GB); 0 is --client.",
    ),
]
ClientOption = Annotated[
    bool, typer.Option("--client/--no-client", help="Use the cluster's models, but hold none and do not vote.")
]
ResetOption = Annotated[bool, typer.Option("--reset", help="Forget the remembered options.")]
DeviceOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="ID[=SIZE]", show_default="all GPUs",
        help="Use only this GPU, up to SIZE of its memory; repeatable. cpu selects none. exo doctor lists the IDs.",
    ),
]  # fmt: skip
LlamaServerOption = Annotated[
    str | None,
    typer.Option(
        metavar="PROGRAM", envvar="EXO_LLAMA_SERVER", show_envvar=False, show_default="auto",
        help="The llama-server that runs GGUF models, or wheel. auto prefers one on PATH if it drives more GPUs.",
    ),
]  # fmt: skip
TrustOption = Annotated[
    bool, typer.Option("--trust-remote-code", help="Run code shipped with a model, with your full privileges.")
]
VoteOption = Annotated[
    bool, typer.Option("--vote/--no-vote", help="Vote in master elections; disable on nodes that are often offline.")
]
StrictOption = Annotated[
    bool, typer.Option("--strict", help="Create a cluster that requires a quorum of voters to make progress.")
]
CpuDtypeOption = Annotated[
    str | None,
    typer.Option(
        metavar="DTYPE", show_default="fastest kernels",
        help="Compute in float32 on a CPU, which is slower: with the weights as stored, or converted to float32.",
    ),
]  # fmt: skip

ShareOption = Annotated[
    bool, typer.Option("--share/--no-share", help="Download model files from peers and serve files to them.")
]
BeaconOption = Annotated[
    bool, typer.Option("--beacon/--no-beacon", help="Discover cluster peers on the local network (UDP 7100).")
]
RdmaOption = Annotated[
    bool,
    typer.Option("--rdma", help="Offer this Mac's Thunderbolt 5 ports to exo place --transport rdma (experimental)."),
]
PreferLinkOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="NAME|ADDRESS",
        help="Send data over this network interface whenever it reaches the peer; repeatable.",
        show_default="the fastest link",
    ),
]
InterfaceOption = Annotated[
    list[str] | None,
    typer.Option(metavar="NAME|ADDRESS", help="Network interface for discovery; repeatable.", show_default="all"),
]


def parse_node_options(params: Mapping[str, Any]) -> NodeOptions:
    """Build validated node options from the parameters of `exo node start`. Raises UsageError."""
    lends_nothing = _is_zero_size(params.get("max_memory"))
    options = NodeOptions(
        listen=params["listen"],
        advertise=params["advertise"],
        peers=tuple(params["peer"] or ()),
        name=params["name"],
        solo=params.get("solo", False),
        engine=params["engine"],
        keep_alive_seconds=parse_keep_alive(params["keep_alive"]),
        fsync=params["fsync"],
        record=params["record"],
        share=params["share"],
        trust_remote_code=params["trust_remote_code"],
        prefix_cache_bytes=parse_prefix_cache_size(params["save_prefixes"]),
        max_memory_bytes=None if lends_nothing else parse_max_memory(params.get("max_memory")),
        client=lends_nothing or params.get("client", False),
        cpu_dtype=params["cpu_dtype"],
        votes=params["vote"],
        strict=params.get("strict", False),
        beacon=params["beacon"],
        interfaces=tuple(params["interface"] or ()),
        rdma=params["rdma"],
        preferred_links=tuple(params["prefer_link"] or ()),
        chaos=params.get("chaos"),
        devices=tuple(params.get("device") or ()),
        llama_server=_resolve_llama_server(params.get("llama_server")),
    )
    check_node_options(options)
    return options


def _is_zero_size(text: str | None) -> bool:
    return bool(re.fullmatch(r"0+(\.0+)?([kMGT]?i?B)?", text or ""))


def _collect_typed_options(ctx: Any) -> JsonObject:
    """Return the node options on the command line, in a form that also works in another directory and PATH."""
    typed = {
        name: list(value) if isinstance(value := ctx.params[name], tuple | list) else value
        for name in (*REMEMBERED_TYPES, *ONE_OFF_OPTIONS)
        if name in ctx.params and ctx.get_parameter_source(name).name == "COMMANDLINE"
    }
    if "record" in typed:
        typed["record"] = str(Path(ctx.params["record"]).absolute())
    if "llama_server" in typed:
        typed["llama_server"] = _resolve_llama_server(ctx.params["llama_server"]) or ""
    if _is_zero_size(ctx.params["max_memory"]) and typed.pop("max_memory", None):
        typed["client"] = True
    return typed


def _recall_options(host: Host, typed: JsonObject, *, reset: bool) -> JsonObject:
    """Return the remembered options, unless the command line replaces them. Report either. Raises ExoError."""
    if not reset and not without_one_offs(typed):
        if remembered := read_options(host.paths):
            host.console.info(f"using remembered options: {sanitize(format_options(remembered))}")
        return remembered
    with suppress(ExoError):  # a damaged file is replaced
        if dropped := {name: value for name, value in read_options(host.paths).items() if name not in typed}:
            host.console.info(f"not using remembered options: {sanitize(format_options(dropped))}")
    return {}


@contextmanager
def _suggest_restart(*, has_other_options: bool) -> Iterator[None]:
    """Turn hints that would replace all options into ones that change a single option."""
    try:
        yield
    except ExoError as error:
        if has_other_options and any(hint.startswith("exo node start") for hint in error.hints):
            hints = (re.sub(r"^exo node start(?= --(?!help|reset))", "exo node restart", hint) for hint in error.hints)
            error.hints = (*hints, "exo node restart --reset  # to forget the remembered options")
        raise


def _resolve_llama_server(setting: str | None) -> str | None:
    """Make a program's path absolute, since a service has another PATH and working directory. Raises UsageError."""
    from exo_cli.engine.system.llama_server import AUTO, WHEEL, locate_program

    return setting or None if setting in (None, "", AUTO, WHEEL) else str(locate_program(setting))


def parse_prefix_cache_size(text: str | None) -> int:
    """Parse `--save-prefixes` into bytes, or 0 if unset. Raises UsageError."""
    size = 0 if text is None else parse_bytes(text)
    if size is None:
        raise UsageError(
            f"--save-prefixes: invalid size {text!a} (e.g. 500MB or 2GB)", "exo node start --save-prefixes 2GB"
        )
    return size


def parse_max_memory(text: str | None) -> int | None:
    """Parse `--max-memory` into bytes. Raises UsageError."""
    size = None if text is None else parse_bytes(text)
    if text is not None and (size is None or size < 1 << 20):
        raise UsageError(f"--max-memory: invalid size {text!a} (e.g. 800MB or 24GB)", "exo node start --max-memory 8GB")
    return size


def check_node_options(options: NodeOptions) -> None:
    """Raise UsageError if a node cannot start with these options."""
    from exo_cli.engine.net.addresses import DEFAULT_BASE_PORTS, parse_address_option, parse_advertised_address
    from exo_cli.engine.net.faults import parse_chaos_spec
    from exo_cli.engine.system.engine_plugins import validate_engine
    from exo_cli.engine.system.graph_options import read_graph_options

    read_graph_options()  # Otherwise an invalid value would fail only when a runner loads a model.
    parse_device_option(options.devices)
    if options.listen is not None:
        parse_address_option(options.listen, "--listen")
    if options.advertise is not None:
        parse_advertised_address(options.advertise, DEFAULT_BASE_PORTS[0])
    for peer in options.peers:
        parse_address_option(peer, "--peer")
    if options.strict and options.peers:
        raise UsageError("--strict creates a cluster and cannot be used with --peer", "exo node start --strict")
    if options.chaos is not None:
        parse_chaos_spec(options.chaos)
    for interface in options.interfaces:
        _check_interface(interface, "--interface")
    _check_preferred_links(options)
    if options.name is not None and (error := _validate_name(options.name)):
        raise UsageError(f"--name {error}", "exo node start --name desk")
    if options.record is not None:
        from exo_cli.engine.node.recorder import check_recording_path

        check_recording_path(options.record)
    if options.engine is not None and (error := validate_engine(options.engine)):
        raise UsageError(error, "exo node start --engine auto")
    if options.cpu_dtype not in (None, *CPU_DTYPES):
        raise UsageError(
            f"--cpu-dtype: {options.cpu_dtype!a} is not one of {', '.join(CPU_DTYPES)}",
            "exo node start --cpu-dtype stored",
        )


def _check_devices(options: NodeOptions) -> None:
    """Raise the UsageError with which a node in the background would exit."""
    if options.devices or os.sep in (options.llama_server or ""):
        from exo_cli.engine.system.device_inventory import discover_devices

        discover_devices(options)


def _pin_llama_server(options: NodeOptions) -> NodeOptions:
    """Name the program that `auto` takes from this shell's PATH, which a service does not have."""
    from exo_cli.engine.system.llama_server import choose_build

    build = choose_build(options.llama_server)
    return replace(options, llama_server=build.setting) if build and build.program and not build.fault else options


def _check_preferred_links(options: NodeOptions) -> None:
    has_one_address = options.advertise or (options.listen and not options.listen.startswith(("0.0.0.0:", "[::]:")))
    for interface in options.preferred_links:
        _check_interface(interface, "--prefer-link")
        if has_one_address:
            option = "--advertise" if options.advertise else "--listen"
            raise UsageError(
                f"--prefer-link has no effect: {option} limits this node to one address", "exo node start --help"
            )


def _check_interface(interface: str, option: str) -> None:
    """Raise UsageError for an unknown interface name. Accept any IP address, since it may be assigned later."""
    import ipaddress
    import socket

    names = [name for _, name in socket.if_nameindex()]
    with suppress(ValueError):
        ipaddress.ip_address(interface)
        return
    if interface not in names:
        available = ", ".join(names)
        raise UsageError(
            f"{option}: unknown interface {interface!a}; available: {available}", f"exo node start {option} {names[-1]}"
        )


def _validate_name(name: str) -> str | None:
    if not name.strip():
        return "is empty"
    if len(name) > MAX_NAME_LENGTH:
        return f"has {len(name)} characters, at most {MAX_NAME_LENGTH} are allowed"
    return f"contains unprintable characters: {name!a}" if sanitize(name) != name else None


PrintOption = Annotated[bool, typer.Option("--print", help="Print the service file without installing it.")]
SystemOption = Annotated[
    bool, typer.Option("--system", help="On macOS, install a launchd daemon that starts at boot (uses sudo).")
]
_START_ONLY_PARAMS = {"ctx", "detach", "solo", "check", "output"}


def _with_node_options(command: Callable[..., None], start: Callable[..., None], omitted: str) -> Callable[..., None]:
    """Return a command that also accepts the options of `start`, except one. It reads them from `ctx.params`."""
    own_params, start_params = inspect.signature(command).parameters, inspect.signature(start).parameters
    node_params = [param for name, param in start_params.items() if name not in {*_START_ONLY_PARAMS, omitted}]

    def extended(**arguments: object) -> None:
        command(**{name: arguments[name] for name in own_params})

    extended.__doc__ = command.__doc__
    extended.__signature__ = inspect.Signature([*own_params.values(), *node_params])  # type: ignore[attr-defined]
    return extended


def build_service_app(start: Callable[..., None]) -> typer.Typer:
    """Build the `exo node service` group. Its install command inherits the options of `start`."""
    app = typer.Typer(
        help="Run the local node as a systemd or launchd service.",
        rich_markup_mode=None,
        add_completion=False,
        no_args_is_help=True,
    )
    app.command("install")(_with_node_options(_install_service, start, "chaos"))  # fault injection must not persist
    app.command("uninstall")(_uninstall_service)
    return app


def _install_service(ctx: typer.Context, show: PrintOption = False, system: SystemOption = False) -> None:
    """Install a service that starts the node now and at every login.

    Accepts the options of exo node start; without any, it uses the remembered ones. Run it again to change them. Does
    not require root.

    On macOS, the default is a launchd agent, which needs a GUI login and Local Network access. With --system, the node
    needs neither, and still runs as you.
    """
    host, reset = Host.of(ctx), ctx.params["reset"]
    options = parse_node_options(ctx.params | _recall_options(host, _collect_typed_options(ctx), reset=reset))
    if options.record is not None:  # the service has another working directory
        options = replace(options, record=options.record.absolute())
    _check_devices(options)
    spec = build_service_spec(
        host.paths, [*(["--reset"] if reset else []), *_pin_llama_server(options).argv], os.environ
    )
    service = create_service(sys.platform, spec, os.environ, system=system)
    if system and os.getuid() == 0 and os.environ.get("SUDO_USER"):
        raise UsageError(
            "--system: run this without sudo, or the node would run as root", "exo node service install --system"
        )
    for variable in withheld_variables(os.environ):
        remedy = "; store the token with: hf auth login" if variable == "HF_TOKEN" else ""
        host.console.info(f"warning: the service does not inherit {variable}, which contains a secret{remedy}")
    if show:
        host.console.text(service.content.decode())
        return
    if not service.file.exists():
        if (installed := find_installed_service(sys.platform, spec, os.environ)) is not None:
            raise ConflictError(f"a service is already defined in {installed.file}", "exo node service uninstall")
        check_no_node_running()  # a manually started node would hold the lock
    is_new = install_service(service)
    host.console.info(f"node is {'now' if is_new else 'already'} running as a service, defined in {service.file}")
    for hint in service.hints:
        host.console.info(f"hint: {hint}")
    host.console.data(service.spec.name)


def _uninstall_service(ctx: typer.Context) -> None:
    """Stop the node and remove its service."""
    host = Host.of(ctx)
    service = _find_service(host)
    host.console.info(
        f"removed {service.file}" if service and uninstall_service(service) else "no service is installed"
    )


def _find_service(host: Host) -> Service | None:
    return find_installed_service(sys.platform, build_service_spec(host.paths, (), os.environ), os.environ)


app = typer.Typer(
    help="Start, stop and inspect nodes.", rich_markup_mode=None, add_completion=False, no_args_is_help=True
)
_STARTUP_FIELDS = ("node_id", "name", "pid", "listen", "output")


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
    prefer_link: PreferLinkOption = None,
    rdma: RdmaOption = False,
    record: RecordOption = None,
    chaos: ChaosOption = None,
    keep_alive: KeepAliveOption = None,
    save_prefixes: SavePrefixesOption = None,
    cpu_dtype: CpuDtypeOption = None,
    trust_remote_code: TrustOption = False,
    vote: VoteOption = True,
    strict: StrictOption = False,
    solo: Annotated[bool, typer.Option("--solo", hidden=True)] = False,
    engine: EngineOption = None,
    output: OutputOption = None,
    max_memory: MaxMemoryOption = None,
    device: DeviceOption = None,
    llama_server: LlamaServerOption = None,
    client: ClientOption = False,
    reset: ResetOption = False,
    check: Annotated[bool, typer.Option("--check", hidden=True)] = False,
) -> None:
    """Start a node on this machine.

    The node runs in the foreground until Ctrl-C or exo node stop, or in the background with --detach.

    The node remembers its options, except --peer, --strict, --record and --chaos. A start without other options uses
    them again, and one with options replaces them all. To change just one, use exo node restart.

    With a cluster secret (exo cluster init), other machines can connect and node-to-node traffic is encrypted.
    So are activations by default, except those of a tensor split on GPUs. Without a secret,
    the node accepts only local connections.
    """
    host, typed = Host.of(ctx), _collect_typed_options(ctx)
    remembered = {} if solo else _recall_options(host, typed, reset=reset)
    with _suggest_restart(has_other_options=bool(remembered)):
        options = parse_node_options(ctx.params | remembered)
        if detach:
            _start_detached(host, options, [*(["--reset"] if reset else []), *to_arguments(typed)])
            return
        from exo_cli.engine.node.node import run_node

        if check:  # a node is about to restart with these options
            _check_devices(options)
            return
        given = remembered | without_one_offs(typed)

        def on_ready(info: rpc.Node) -> None:
            if not solo:
                _remember_options(host, given)
            _print_ready(host, info)

        host.interrupt_message = "stopped"
        run_node(options, on_ready, given)


def _remember_options(host: Host, options: JsonObject) -> None:
    try:
        write_options(host.paths, options)
    except OSError as error:
        host.console.info(f"warning: cannot remember the options in {host.paths.data}: {error.strerror}")


def _print_ready(host: Host, info: rpc.Node) -> None:
    listening = f" listening on {info['listen']}," if info.get("listen") else ""
    host.console.info(f"node {info.get('node_id')} ({info.get('name')}){listening} pid {info.get('pid')}")
    if info.get("client"):
        host.console.info("this node is a client: it holds no models and does not vote")
    if info.get("log_dir"):
        host.console.info(f"event log: {info['log_dir']}")


def _start_detached(host: Host, options: NodeOptions, arguments: list[str]) -> None:
    """Start a node with `arguments`, to which it adds the same settings and remembered options as `options` has."""
    check_no_node_running()
    _check_devices(options)
    item = start_detached_node(host.paths.output(), *arguments)
    warn_if_logout_isolates(host.paths, host.console.info)
    for address, reason in item["peer_errors"].items():
        host.console.info(f"warning: peer {address}: {reason} (will retry)")
    if item.get("chaos"):
        host.console.info(f"warning: --chaos {item['chaos']} is on: this node drops or delays messages")
    if not host.allows_summary:
        host.show_item(views.NODE, {"item": {key: item.get(key) for key in _STARTUP_FIELDS}})
    else:
        _print_ready(host, item | {"log_dir": None})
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


def _restart(
    ctx: typer.Context,
    node: Annotated[
        str | None, typer.Argument(metavar="NODE", help="Node name, ID or ID prefix.", show_default="the local node")
    ] = None,
    timeout: Annotated[
        float, typer.Option(metavar="TIME", help="Maximum time to wait for the node to rejoin.", show_default="90s")
    ] = 90.0,
    endpoint: EndpointOption = None,
) -> None:
    """Restart any node of the cluster with the same options, and wait until it rejoins.

    The node loads the installed version of exo, and stays in its terminal, in the background or in its service. It
    keeps running if that version would not start. A local node that is stopped is started.

    For the local node, options of exo node start are added to the remembered ones.
    """
    host, typed, reset = Host.of(ctx), _collect_typed_options(ctx), ctx.params["reset"]
    query, is_local = node and node.removeprefix("node/"), host.selected_endpoint is None
    with _suggest_restart(has_other_options=bool(typed)):
        parse_node_options(ctx.params)
    for name in ctx.params.keys() & {*REMEMBERED_TYPES, *ONE_OFF_OPTIONS}:
        if source := get_settings(ctx).sources.get(name):
            flag = name.replace("_", "-")
            host.console.info(f"warning: ignoring node.restart.{flag} from {source}; set node.start.{flag} instead")
    if query is not None and (typed or reset):
        _check_is_own_node(host, query, typed, reset=reset)
    if is_local and (reset or without_one_offs(typed)):
        _check_no_service(host, typed, reset=reset)
    client = connect_if_running() if is_local and query is None else host.connect()
    if client is None:
        _start_stopped(ctx, merge_options({} if reset else read_options(host.paths), typed))
        return
    with client:
        try:
            old = _request_restart(client, query, typed, reset=reset)
        except UsageError as error:
            if not (is_local and query is None and error.message.startswith("unknown method")):
                raise
            _replace_older_node(ctx, client, typed, reset=reset)
            return
        is_connected = old["node_id"] == client.hello.get("node_id")
    host.console.progress(f"restarting the node, pid {old['pid']}")
    mismatch = wait_for_restart(host.endpoint, old, timeout, host.console.info, is_local=is_local and is_connected)
    host.console.end_progress()
    if mismatch:
        host.console.info(f"warning: {sanitize(mismatch)}; it rejoins once all nodes run the same version")
    elif is_connected:
        _describe_restarted(host, host.call(rpc.node())["item"], is_local=is_local)
    host.console.data(f"restarted {sanitize(old['node_id'])}")


def _describe_restarted(host: Host, item: rpc.Node, *, is_local: bool) -> None:
    from exo_cli.engine.system.build import running_package

    host.console.info(f"options: {sanitize(item.get('options') or 'none')}")
    if is_local and item.get("build") != running_package().build:
        host.console.info("warning: the node runs another installation of exo than this command")
        host.console.info("hint: exo node stop && exo node start --detach  # to switch to this one")


def _request_restart(client: Client, query: str | None, typed: JsonObject, *, reset: bool) -> rpc.Restarting:
    deadline_seconds = rpc.RESTART_CHECK_SECONDS + 15.0
    if not typed and not reset:
        return client.call(rpc.restart_node(node_id=query), deadline_seconds=deadline_seconds)
    return client.call(rpc.reconfigure_node(options=typed, reset=reset), deadline_seconds=deadline_seconds)


def _check_is_own_node(host: Host, query: str, typed: JsonObject, *, reset: bool) -> None:
    """Raise UsageError unless `query` names the connected node, the only one whose options may change."""
    with host.connect() as client:
        if client.call(rpc.node(node_id=query))["item"]["node_id"] != client.hello.get("node_id"):
            hint = shlex.join(["exo", "node", "restart", *(["--reset"] if reset else []), *to_arguments(typed)])
            raise UsageError("a node's options can only be changed on its own machine", f"{hint}  # on that machine")


def _check_no_service(host: Host, typed: JsonObject, *, reset: bool) -> None:
    """Raise ConflictError if a service is installed, whose next start would undo a change of options."""
    if (service := _find_service(host)) is not None:
        options = without_one_offs(merge_options({} if reset else read_options(host.paths), typed))
        flags = [*(["--system"] if isinstance(service, LaunchDaemonService) else []), *(["--reset"] if reset else [])]
        hint = shlex.join(["exo", "node", "service", "install", *flags, *to_arguments(options)])
        raise ConflictError(f"the node's options are set by its service, in {service.file}", hint)


def _start_stopped(ctx: typer.Context, options: JsonObject) -> None:
    """Start the stopped local node through its service, or else in the background with `options`."""
    host = Host.of(ctx)
    if (service := _find_service(host)) is None:
        host.console.info(
            f"starting the node in the background; options: {sanitize(format_options(options)) or 'none'}"
        )
        parsed = parse_node_options(ctx.params | without_one_offs(options))
        _start_detached(host, parsed, ["--reset", *to_arguments(options)])
        return
    if one_offs := {name: options[name] for name in ONE_OFF_OPTIONS if name in options}:
        hint = f"exo node restart && exo node restart {format_options(one_offs)}"
        raise ConflictError(f"the service in {service.file} is stopped, and starts only with its own options", hint)
    service.start(changed=True)
    host.console.info(f"started the service defined in {service.file}")


def _replace_older_node(ctx: Any, client: Client, typed: JsonObject, *, reset: bool) -> None:
    """Stop and start a node of a release that can neither restart nor remember, with the options it was given."""
    import psutil

    host, given = Host.of(ctx), {}
    try:
        argv = psutil.Process(client.hello["pid"]).cmdline()
        arguments = argv[argv.index("start") + 1 :]
    except (psutil.Error, ValueError):
        raise ConflictError("the node is too old to restart", "exo node stop && exo node start --detach") from None
    if not reset:
        with ctx.parent.command.commands["start"].make_context("start", arguments, parent=ctx.parent) as start_ctx:
            given = without_one_offs(_collect_typed_options(start_ctx))
    stop_node(client, 30.0, host.console.progress)
    host.console.end_progress()
    _start_stopped(ctx, merge_options(given, typed))


app.command("restart")(_with_node_options(_restart, start, "strict"))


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
        watch_resource(host, views.NODE, "nodes", reconnect_timeout)
    host.show_list(views.NODE, host.call(rpc.nodes()), "no nodes")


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
    host.show_item(views.NODE, host.call(rpc.node(node_id=node and node.removeprefix("node/"))))


app.command()(logs)
app.command()(drain)
app.command()(uncordon)
app.add_typer(build_service_app(start), name="service")
