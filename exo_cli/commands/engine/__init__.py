"""`exo engine`: install, roll back and uninstall llama.cpp's official builds."""

from pathlib import Path
from typing import Annotated

import typer

from exo_cli.api import Host, NotFoundError, UsageError
from exo_cli.engine.client.daemon import check_no_node_running
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.system.home.remembered_options import read_options
from exo_cli.engine.system.software.llama_server import AUTO, PINNED_RELEASE, resolve_setting

app = typer.Typer(
    help="Install llama.cpp for this machine's GPU.", rich_markup_mode=None, add_completion=False, no_args_is_help=True
)


@app.command()
def install(
    ctx: typer.Context,
    backend: Annotated[
        str, typer.Option(metavar="NAME", help="metal, cuda, rocm, vulkan or cpu; or with a version, as in cuda-13.5.")
    ] = AUTO,
    release: Annotated[str, typer.Option(metavar="TAG", help="A llama.cpp release, or latest.")] = PINNED_RELEASE,
    mirror: Annotated[
        str | None,
        typer.Option(metavar="URL", help="Download URL/TAG/release.json and the archives beside it, not from GitHub."),
    ] = None,
    archive: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Install a release archive from disk, under its original name."),
    ] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="List the downloads without installing.")] = False,
) -> None:
    """Download llama.cpp's official build for this machine, test it, and use it for GGUF models.

    The archive is checked against its SHA-256 digest, and the build must pass the self-test on the CPU and on each GPU.
    If it fails, the next backend is tried. If none passes, the engine stays as it was. Does not require root.

    Run this on every machine that is to share a GGUF model. A running node uses the build after exo node restart.
    """
    from exo_cli.commands.engine.installer import Installer
    from exo_cli.engine.system.gpu.idle_gpus import EXPOSED_RPC_NOTICE
    from exo_cli.engine.system.private_ports import has_private_ports

    host = Host.of(ctx)
    installer = Installer(host)
    if archive is None:
        packages = installer.select_release(release, mirror, backend)
    elif (backend, release) == (AUTO, PINNED_RELEASE):
        packages = [installer.select_archive(archive)]
    else:
        raise UsageError("--archive conflicts with --backend and --release", "exo engine install --help")
    print_line = host.console.data if dry_run else host.console.info
    for line in installer.describe(packages):
        print_line(line)
    if dry_run:
        return
    host.console.data(str(installer.install(installer.drop_unfit(packages))))
    _suggest_restart(host)
    if not read_options(host.paths).get("trust_local_users") and not has_private_ports():
        host.console.info(EXPOSED_RPC_NOTICE)


@app.command()
def rollback(ctx: typer.Context) -> None:
    """Undo the last installation or rollback."""
    from exo_cli.commands.engine.installer import open_builds

    host = Host.of(ctx)
    with open_builds(host) as builds:
        if builds.current is None and builds.previous is None:
            raise NotFoundError("exo has installed no llama.cpp build", "exo engine install")
        builds.activate(builds.previous)
        host.console.success(f"llama.cpp is now {builds.current or 'the one on PATH, if any'}")
    _suggest_restart(host)


@app.command()
def uninstall(ctx: typer.Context) -> None:
    """Delete the builds that exo has installed. The node must be stopped."""
    from exo_cli.commands.engine.installer import open_builds

    host = Host.of(ctx)
    with open_builds(host) as builds:
        builds.remove_downloads()
        if not any(builds.folder.iterdir()):
            host.console.info("exo has installed no llama.cpp build")
            return
        check_no_node_running()
        remaining = builds.remove_all()
        host.console.success(f"uninstalled the llama.cpp builds in {builds.folder}")
        for folder in remaining:
            host.console.info(f"kept {folder}: exo has no record of writing its files")


def _suggest_restart(host: Host) -> None:
    """Suggest a restart if the node would not use the newly activated build: it is running, or pins another one."""
    from exo_cli.cmdutil.hardware_checks import load_start_options
    from exo_cli.commands.engine.installer import is_node_running

    setting = resolve_setting(load_start_options(host).llama_server)
    if setting != AUTO:
        host.console.info(f"warning: the node is set to use --llama-server {setting} instead")
        host.console.hint(f"exo node restart --llama-server {AUTO}")
    elif is_node_running():
        host.console.hint(Hint("exo node restart", "the running node keeps its build until then"))
