"""`exo doctor`: find out why something does not work.

What `exo doctor` asks this machine's node about: itself, the others, and what does not go on.

`exo doctor --report FILE`: what somebody who is to help needs to know, and nothing that is nobody's business.

No prompt, answer, secret or key is in it: logs have no prompts, and names that people gave are replaced as `exo replay
--redact` does it.

What `exo doctor` looks at on this machine, whether or not a node runs: programs, engines, memory, disk, ports.

`exo doctor network`: which nodes can be reached from here, at which ports, and whether the beacon is heard.

A finding: one thing that was looked at, how it is, and what to do about it.
"""

import fcntl
import json
import os
import platform
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from shlex import quote
from typing import Annotated

import typer

from exo_cli import __version__
from exo_cli.api import Client, ExoError, FailedError, HeadersOption, Host, OutputOption, UsageError
from exo_cli.engine.client.endpoint import Message
from exo_cli.engine.core.lib.json_values import at
from exo_cli.engine.core.lib.units import bytes_said
from exo_cli.engine.system.installation import backend_install_command, upgrade_command
from exo_cli.settings import settings_of
from exo_cli.ui import views

WELL, NOTE, WRONG = "well", "note", "wrong"


@dataclass(frozen=True, slots=True)
class Finding:
    """`well`, `note` (it may matter) or `wrong`. `remedy` is a command that can be run."""

    check: str
    state: str
    detail: str
    remedy: str | None = None

    @property
    def item(self) -> Message:
        """As scripts get it."""
        return asdict(self)


# Nothing gives way here: what is cut off would be what one came for.
FINDING = views.Kind(
    "Finding",
    "finding",
    "check",
    tuple(
        views.Column(header, views.shown(key))
        for header, key in (("CHECK", "check"), ("STATE", "state"), ("FOUND", "detail"), ("DO", "remedy"))
    ),
)


def found(check: str, look: Callable[[], Iterable[Finding]]) -> Iterator[Finding]:
    """What a look finds. An error is a finding as well, and keeps nobody from looking at the rest."""
    try:
        yield from look()
    except ExoError as error:
        yield of_error(check, error)


def of_error(check: str, error: ExoError, state: str = WRONG) -> Finding:
    """An error as a finding: what it says in one line, and its first hint."""
    return Finding(check, state, re.sub(r"\n\s*", "; ", error.message), next(iter(error.hints), None))


FIRST_PORT = 7101
AT_ONCE = 16


def _column(header: str, key: str, *, elastic: bool = False) -> views.Column:
    return views.Column(header, views.shown(key), elastic=elastic)


REACHED = views.Kind(
    "Reached",
    "peer",
    "peer",
    (
        _column("PEER", "peer"),
        _column("PORT", "port"),
        _column("FOR", "part"),
        _column("STATE", "state"),
        _column("MS", "round_trip_ms"),
        _column("DETAIL", "detail", elastic=True),
    ),
)


def network(
    ctx: typer.Context,
    peer: Annotated[
        list[str] | None,
        typer.Argument(metavar="HOST[:PORT]", help="Where a node should be.", show_default="all that are known here"),
    ] = None,
    output: OutputOption = None,
    headers: HeadersOption = True,
) -> None:
    """Check whether other nodes can be reached, at each of their ports, and what is wrong if not.

    The beacon, by which nodes with one secret find each other, is heard by this machine itself where it works.
    """
    from exo_cli.engine.client.remote import WELL
    from exo_cli.engine.system.cluster_files import read_secret

    host = Host.of(ctx)
    addresses = [_address(each) for each in peer] if peer else known(host)
    items = [*looked_at(host, addresses), *_beacon(read_secret(host.config.secret) is not None)]
    host.show_list(REACHED, {"items": items})
    if not addresses:
        host.console.say("no other node is known here: exo doctor network HOST:PORT asks one")
    if bad := [item for item in items if item["state"] not in {WELL, "off"}]:
        wrong = dict.fromkeys(f"{item['peer']} is {item['state']}" for item in bad)
        raise FailedError("not all is well: " + ", ".join(wrong), "exo doctor network -o wide", code="network")


def looked_at(host: Host, addresses: list[str]) -> list[Message]:
    """What is at each port of the nodes that should be there. Raises ExoError: the secret cannot be read."""
    from exo_cli.engine.client.remote import reached
    from exo_cli.engine.system.cluster_files import read_secret

    secret = read_secret(host.config.secret)
    with ThreadPoolExecutor(AT_ONCE) as threads:
        return [item for found in threads.map(partial(reached, secret=secret), addresses) for item in found]


def _address(given: str) -> str:
    """What a person typed, with the port that a node takes first. Raises UsageError."""
    from exo_cli.engine.net.addresses import join_address, split_address

    for address in (given, f"{given}:{FIRST_PORT}", f"[{given}]:{FIRST_PORT}"):
        with suppress(ValueError):
            return join_address(*split_address(address))
    raise UsageError(f"{given!a} is neither HOST nor HOST:PORT", "exo doctor network 192.168.1.5:7101")


def known(host: Host) -> list[str]:
    """Where other nodes should be: of the node of this home, or else of what its last one kept on disk."""
    from exo_cli.engine.system.known_peers import peers_file, read_peers

    try:
        with host.connect() as client:
            own = client.call("node")["item"]
            others = [each for node in client.call("nodes")["items"] for each in node["addresses"][:1]]
    except ExoError:
        return _sound(read_peers(peers_file(host.config)).addresses.values())
    heard = (own.get("beacon") or {}).get("heard") or []
    return _sound([own["listen"], *others, *own["tried"], *own["unmet"], *heard])


def _sound(addresses: Iterable[str | None]) -> list[str]:
    """Each once; what other machines said may be anything."""
    from exo_cli.engine.net.addresses import split_address

    found = list[str]()
    for each in dict.fromkeys(each for each in addresses if each):
        with suppress(ValueError):
            split_address(each)
            found.append(each)
    return found


def _beacon(has_secret: bool) -> list[Message]:
    """An item an interface."""
    import trio

    from exo_cli.engine.net.interfaces import interfaces
    from exo_cli.engine.net.multicast import PORT, Beacon, echo_faults

    async def heard() -> dict[str, str]:
        beacon = await Beacon.open()
        try:
            return await echo_faults(interfaces(), beacon)
        finally:
            beacon.close()

    plain: Message = {"port": PORT, "part": "beacon", "round_trip_ms": None}
    if not has_secret:
        return [{"peer": "beacon", **plain, "state": "off", "detail": "this home has no secret"}]
    try:
        faults = trio.run(heard)
    except OSError as error:
        return [{"peer": "beacon", **plain, "state": "off", "detail": f"UDP {PORT}: {error.strerror}"}]
    return [
        {"peer": name, **plain, "state": "not heard" if fault else "well", "detail": fault or None}
        for name, fault in faults.items()
    ]


FEW_BYTES, SCARCE_BYTES = 5 << 30, 1 << 30
_HEAD_BYTES = 4096


def programs(environment: Mapping[str, str]) -> Iterator[Finding]:
    """Every `exo` on PATH: programs of others have this name too, and the first one is what runs."""
    folders = dict.fromkeys(Path(each) for each in environment.get("PATH", "").split(os.pathsep) if each)
    there = [file for folder in folders if os.access(file := folder / "exo", os.X_OK) and file.is_file()]
    own = Path(sys.executable).with_name("exo")
    if not there:
        yield Finding(
            "program", NOTE, f"exo is not on PATH; this one is {own}", f"export PATH={quote(str(own.parent))}:$PATH"
        )
        return
    for place, file in enumerate(there):
        is_ours = _is_ours(file)
        what = f"exo-cli {__version__}" if file == own else "another exo-cli" if is_ours else "another program"
        if place == 0:
            state, remedy = (WELL, None) if is_ours else (WRONG, f"alias exo={quote(str(own))}")
            yield Finding("program", state, f"exo is {file}, {what}", remedy)
        elif file.resolve() != there[0].resolve():
            yield Finding("program", NOTE, f"{file}, {what}, comes later on PATH", "type -a exo")


def _is_ours(file: Path) -> bool:
    try:
        with file.open("rb") as opened:
            return b"exo_cli" in opened.read(_HEAD_BYTES)
    except OSError:
        return False


def engines(host: Host) -> Iterator[Finding]:
    """What models can run on here."""
    from exo_cli.engine.core.placement.engines import ENGINES
    from exo_cli.engine.probe import backends

    has = backends(host.config.cache)
    if has.fault:
        yield Finding("engine", WRONG, has.fault, backend_install_command())
    else:
        # What runs on no backend plays a script, for tests.
        real = [each for each in has.engines if each not in ENGINES or ENGINES[each].backends or ENGINES[each].is_extra]
        yield Finding("engine", WELL, f"{', '.join(real)} on {', '.join(has.names)}")
        if "mlx" not in has.engines:
            detail = "mlx is unavailable, so only GGUF models run, each on one node"
            yield Finding("engine", NOTE, detail, backend_install_command())


def memory() -> Iterator[Finding]:
    """Whether a model would have room."""
    from exo_cli.engine.system.resources import memory_bytes

    total, available = memory_bytes()
    free = f"{bytes_said(available)} of {bytes_said(total)} are free"
    is_scarce = available < SCARCE_BYTES
    yield Finding("memory", NOTE if is_scarce else WELL, free, "exo models fit" if is_scarce else None)


def disk(host: Host) -> Iterator[Finding]:
    """Room for models, and for the log."""
    from exo_cli.engine.probe import free_disk_bytes

    for name, folder in (("models", host.config.models), ("log", host.config.log)):
        there = next(each for each in (folder, *folder.parents) if each.exists())
        free = free_disk_bytes(folder)
        state = WRONG if free < SCARCE_BYTES else NOTE if free < FEW_BYTES else WELL
        if os.access(there, os.W_OK | os.X_OK):
            remedy = None if state == WELL else "exo models" if name == "models" else f"df -h {quote(str(there))}"
            yield Finding("disk", state, f"{bytes_said(free)} are free for the {name} in {folder}", remedy)
        else:
            yield Finding("disk", WRONG, f"the {name} cannot be written in {there}", f"ls -ld {quote(str(there))}")


def models(host: Host) -> Iterator[Finding]:
    """Report models that may be corrupt, and the disk space taken by cached GGUF conversions."""
    from exo_cli.engine.store.conversions import ConversionCache
    from exo_cli.engine.store.inventory import stored_models
    from exo_cli.engine.store.locations import places

    for model in stored_models([place for place in places(host.config.models, os.environ) if place.is_ours]):
        if model.warning:
            yield Finding("models", NOTE, f"{model.name} {model.warning}", "exo models import FILE.gguf NEW_NAME")
    if size := sum(entry.here_bytes for entry in ConversionCache(host.config.converted).entries()):
        yield Finding("models", WELL, f"cached GGUF conversions take {bytes_said(size)} in {host.config.converted}")


def ports(*, node_runs: bool) -> Iterator[Finding]:
    """Whether a node would find ports, and the ranks of a split model theirs. Raises ConflictError: it would not."""
    from exo_cli.engine.core.errors import ConflictError
    from exo_cli.engine.net.addresses import BLOCK, first_free_block
    from exo_cli.engine.node.node import RING_PORTS

    if not node_runs:
        first = first_free_block()
        yield Finding("ports", WELL, f"a node would take {first} to {first + BLOCK - 1}")
    try:
        first_free_block(starts=tuple(RING_PORTS)[: 1 - BLOCK])
    except ConflictError:
        taken = f"ports {RING_PORTS[0]} to {RING_PORTS[-1]} are in use, and split models need some"
        yield Finding("ports", WRONG, taken, "exo runners")


def locks(host: Host, *, node_answers: bool) -> Iterator[Finding]:
    """What a process holds that does not answer, or left behind."""
    socket = host.config.control_socket
    if node_answers:
        yield Finding("socket", WELL, str(socket))
        return
    if (pid := _holder(host.config.lock)) is not None:
        from exo_cli.engine.client.endpoint import how_to_end

        yield Finding("lock", WRONG, f"pid {pid} holds {host.config.lock} and does not answer", how_to_end(pid))
    elif socket.exists():
        yield Finding("socket", NOTE, f"{socket} was left by a node that was killed", "exo node start --detach")


def _holder(lock: Path) -> int | None:
    """Who holds it; a file that nobody holds says nothing."""
    try:
        with lock.open("rb") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                text = file.read(32).strip()
                return int(text) if text.isdigit() else None
    except OSError:
        return None
    return None


LINES = 300


def write_report(host: Host, file: str, findings: Sequence[Finding]) -> None:
    """Into a new file, or to stdout (`-`). Raises UsageError, FailedError: see `whole_file`."""
    from exo_cli.engine.system.files import refuse_existing, shown, whole_file

    if file == "-":
        host.console.document(_report(host, findings))
        return
    path = Path(file)
    refuse_existing(path, f"ls -l {shown(path)}")
    with whole_file(path) as opened:
        opened.write(json.dumps(_report(host, findings), indent=2, ensure_ascii=False).encode() + b"\n")
    host.console.say("read it before you send it")
    host.console.data(shown(path))


def _report(host: Host, findings: Sequence[Finding]) -> Message:
    from exo_cli.engine.core.replay.redaction import Redaction
    from exo_cli.engine.core.state import load
    from exo_cli.engine.probe import installed

    redaction, state = Redaction(), _state(host)
    shown = None if state is None else redaction.state(load(state)).dump()
    return {
        "kind": "Report",
        "schema": 1,
        "version": __version__,
        "python": sys.version.split()[0],
        "platform": platform.platform(),
        "installed": installed().split(),
        "findings": [{key: each and redaction.prose(each) for key, each in one.item.items()} for one in findings],
        "state": shown,
        "log": [redaction.prose(line) for line in _last_lines(host)],
    }


def _state(host: Host) -> object:
    """The committed one, or what the log on this disk adds up to; None where neither is to be had."""
    try:
        with host.connect() as client:
            return client.call("state")["item"]
    except ExoError:
        pass
    from exo_cli.engine.replay import replay

    try:
        return at(replay(str(host.config.log), at=-1, cache=host.config.sidecars), "item.state")
    except ExoError:
        return None


def _last_lines(host: Host) -> list[str]:
    from exo_cli.engine.system.log_files import lines_behind

    try:
        return lines_behind(host.config.output(), None, whole=True)[0][-LINES:]
    except OSError as error:
        return [f"cannot be read: {error.strerror}"]


def node(client: Client) -> Iterator[Finding]:
    """The node that answers here."""
    item: Message = client.call("node")["item"]
    hello = client.hello
    yield Finding("node", WELL, f"{item['node_id']} ({item['name']}) runs, pid {hello.get('pid')}")
    if hello.get("version") != __version__:
        older = f"it runs exo {hello.get('version')}, and this is {__version__}"
        yield Finding("node", WRONG, older, "exo node stop && exo node start --detach")
    if item.get("read_only"):
        yield Finding("node", WRONG, f"its log cannot be written: {item['read_only']}", f"df -h {item.get('log_dir')}")
    if item.get("phase") == "seeking":
        tried = "; ".join(f"{address}: {why}" for address, why in item["tried"].items())
        yield Finding("node", WRONG, f"it has found no master yet ({tried or 'nobody answers'})", "exo doctor network")
    if item.get("chaos"):
        yield Finding("node", NOTE, f"--chaos {item['chaos']} is on: it loses or delays messages", "exo node stop")


def versions(client: Client) -> Iterator[Finding]:
    """Nodes of several versions may misunderstand each other."""
    nodes: list[Message] = client.call("nodes")["items"]
    there = {str(each["version"]) for each in nodes}
    if len(there) > 1:
        which = ", ".join(f"{each['name']} {each['version']}" for each in nodes)
        yield Finding("versions", WRONG, f"the nodes differ: {which}", upgrade_command())
    else:
        yield Finding("versions", WELL, f"{len(nodes)} node{'s' * (len(nodes) != 1)}, exo {', '.join(there)}")


def faults(client: Client) -> Iterator[Finding]:
    """What the cluster itself says is not as it should be."""
    told: list[Message] = client.call("status")["item"].get("faults") or []
    for each in told:
        state = WRONG if each.get("fatal") else NOTE
        yield Finding("cluster", state, f"{each.get('id')} {each.get('what')}", "exo runners why")
    if not told:
        yield Finding("cluster", WELL, "nothing is waited for")


def others(host: Host) -> Iterator[Finding]:
    """Whether the other nodes can be reached from here."""
    if not (addresses := known(host)):
        return
    bad = [item for item in looked_at(host, addresses) if item["state"] != WELL]
    for peer, what in dict.fromkeys((item["peer"], item["state"]) for item in bad):
        yield Finding("network", WRONG, f"{peer} is {what}", f"exo doctor network {peer}")
    if not bad:
        yield Finding("network", WELL, f"{', '.join(addresses)} can be reached")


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
    yield from found("program", partial(programs, os.environ))
    yield from found("engine", partial(engines, host))
    yield from found("memory", memory)
    yield from found("disk", partial(disk, host))
    yield from found("models", partial(models, host))
    try:
        client = host.connect()
    except ExoError as error:
        yield of_error("node", error, NOTE if error.details.get("reason") == "absent" else WRONG)
        yield from found("lock", partial(locks, host, node_answers=False))
        yield from found("ports", partial(ports, node_runs=False))
    else:
        with client:
            for check in (node, versions, faults):
                yield from found(check.__name__, partial(check, client))
        yield from found("socket", partial(locks, host, node_answers=True))
        yield from found("ports", partial(ports, node_runs=True))
    yield from found("network", partial(others, host))
