"""`exo doctor`: find out why something does not work."""

import os
from collections.abc import Iterator
from functools import partial
from typing import Annotated

import typer

from exo_cli.api import ExoError, FailedError, HeadersOption, Host, OutputOption, UsageError
from exo_cli.commands.doctor import cluster, machine
from exo_cli.commands.doctor.finding import FINDING, NOTE, WRONG, Finding, found, of_error
from exo_cli.commands.doctor.network import network
from exo_cli.commands.doctor.report import write_report
from exo_cli.settings import settings_of

app = typer.Typer(rich_markup_mode=None, add_completion=False, invoke_without_command=True)
app.command()(network)


@app.callback()
def doctor(
    ctx: typer.Context,
    report: Annotated[
        str | None,
        typer.Option(metavar="FILE", help="Write what somebody who is to help needs to know; - is stdout."),
    ] = None,
    output: OutputOption = None,
    headers: HeadersOption = True,
) -> None:
    """Find out why something does not work.

    It looks at the programs called exo, the engines, memory, disk, ports, locks, this machine's node and the others,
    and says what to do. It ends with 1 when something is wrong.

    A report has versions, these findings, the state of the cluster with short names for all that people named, and
    the last lines that the node has said. No prompt, answer, secret or key is in it.
    """
    host = Host.of(ctx)
    if ctx.invoked_subcommand is not None:
        if report is not None:
            raise UsageError(f"--report does not belong to {ctx.invoked_subcommand}", "exo doctor --report FILE")
        return
    findings = list(_findings(host))
    if (fault := settings_of(ctx).fault) is not None:
        findings.insert(0, of_error("config", fault, WRONG))
    if report is not None:
        write_report(host, report, findings)
        return
    host.show_list(FINDING, {"items": [each.item for each in findings]})
    if wrong := [each for each in findings if each.state == WRONG]:
        hints = dict.fromkeys(each.remedy for each in wrong if each.remedy)
        names = ", ".join(dict.fromkeys(each.check for each in wrong))
        raise FailedError(f"not all is well: {names}", *hints, code="unwell")


def _findings(host: Host) -> Iterator[Finding]:
    yield from found("program", partial(machine.programs, os.environ))
    yield from found("engine", partial(machine.engines, host))
    yield from found("memory", machine.memory)
    yield from found("disk", partial(machine.disk, host))
    yield from found("models", partial(machine.models, host))
    try:
        client = host.connect()
    except ExoError as error:
        yield of_error("node", error, NOTE if error.details.get("reason") == "absent" else WRONG)
        yield from found("lock", partial(machine.locks, host, node_answers=False))
        yield from found("ports", partial(machine.ports, node_runs=False))
    else:
        with client:
            for check in (cluster.node, cluster.versions, cluster.faults):
                yield from found(check.__name__, partial(check, client))
        yield from found("socket", partial(machine.locks, host, node_answers=True))
        yield from found("ports", partial(machine.ports, node_runs=True))
    yield from found("network", partial(cluster.others, host))
