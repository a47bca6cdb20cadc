"""`exo node start` and `stop`.

A node's options come from the command line (the "typed" options), from its last start (the remembered options), or
from the config and defaults. One-off options, such as --peer, apply to a single start and are not remembered.
"""

from typing import Annotated

import typer

from exo_cli.api import (
    EndpointOption,
    Host,
    OutputOption,
    UsageError,
)
from exo_cli.commands.node.options import (
    AdvertiseOption,
    ApiKeyFileOption,
    BeaconOption,
    ChaosOption,
    ClientOption,
    CpuDtypeOption,
    DeviceOption,
    EngineOption,
    FsyncOption,
    InterfaceOption,
    KeepAliveOption,
    ListenOption,
    LlamaServerOption,
    MaxMemoryOption,
    NameOption,
    PeerOption,
    PreferLinkOption,
    RdmaOption,
    RecordOption,
    ResetOption,
    SavePrefixesOption,
    ServeOption,
    ShareOption,
    StrictOption,
    ThreadsOption,
    TrustLocalUsersOption,
    TrustOption,
    VoteOption,
    adjust_hints,
    check_devices,
    collect_typed_options,
    parse_node_options,
    recall_options,
    select_on_demand_params,
)
from exo_cli.commands.node.server import check_typed_server, report_server
from exo_cli.config.settings import implicit_options
from exo_cli.engine.client import Client
from exo_cli.engine.client.daemon import (
    hand_over,
    keep_or_start,
    lock_start,
    stop_node,
    warn_if_logout_isolates,
    warn_if_not_strict,
)
from exo_cli.engine.client.endpoint import local_endpoint
from exo_cli.engine.client.on_demand import ON_DEMAND_OPTIONS
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.system.home.remembered_options import (
    read_options,
    to_arguments,
    write_options,
)
from exo_cli.engine.system.imports import pause_gc_for_imports
from exo_cli.engine.system.node_options import IDLE_TIMEOUT_SECONDS, NodeOptions
from exo_cli.engine.system.working_directory import leave_working_directory
from exo_cli.ui import views

_STARTUP_FIELDS = ("node_id", "name", "pid", "listen", "output")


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
    on_demand: Annotated[bool, typer.Option("--on-demand", hidden=True)] = False,
    engine: EngineOption = None,
    output: OutputOption = None,
    max_memory: MaxMemoryOption = None,
    device: DeviceOption = None,
    llama_server: LlamaServerOption = None,
    client: ClientOption = False,
    reset: ResetOption = False,
    threads: ThreadsOption = None,
    check: Annotated[bool, typer.Option("--check", hidden=True)] = False,
    trust_local_users: TrustLocalUsersOption = False,
    serve: ServeOption = None,
    api_key_file: ApiKeyFileOption = None,
    idle_timeout: Annotated[
        float,
        typer.Option(
            metavar="TIME",
            help="Setting only: how long an on-demand node stays after its last use; 0 exits at once.",
            show_default="5m",
        ),
    ] = IDLE_TIMEOUT_SECONDS,
) -> None:
    """Start a node on this machine.

    The node runs in the foreground until Ctrl-C or exo node stop, or in the background with --detach. It takes
    over from a node that a command has started on demand.

    The node remembers its options, except --peer, --strict, --record and --chaos. Later starts use them again,
    together with any that you give. To forget them, pass --reset.

    Connections to the node are authenticated and encrypted. Until exo cluster init or join, it accepts only your own
    commands and nodes on this machine.
    """
    host = Host.of(ctx)
    cli_options = collect_typed_options(ctx)
    if "idle_timeout" not in implicit_options(ctx):
        hint = f"exo config set node.start.idle-timeout {idle_timeout:g}"
        raise UsageError("--idle-timeout applies only to a node that a command starts on demand", hint)
    if on_demand:
        remembered = {name: value for name, value in read_options(host.paths).items() if name in ON_DEMAND_OPTIONS}
        params = select_on_demand_params(ctx, remembered)
    else:
        remembered = recall_options(host, cli_options, reset=reset)
        params = ctx.params | remembered  # `ctx.params` includes the defaults and the config.
    with adjust_hints("exo node start", has_remembered=not remembered.keys() <= cli_options.keys()):
        options = parse_node_options(params)
        if detach:  # The background process loads the remembered options itself, so pass it only `cli_options`.
            check_typed_server(host, options, cli_options)  # checks --serve and --api-key-file
            start_detached(host, options, cli_options, reset=reset)
            return
        leave_working_directory()
        with pause_gc_for_imports():
            from exo_cli.engine.runner.launch import start_standby_runner

            standby = start_standby_runner(options, host.paths)  # Its imports run beside those of the node.
            from exo_cli.engine.node.node import run_node

        if check:  # Only validate the options, for a running node that is about to restart with them.
            check_devices(options)
            return

        def on_ready(info: rpc.Node) -> None:
            unlock_start()
            if not on_demand:
                _remember_options(host, remembered)
            _print_ready(host, info, with_log_dir=True)

        with lock_start(host.paths) as unlock_start:
            if not on_demand:
                hand_over(options.listen)
            host.interrupt_message = "stopped"
            run_node(options, on_ready, remembered, standby)


def _remember_options(host: Host, options: JsonObject) -> None:
    try:
        write_options(host.paths, options)
    except OSError as error:
        host.console.info(f"warning: cannot remember the options in {host.paths.data}: {error.strerror}")


def _print_ready(host: Host, info: rpc.Node, *, with_log_dir: bool) -> None:
    listening = f" listening on {info['listen']}," if info.get("listen") else ""
    host.console.info(f"node {info.get('node_id')} ({info.get('name')}){listening} pid {info.get('pid')}")
    if info.get("client"):
        host.console.info("this node is a client: it holds no models and does not vote")
    if with_log_dir and info.get("log_dir"):
        host.console.info(f"event log: {info['log_dir']}")


def start_detached(host: Host, options: NodeOptions, typed: JsonObject, *, reset: bool) -> None:
    """Start or keep a background node with the `typed` options, and print its details and warnings.

    `options` are the effective options, including config and remembered ones. They serve only to check the devices.
    """
    check_devices(options)
    arguments = [*(["--reset"] if reset else []), *to_arguments(typed)]
    node = keep_or_start(host.paths.output, host.read_start_options(typed, reset=reset), *arguments)
    if reset:  # A node that is kept does not store its options again.
        _remember_options(host, typed)
    warn_if_logout_isolates(host.paths, host.console.info)
    for address, reason in node["peer_errors"].items():
        host.console.info(f"warning: peer {address}: {reason} (will retry)")
    if options.strict:
        warn_if_not_strict(host.console.info)
    if node.get("chaos"):
        host.console.info(f"warning: --chaos {node['chaos']} is on: this node drops or delays messages")
    is_text_output = host.allows_summary  # The user asked neither for a format such as JSON nor for --fields.
    if is_text_output:
        _print_ready(host, node, with_log_dir=False)
    server_field: JsonObject = {}
    if "server" in node:  # The node runs an HTTP server. Print its address, and keep its status for the output below.
        with Client(local_endpoint()) as client:
            server_field["server"] = report_server(host, client)
    if is_text_output:
        host.console.data(f"{node['node_id']} {node['pid']}")
    else:
        node_fields: JsonObject = {key: node.get(key) for key in _STARTUP_FIELDS}
        host.show_item(views.NODE, {"item": node_fields | server_field})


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
