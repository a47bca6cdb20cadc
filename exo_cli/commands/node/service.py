"""`exo node service`: install and uninstall."""

import os
import sys
from collections.abc import Callable
from dataclasses import replace
from typing import Annotated

import typer

from exo_cli.api import ConflictError, FailedError, Host, UsageError
from exo_cli.commands.node.options import (
    check_devices,
    collect_typed_options,
    parse_node_options,
    recall_options,
    with_node_options,
)
from exo_cli.commands.node.server import check_typed_server
from exo_cli.engine.client.daemon import check_no_node_running
from exo_cli.engine.client.service import (
    SystemdService,
    build_service_spec,
    create_service,
    enable_lingering,
    find_service,
    install_service,
    uninstall_service,
)
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.system.node_environment import withheld_variables
from exo_cli.engine.system.node_options import NodeOptions
from exo_cli.engine.system.software.installation import hf_command

PrintOption = Annotated[bool, typer.Option("--print", help="Print the service file without installing it.")]
SystemOption = Annotated[
    bool, typer.Option("--system", help="On macOS, install a launchd daemon that starts at boot (uses sudo).")
]


def build_service_app(start: Callable[..., None]) -> typer.Typer:
    """Build the `exo node service` group. Its install command inherits the options of `start`."""
    app = typer.Typer(
        help="Run the local node as a systemd or launchd service.",
        rich_markup_mode=None,
        add_completion=False,
        no_args_is_help=True,
    )
    # A service must not inject faults at every start, so `install` has no --chaos option.
    app.command("install")(with_node_options(_install_service, start, omitted="chaos"))
    app.command("uninstall")(_uninstall_service)
    return app


def _install_service(ctx: typer.Context, show: PrintOption = False, system: SystemOption = False) -> None:
    """Install a service that starts the node now and whenever the machine starts.

    Accepts the options of exo node start, and adds them to the remembered ones. Run it again to change them. Does not
    require root. On Linux, it enables lingering, so that your services run without a login.

    On macOS, the default is a launchd agent, which needs a GUI login and Local Network access. With --system, the node
    needs neither, and still runs as you.
    """
    host = Host.of(ctx)
    cli_options = collect_typed_options(ctx)  # the options that the user gave on the command line
    reset = ctx.params["reset"]  # `ctx.params` also holds the options of `exo node start`, such as --reset.
    options = parse_node_options(ctx.params | recall_options(host, cli_options, reset=reset))
    check_devices(options)

    # The service has exactly these options, whatever a manual start makes the node remember later.
    node_argv = ["--reset", *_with_llama_server_path(options).argv]
    spec = build_service_spec(host.paths, node_argv, os.environ)
    service = create_service(sys.platform, spec, os.environ, system=system)
    if system and os.getuid() == 0 and os.environ.get("SUDO_USER"):
        raise UsageError(
            "--system: run this without sudo, or the node would run as root", "exo node service install --system"
        )
    for variable in withheld_variables(os.environ):
        remedy = f"; store the token with: {hf_command('auth login')}" if variable == "HF_TOKEN" else ""
        host.console.info(f"warning: the service does not inherit {variable}, which contains a secret{remedy}")
    if show:
        host.console.text(service.content.decode())
        return

    installed = find_service(host.paths)
    if installed and not service.file.exists():
        raise ConflictError(f"a service is already defined in {installed.file}", "exo node service uninstall")
    was_running = installed is not None and service.is_running()
    if not was_running:
        check_no_node_running()  # a manually started node would hold the lock
    check_typed_server(host, options, cli_options, "exo node service install")  # checks --serve and --api-key-file
    has_file_changed = install_service(service)
    adverb = "already" if was_running and not has_file_changed else "now"
    host.console.info(f"node is {adverb} running as a service, defined in {service.file}")
    if options.serves_http:
        host.console.hint(Hint("exo status --wait 1m", "shows the address of the HTTP server"))
    if isinstance(service, SystemdService):
        _prepare_for_logout(host)
    elif not system:
        advice = "an agent needs a GUI login and Local Network access; --system needs neither"
        host.console.hint(Hint("exo doctor", advice))
    host.console.data(service.spec.name)


def _prepare_for_logout(host: Host) -> None:
    """Keep a systemd service running without a login, and name the steps that need root."""
    from exo_cli.engine.system.machine.power import build_polkit_hint

    try:
        enable_lingering()
        host.console.info("lingering is on: your services start at boot and keep running after logout")
    except FailedError as error:
        host.console.info(f"warning: the node runs only while you are logged in: {error.message}")
        host.console.hint(f"sudo loginctl enable-linger {os.getuid()}")
    host.console.hint(build_polkit_hint())  # A probe could pass in this session, and yet fail after logout.


def _uninstall_service(ctx: typer.Context) -> None:
    """Stop the node and remove its service."""
    host = Host.of(ctx)
    service = find_service(host.paths)
    if service and uninstall_service(service):
        host.console.info(f"removed {service.file}")
    else:
        host.console.info("no service is installed")


def _with_llama_server_path(options: NodeOptions) -> NodeOptions:
    """Replace `auto` with the path of the llama-server on this shell's PATH, since a service has another PATH."""
    from exo_cli.engine.system.software.llama_server import choose_build, find_installed_program

    if find_installed_program():  # A build from `exo engine install` needs no PATH, and pinning would miss upgrades.
        return options
    build = choose_build(options.llama_server)
    if build and not build.fault:
        return replace(options, llama_server=str(build.program))
    return options
