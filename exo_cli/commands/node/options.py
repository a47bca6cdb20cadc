"""The options of a node, which `start`, `restart` and `service install` share: parsing, checks and recall."""

import inspect
import os
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Annotated, Any

import typer

from exo_cli.api import (
    ExoError,
    Host,
    UsageError,
    parse_keep_alive,
    require_serve_scheme,
)
from exo_cli.engine.client.on_demand import ON_DEMAND_OPTIONS, is_cluster_member
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.lib.units import parse_bytes
from exo_cli.engine.system.home.remembered_options import (
    ONE_OFF_OPTIONS,
    REMEMBERED_TYPES,
    format_options,
    merge_options,
    read_options,
    without_one_offs,
)
from exo_cli.engine.system.node_options import (
    CPU_DTYPES,
    IDLE_TIMEOUT_SECONDS,
    SERVE_OFF,
    NodeOptions,
    parse_device_option,
)
from exo_cli.engine.system.serve_address import migrate_serve_address, parse_serve_address
from exo_cli.engine.system.working_directory import make_absolute
from exo_cli.ui.console import sanitize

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
ThreadsOption = Annotated[
    int | None,
    typer.Option(metavar="N", show_default="one per performance core", help="CPU threads that busy models share."),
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
        help="The llama-server or llama that runs GGUF models, or none. auto prefers that of exo engine install.",
    ),
]  # fmt: skip
TrustOption = Annotated[
    bool, typer.Option("--trust-remote-code", help="Run code shipped with a model, with your full privileges.")
]
TrustLocalUsersOption = Annotated[
    bool,
    typer.Option(
        "--trust-local-users",
        help="Join llama.cpp splits even if other users of this machine can reach the RPC port, as on macOS.",
    ),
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


def _resolve_serve_scheme(ctx: typer.Context, address: str | None) -> str | None:
    """Apply `require_serve_scheme`, but migrate a stored address that a service or a restarting node passes on."""
    if address is None or (migrated := migrate_serve_address(address)) == address:
        return address
    from exo_cli.engine.client.service import find_service

    paths = Host.of(ctx).paths
    service = find_service(paths)
    is_in_service = service is not None and f"--serve={address}".encode() in service.file.read_bytes()
    if is_in_service or read_options(paths).get("serve") == migrated:
        return migrated
    return require_serve_scheme(ctx, "serve", address)


ServeOption = Annotated[
    str | None,
    typer.Option(
        metavar="PORT|URL", show_default=SERVE_OFF, callback=_resolve_serve_scheme,
        help="Keep exo serve --auto-place running on a loopback port (Ollama's is 11434) or at a URL, or off.",
    ),
]  # fmt: skip
ApiKeyFileOption = Annotated[
    str | None, typer.Option(metavar="FILE", help="With --serve, require an API key from FILE (mode 600).")
]


def parse_node_options(params: Mapping[str, Any]) -> NodeOptions:
    """Build validated node options from the parameters of `exo node start`. Raises UsageError."""
    has_zero_memory = _is_zero_size(params.get("max_memory"))  # --max-memory 0 means --client
    options = NodeOptions(
        listen=params["listen"],
        advertise=params["advertise"],
        peers=tuple(params["peer"] or ()),
        name=params["name"],
        on_demand=params.get("on_demand", False),
        is_separate=params.get("is_separate", False),
        idle_timeout_seconds=params.get("idle_timeout", IDLE_TIMEOUT_SECONDS),
        engine=params["engine"],
        keep_alive_seconds=parse_keep_alive(params["keep_alive"]),
        fsync=params["fsync"],
        record=params["record"] and Path(make_absolute(params["record"])),
        share=params["share"],
        trust_remote_code=params["trust_remote_code"],
        trust_local_users=params.get("trust_local_users", False),
        prefix_cache_bytes=parse_prefix_cache_size(params["save_prefixes"]),
        max_memory_bytes=None if has_zero_memory else parse_max_memory(params.get("max_memory")),
        client=has_zero_memory or params.get("client", False),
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
        threads=params.get("threads"),
        serve=params.get("serve"),
        api_key_file=_resolve_key_file(params.get("api_key_file")),
    )
    check_node_options(options)
    return options


def _is_zero_size(text: str | None) -> bool:
    return bool(re.fullmatch(r"0+(\.0+)?([kMGT]?i?B)?", text or ""))


def collect_typed_options(ctx: Any) -> JsonObject:
    """Return the node options that the user typed on the command line, as opposed to defaults or config.

    Paths are made absolute, so that the options also work from another directory and with another PATH.
    """
    typed: JsonObject = {}
    for name in (*REMEMBERED_TYPES, *ONE_OFF_OPTIONS):
        if name in ctx.params and ctx.get_parameter_source(name).name == "COMMANDLINE":
            typed[name] = ctx.params[name]
    if "record" in typed:
        typed["record"] = make_absolute(ctx.params["record"])
    if "api_key_file" in typed:
        typed["api_key_file"] = _resolve_key_file(ctx.params["api_key_file"])
    if "llama_server" in typed:
        typed["llama_server"] = _resolve_llama_server(ctx.params["llama_server"]) or ""
    if _is_zero_size(ctx.params["max_memory"]) and "max_memory" in typed:  # --max-memory 0 means --client
        del typed["max_memory"]
        typed["client"] = True
    return typed


def recall_options(host: Host, typed: JsonObject, *, reset: bool) -> JsonObject:
    """Return the remembered options updated with `typed`, and print which are used or dropped. Raises ExoError.

    `typed` holds the options given on the command line. The result omits those that apply to a single start.
    """
    typed = without_one_offs(typed)
    if reset:
        with suppress(ExoError):  # A damaged file is no error here, because it is about to be replaced.
            dropped = {name: value for name, value in read_options(host.paths).items() if name not in typed}
            if dropped:
                host.console.info(f"not using remembered options: {sanitize(format_options(dropped))}")
        return typed
    options = merge_options(read_options(host.paths), typed)
    if kept := {name: value for name, value in options.items() if name not in typed}:
        host.console.info(f"using remembered options: {sanitize(format_options(kept))}")
    return options


def select_on_demand_params(ctx: Any, remembered: JsonObject) -> dict[str, Any]:
    """Return an on-demand node's parameters: its `ON_DEMAND_OPTIONS`, and defaults for the rest."""
    defaults = {param.name: param.default for param in ctx.command.params}
    configured = {name: ctx.params[name] for name in ON_DEMAND_OPTIONS}
    mode = {"on_demand": True, "is_separate": is_cluster_member(Host.of(ctx).paths)}
    params: dict[str, Any] = defaults | configured | remembered | mode
    if _is_zero_size(params["max_memory"]):  # It would make the node a client, without a cluster to use.
        params["max_memory"] = None
    return params


@contextmanager
def adjust_hints(command: str, *, has_remembered: bool) -> Iterator[None]:
    """In the hints of an error from the block, replace `exo node start --OPTION` with `COMMAND --OPTION`.

    The cause may be a remembered option, so with `has_remembered`, add a hint on how to forget those.
    """
    try:
        yield
    except ExoError as error:
        if any(hint.startswith("exo node start") for hint in error.hints):
            error.hints = tuple(re.sub(r"^exo node start(?= --)", command, hint) for hint in error.hints)
            if has_remembered:
                error.hints += (Hint(f"{command} --reset", "to forget the remembered options"),)
        raise


def _resolve_llama_server(setting: str | None) -> str | None:
    """Make a --llama-server path absolute, as a service has another PATH and working directory. Raises UsageError."""
    from exo_cli.engine.system.software.llama_server import AUTO, NONE, locate_program, resolve_setting

    if not setting:
        return None
    setting = resolve_setting(setting)
    if setting in (AUTO, NONE):
        return setting
    return make_absolute(str(locate_program(setting)))


def _resolve_key_file(file: str | None) -> str | None:
    """Return --api-key-file as an absolute path. Reject "": an unset variable must not turn authentication off."""
    if file == "":
        raise UsageError("--api-key-file is empty", "exo node start --api-key-file FILE")
    return file and make_absolute(file)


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
    if text is None:
        return None
    size = parse_bytes(text)
    if size is None or size < 1 << 20:
        raise UsageError(f"--max-memory: invalid size {text!a} (e.g. 800MB or 24GB)", "exo node start --max-memory 8GB")
    return size


def check_node_options(options: NodeOptions) -> None:
    """Raise UsageError if a node cannot start with these options."""
    from exo_cli.engine.net.addresses import DEFAULT_BASE_PORTS, parse_address_option, parse_advertised_address
    from exo_cli.engine.net.faults import parse_chaos_spec
    from exo_cli.engine.system.graph_options import read_graph_options
    from exo_cli.engine.system.software.engine_plugins import check_engine_argument, validate_engine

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
    _check_serve_address(options.serve)
    if options.name is not None and (error := _find_name_error(options.name)):
        raise UsageError(f"--name {error}", "exo node start --name desk")
    if options.record is not None:
        from exo_cli.engine.node.recorder import check_recording_path

        check_recording_path(options.record)
    if options.engine is not None and (error := validate_engine(options.engine)):
        raise UsageError(error, "exo node start --engine auto")
    check_engine_argument(options.engine or "")
    n_cpus = os.cpu_count() or 1
    if options.threads is not None and not 1 <= options.threads <= n_cpus:
        raise UsageError(
            f"--threads: {options.threads} is not between 1 and this machine's CPU count, {n_cpus}",
            f"exo node start --threads {n_cpus}",
        )
    if options.cpu_dtype not in (None, *CPU_DTYPES):
        raise UsageError(
            f"--cpu-dtype: {options.cpu_dtype!a} is not one of {', '.join(CPU_DTYPES)}",
            "exo node start --cpu-dtype stored",
        )


def check_devices(options: NodeOptions) -> None:
    """Raise UsageError for a bad --device or --llama-server path, before a background node would exit over it."""
    if options.devices or os.sep in (options.llama_server or ""):
        from exo_cli.engine.system.gpu.device_inventory import discover_devices

        discover_devices(options)


def _check_serve_address(address: str | None) -> None:
    if address is not None and address != SERVE_OFF and parse_serve_address(address) is None:
        message = f"--serve: expected PORT, https://HOST:PORT, http://HOST:PORT or {SERVE_OFF}, got {address!a:.60}"
        raise UsageError(message, "exo node start --serve 8000")


def _check_preferred_links(options: NodeOptions) -> None:
    """Raise UsageError if `--prefer-link` names an unknown interface, or if the node has only one address."""
    listens_on_one_address = options.listen and not options.listen.startswith(("0.0.0.0:", "[::]:"))
    has_one_address = options.advertise or listens_on_one_address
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
        ipaddress.ip_address(interface)  # raises for a name, which is checked below
        return
    if interface not in names:
        available = ", ".join(names)
        raise UsageError(
            f"{option}: unknown interface {interface!a}; available: {available}", f"exo node start {option} {names[-1]}"
        )


def _find_name_error(name: str) -> str | None:
    """Return what is wrong with a node name, or None if it is valid."""
    if not name.strip():
        return "is empty"
    if len(name) > MAX_NAME_LENGTH:
        return f"has {len(name)} characters, at most {MAX_NAME_LENGTH} are allowed"
    if sanitize(name) != name:
        return f"contains unprintable characters: {name!a}"
    return None


_START_ONLY_PARAMS = {"ctx", "detach", "on_demand", "idle_timeout", "check", "output"}


def with_node_options(command: Callable[..., None], start: Callable[..., None], omitted: str) -> Callable[..., None]:
    """Wrap `command` so that Typer also gives it the node options of `start`, except the one named `omitted`.

    The wrapper passes on only the command's own parameters. The command reads the others from `ctx.params`.
    """
    own_params = inspect.signature(command).parameters
    start_params = inspect.signature(start).parameters
    node_params = [param for name, param in start_params.items() if name not in {*_START_ONLY_PARAMS, omitted}]

    def extended(**arguments: object) -> None:
        command(**{name: arguments[name] for name in own_params})

    extended.__doc__ = command.__doc__
    extended.__signature__ = inspect.Signature([*own_params.values(), *node_params])  # type: ignore[attr-defined]
    return extended
