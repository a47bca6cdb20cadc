"""`exo node restart`, which also accepts the options of `exo node start`. They arrive in `ctx.params`.

A node saves its options for its next start: these are the remembered options. One-off options, such as --peer, apply
to a single start and are not saved. A "typed" option is one that the user gave on the command line.
"""

import platform
import shlex
from contextlib import suppress
from typing import Annotated

import typer

from exo_cli.api import Client, ConflictError, EndpointOption, Host, NotFoundError, UsageError
from exo_cli.commands.node.options import adjust_hints, collect_typed_options, parse_node_options
from exo_cli.commands.node.server import check_typed_server, report_server
from exo_cli.commands.node.start import start_detached
from exo_cli.config.settings import get_settings
from exo_cli.engine.client.daemon import connect_if_lasting, connect_if_running, wait_for_restart
from exo_cli.engine.client.service import LaunchDaemonService, Service, find_service
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.system.home.paths import load_or_create_node_id
from exo_cli.engine.system.home.remembered_options import (
    ONE_OFF_OPTIONS,
    REMEMBERED_TYPES,
    format_options,
    merge_options,
    read_options,
    to_arguments,
    without_one_offs,
)
from exo_cli.engine.system.node_options import NodeOptions
from exo_cli.ui.console import sanitize


def restart(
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
    keeps running if that version would not start or cannot read its log. A local node that is stopped is started.

    For the local node, options of exo node start are added to the remembered ones.
    """
    host = Host.of(ctx)
    host.any_version = True
    cli_options = collect_typed_options(ctx)
    reset = ctx.params["reset"]  # --reset, an option of `exo node start`, discards the remembered options.
    node_selector = node and node.removeprefix("node/")
    if node_selector and host.selected_endpoint is None and host.paths.node_id.exists():
        setting = get_settings(ctx).find("node.start.name")
        default_name = str(setting.value) if setting else platform.node()
        own_name = _merge_with_remembered(host, {}, reset=reset).get("name") or default_name
        if running := connect_if_running():
            running.close()
        elif node_selector in {load_or_create_node_id(host.paths), own_name}:
            node_selector = None  # It names this machine's stopped node.
    _check_options(ctx, node_selector, cli_options, reset=reset)  # before anything is stopped

    # Ask the node to restart itself, or start it if it is the local node and is stopped.
    is_default_node = host.selected_endpoint is None and node_selector is None
    client = connect_if_lasting(any_version=True) if is_default_node else host.connect()
    if client is None:
        _start_stopped_node(ctx, _merge_with_remembered(host, cli_options, reset=reset))
        return
    with client:
        _warn_of_unmovable_models(host, client, node_selector)
        target = _request_restart(client, node_selector, cli_options, reset=reset)
        is_connected_node = target["node_id"] == client.hello.get("node_id")
    _wait_and_report(host, target, timeout, is_connected_node=is_connected_node)


def _check_options(ctx: typer.Context, node_selector: str | None, cli_options: JsonObject, *, reset: bool) -> None:
    """Raise ExoError if the options are invalid, or cannot be applied to the selected node."""
    host = Host.of(ctx)
    with adjust_hints("exo node restart", has_remembered=False):
        parse_node_options(ctx.params)  # raises if one is invalid
    for name in ctx.params.keys() & {*REMEMBERED_TYPES, *ONE_OFF_OPTIONS}:
        if source := get_settings(ctx).sources.get(name):
            flag = name.replace("_", "-")
            host.console.info(f"warning: ignoring node.restart.{flag} from {source}; set node.start.{flag} instead")
    if node_selector is not None and (cli_options or reset):
        with host.connect() as client:
            is_own_node = client.call(rpc.node(node_id=node_selector))["item"]["node_id"] == client.hello.get("node_id")
        if not is_own_node:
            flags = ["--reset"] if reset else []
            hint = shlex.join(["exo", "node", "restart", *flags, *to_arguments(cli_options)])
            raise UsageError("a node's options can only be changed on its own machine", Hint(hint, "on that machine"))
    is_local = host.selected_endpoint is None  # Without an endpoint, commands talk to the node on this machine.
    changes_remembered_options = reset or bool(without_one_offs(cli_options))
    if is_local and changes_remembered_options:  # These checks read files on the node's machine.
        _check_no_service_is_installed(host, cli_options, reset=reset)
        _check_http_server_options(host, cli_options, reset=reset)


def _warn_of_unmovable_models(host: Host, client: Client, node_selector: str | None) -> None:
    """Name the placements that stop serving unless they can load on the restarted node again."""
    with suppress(NotFoundError):  # The restart itself explains an unknown node.
        for instance in client.call(rpc.instances())["items"]:
            if instance.get("reschedule", True):
                continue
            if client.call(rpc.node(node_id=node_selector))["item"]["node_id"] in instance["nodes"]:
                host.console.info(
                    f"warning: {sanitize(instance['model'])} was placed with --no-reschedule, so it stops serving "
                    "if it no longer fits on the node, or if the node does not rejoin in time"
                )


def _wait_and_report(host: Host, target: rpc.Restarting, timeout: float, *, is_connected_node: bool) -> None:
    """Wait until `target` rejoins. `is_connected_node` means that it is the node that this command talks to."""
    is_local = is_connected_node and host.selected_endpoint is None
    host.console.progress(f"restarting the node, pid {target['pid']}")
    mismatch = wait_for_restart(host.endpoint, target, timeout, warn=host.console.info, is_local=is_local)
    host.console.end_progress()
    if mismatch:
        host.console.info(
            f"warning: {sanitize(mismatch)}; the restarted node rejoins once all nodes run the same version"
        )
    elif is_connected_node:
        _describe_restarted(host, host.call(rpc.node())["item"], is_local=is_local)
    host.console.data(f"restarted {sanitize(target['node_id'])}")


def _merge_with_remembered(host: Host, cli_options: JsonObject, *, reset: bool) -> JsonObject:
    remembered = {} if reset else read_options(host.paths)
    return merge_options(remembered, cli_options)


def _describe_restarted(host: Host, item: rpc.Node, *, is_local: bool) -> None:
    """Report the restarted node's options and HTTP server, and warn if it runs another installation of exo."""
    from exo_cli.engine.system.software.build import running_package

    host.console.info(f"options: {sanitize(item.get('options') or 'none')}")
    if "server" in item:
        with host.connect() as client:
            report_server(host, client)
    if is_local and item.get("build") != running_package().build:
        host.console.info("warning: the node runs another installation of exo than this command")
        command = "exo node stop && exo node start --detach"
        if service := find_service(host.paths):
            command = shlex.join(_build_install_command(service))
        host.console.hint(Hint(command, "to switch to this one"))


def _request_restart(client: Client, selector: str | None, cli_options: JsonObject, *, reset: bool) -> rpc.Restarting:
    """Ask the node named by `selector` to restart, or the connected node if `selector` is None.

    With `cli_options` or `reset`, the connected node restarts with changed options. That request needs no selector,
    because the caller has checked that `selector` names no other node.
    """
    deadline_seconds = rpc.RESTART_CHECK_SECONDS + 15.0  # The node first checks that it would start again.
    if not cli_options and not reset:
        return client.call(rpc.restart_node(node_id=selector), deadline_seconds=deadline_seconds)
    return client.call(rpc.reconfigure_node(options=cli_options, reset=reset), deadline_seconds=deadline_seconds)


def _build_install_command(service: Service) -> list[str]:
    command = ["exo", "node", "service", "install"]
    if isinstance(service, LaunchDaemonService):
        command.append("--system")
    return command


def _check_no_service_is_installed(host: Host, cli_options: JsonObject, *, reset: bool) -> None:
    """Raise ConflictError if a service is installed, whose next start would undo a change of options."""
    service = find_service(host.paths)
    if service is None:
        return
    command = _build_install_command(service)
    if reset:
        command.append("--reset")
    hint = shlex.join([*command, *to_arguments(without_one_offs(cli_options))])
    raise ConflictError(f"the node's options are set by its service, in {service.file}", hint)


def _check_http_server_options(host: Host, cli_options: JsonObject, *, reset: bool) -> None:
    """Raise ExoError if a new --serve or --api-key-file cannot work together with the remembered options."""
    merged = _merge_with_remembered(host, cli_options, reset=reset)
    options = NodeOptions(serve=merged.get("serve"), api_key_file=merged.get("api_key_file"))
    with adjust_hints("exo node restart", has_remembered=True):
        check_typed_server(host, options, cli_options)


def _start_stopped_node(ctx: typer.Context, options: JsonObject) -> None:
    """Start the stopped local node through its service, or else in the background with `options`.

    Raises ConflictError if a service would have to take one-off options.
    """
    host = Host.of(ctx)
    if (service := find_service(host.paths)) is None:
        options_text = sanitize(format_options(options)) or "none"
        host.console.info(f"starting the node in the background; options: {options_text}")
        options_to_validate = parse_node_options(ctx.params | without_one_offs(options))
        start_detached(host, options_to_validate, options, reset=True)  # `options` replace the remembered ones.
        return
    if one_off_options := {name: options[name] for name in ONE_OFF_OPTIONS if name in options}:
        # The first restart starts the service. The second passes the options to the node, which is then running.
        hint = f"exo node restart && exo node restart {format_options(one_off_options)}"
        raise ConflictError(f"the service in {service.file} is stopped, and starts only with its own options", hint)
    service.start(changed=False)
    service.wait_until_ready()
    host.console.info(f"started the service defined in {service.file}")
