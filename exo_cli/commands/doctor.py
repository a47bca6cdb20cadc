"""`exo doctor`: diagnostic checks for this machine, its node and the network, and redacted support reports."""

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
    """Result of a diagnostic check. The fields are serialized.

    `state` is `well` (passed), `note` (warning) or `wrong` (failed). `remedy` is a suggested shell command.
    """

    check: str
    state: str
    detail: str
    remedy: str | None = None

    @property
    def item(self) -> Message:
        """The JSON representation of this result."""
        return asdict(self)


# No column is elastic, because truncation would hide the diagnosis.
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
    """Yield a check's results. An ExoError becomes a failed result, so that the remaining checks still run."""
    try:
        yield from look()
    except ExoError as error:
        yield of_error(check, error)


def of_error(check: str, error: ExoError, state: str = WRONG) -> Finding:
    """Convert an error to a check result, with its message on one line and its first hint as the remedy."""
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
        typer.Argument(metavar="HOST[:PORT]", help="Node addresses to check.", show_default="all known nodes"),
    ] = None,
    output: OutputOption = None,
    headers: HeadersOption = True,
) -> None:
    """Check connectivity to each port of the other nodes.

    Also tests multicast discovery by checking that this machine receives its own beacon.
    """
    from exo_cli.engine.system.cluster_files import read_secret

    host = Host.of(ctx)
    addresses = [_address(address) for address in peer] if peer else known(host)
    items = [*looked_at(host, addresses), *_beacon(read_secret(host.config.secret) is not None)]
    host.show_list(REACHED, {"items": items})
    if not addresses:
        host.console.say("no known peers; check one with: exo doctor network HOST:PORT")
    if failures := [item for item in items if item["state"] not in {WELL, "off"}]:
        problems = dict.fromkeys(f"{item['peer']} is {item['state']}" for item in failures)
        raise FailedError("network checks failed: " + ", ".join(problems), "exo doctor network -o wide", code="network")


def looked_at(host: Host, addresses: list[str]) -> list[Message]:
    """Probe every port of each node, with nodes in parallel. Raises ExoError if the secret is unreadable."""
    from exo_cli.engine.client.remote import reached
    from exo_cli.engine.system.cluster_files import read_secret

    secret = read_secret(host.config.secret)
    with ThreadPoolExecutor(AT_ONCE) as pool:
        return [item for results in pool.map(partial(reached, secret=secret), addresses) for item in results]


def _address(given: str) -> str:
    """Normalize HOST[:PORT], adding the default node port if it is missing. Raises UsageError."""
    from exo_cli.engine.net.addresses import join_address, split_address

    for address in (given, f"{given}:{FIRST_PORT}", f"[{given}]:{FIRST_PORT}"):
        with suppress(ValueError):
            return join_address(*split_address(address))
    raise UsageError(f"invalid address {given!a}: expected HOST or HOST:PORT", "exo doctor network 192.168.1.5:7101")


def known(host: Host) -> list[str]:
    """Return the node addresses known to the local node, or those in the peers file if it is unreachable."""
    from exo_cli.engine.system.known_peers import peers_file, read_peers

    try:
        with host.connect() as client:
            local_node = client.call("node")["item"]
            members = [address for node in client.call("nodes")["items"] for address in node["addresses"][:1]]
    except ExoError:
        return _sound(read_peers(peers_file(host.config)).addresses.values())
    discovered = (local_node.get("beacon") or {}).get("heard") or []
    return _sound([local_node["listen"], *members, *local_node["tried"], *local_node["unmet"], *discovered])


def _sound(addresses: Iterable[str | None]) -> list[str]:
    """Drop duplicate and malformed addresses; those reported by peers are untrusted."""
    from exo_cli.engine.net.addresses import split_address

    valid = list[str]()
    for address in dict.fromkeys(address for address in addresses if address):
        with suppress(ValueError):
            split_address(address)
            valid.append(address)
    return valid


def _beacon(has_secret: bool) -> list[Message]:
    """Check that each interface receives its own discovery beacon, and return one item per interface."""
    import trio

    from exo_cli.engine.net.interfaces import interfaces
    from exo_cli.engine.net.multicast import PORT, Beacon, echo_faults

    async def heard() -> dict[str, str]:
        beacon = await Beacon.open()
        try:
            return await echo_faults(interfaces(), beacon)
        finally:
            beacon.close()

    base: Message = {"port": PORT, "part": "beacon", "round_trip_ms": None}
    if not has_secret:
        return [{"peer": "beacon", **base, "state": "off", "detail": "no cluster secret"}]
    try:
        errors = trio.run(heard)
    except OSError as error:
        return [{"peer": "beacon", **base, "state": "off", "detail": f"UDP {PORT}: {error.strerror}"}]
    return [
        {"peer": name, **base, "state": "not heard" if error else "well", "detail": error or None}
        for name, error in errors.items()
    ]


FEW_BYTES, SCARCE_BYTES = 5 << 30, 1 << 30
_HEAD_BYTES = 4096


def programs(environment: Mapping[str, str]) -> Iterator[Finding]:
    """Check that the first `exo` on PATH is exo-cli, and report any others with that name."""
    directories = dict.fromkeys(Path(entry) for entry in environment.get("PATH", "").split(os.pathsep) if entry)
    executables = [
        file for directory in directories if os.access(file := directory / "exo", os.X_OK) and file.is_file()
    ]
    current = Path(sys.executable).with_name("exo")
    if not executables:
        yield Finding(
            "program",
            NOTE,
            f"exo is not on PATH; this one is {current}",
            f"export PATH={quote(str(current.parent))}:$PATH",
        )
        return
    for index, file in enumerate(executables):
        is_exo_cli = _is_ours(file)
        description = (
            f"exo-cli {__version__}" if file == current else "another exo-cli" if is_exo_cli else "another program"
        )
        if index == 0:
            state, remedy = (WELL, None) if is_exo_cli else (WRONG, f"alias exo={quote(str(current))}")
            yield Finding("program", state, f"exo is {file}, {description}", remedy)
        elif file.resolve() != executables[0].resolve():
            yield Finding("program", NOTE, f"{file}, {description}, comes later on PATH", "type -a exo")


def _is_ours(file: Path) -> bool:
    try:
        with file.open("rb") as stream:
            return b"exo_cli" in stream.read(_HEAD_BYTES)
    except OSError:
        return False


def engines(host: Host) -> Iterator[Finding]:
    """Report the available inference engines and backends."""
    from exo_cli.engine.core.placement.engines import ENGINES
    from exo_cli.engine.probe import backends

    available = backends(host.config.cache)
    if available.fault:
        yield Finding("engine", WRONG, available.fault, backend_install_command())
    else:
        # Omit the scripted test engine, which has no backend.
        names = [
            name
            for name in available.engines
            if name not in ENGINES or ENGINES[name].backends or ENGINES[name].is_extra
        ]
        yield Finding("engine", WELL, f"{', '.join(names)} on {', '.join(available.names)}")
        if "mlx" not in available.engines:
            detail = "mlx is unavailable, so only GGUF models run, each on one node"
            yield Finding("engine", NOTE, detail, backend_install_command())


def memory() -> Iterator[Finding]:
    """Report available memory, with a warning if it is low."""
    from exo_cli.engine.system.resources import memory_bytes

    total, available = memory_bytes()
    detail = f"{bytes_said(available)} of {bytes_said(total)} free"
    is_low = available < SCARCE_BYTES
    yield Finding("memory", NOTE if is_low else WELL, detail, "exo models fit" if is_low else None)


def disk(host: Host) -> Iterator[Finding]:
    """Check that the model and event log directories are writable and have free space."""
    from exo_cli.engine.probe import free_disk_bytes

    for name, directory in (("models", host.config.models), ("log", host.config.log)):
        existing = next(path for path in (directory, *directory.parents) if path.exists())
        free = free_disk_bytes(directory)
        state = WRONG if free < SCARCE_BYTES else NOTE if free < FEW_BYTES else WELL
        if os.access(existing, os.W_OK | os.X_OK):
            remedy = None if state == WELL else "exo models" if name == "models" else f"df -h {quote(str(existing))}"
            yield Finding("disk", state, f"{bytes_said(free)} free for the {name} in {directory}", remedy)
        else:
            yield Finding("disk", WRONG, f"cannot write the {name} to {existing}", f"ls -ld {quote(str(existing))}")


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
    """Check that the node and ring ports are free. Raises ConflictError if a new node would find no ports."""
    from exo_cli.engine.core.errors import ConflictError
    from exo_cli.engine.net.addresses import BLOCK, first_free_block
    from exo_cli.engine.node.node import RING_PORTS

    if not node_runs:
        first = first_free_block()
        yield Finding("ports", WELL, f"a node would use ports {first} to {first + BLOCK - 1}")
    try:
        first_free_block(starts=tuple(RING_PORTS)[: 1 - BLOCK])
    except ConflictError:
        detail = f"ports {RING_PORTS[0]} to {RING_PORTS[-1]} are in use; sharded models need free ports in this range"
        yield Finding("ports", WRONG, detail, "exo runners")


def locks(host: Host, *, node_answers: bool) -> Iterator[Finding]:
    """Detect a hung process that holds the node lock, or a stale control socket."""
    socket = host.config.control_socket
    if node_answers:
        yield Finding("socket", WELL, str(socket))
        return
    if (pid := _holder(host.config.lock)) is not None:
        from exo_cli.engine.client.endpoint import how_to_end

        yield Finding("lock", WRONG, f"pid {pid} holds {host.config.lock} and is not responding", how_to_end(pid))
    elif socket.exists():
        yield Finding("socket", NOTE, f"{socket} was left by a node that was killed", "exo node start --detach")


def _holder(lock: Path) -> int | None:
    """Return the PID of the process holding a lock file, or None if it is not locked."""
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
    """Write a support report to a new file, or to stdout for `-`. Raises UsageError or FailedError.

    The report has no prompts, responses, secrets or keys. User-chosen names are redacted as by `exo replay --redact`.
    """
    from exo_cli.engine.system.files import refuse_existing, shown, whole_file

    if file == "-":
        host.console.document(_report(host, findings))
        return
    path = Path(file)
    refuse_existing(path, f"ls -l {shown(path)}")
    with whole_file(path) as stream:
        stream.write(json.dumps(_report(host, findings), indent=2, ensure_ascii=False).encode() + b"\n")
    host.console.say("review the report before sharing it")
    host.console.data(shown(path))


def _report(host: Host, findings: Sequence[Finding]) -> Message:
    from exo_cli.engine.core.replay.redaction import Redaction
    from exo_cli.engine.core.state import load
    from exo_cli.engine.probe import installed

    redaction, state = Redaction(), _state(host)
    redacted_state = None if state is None else redaction.state(load(state)).dump()
    return {
        "kind": "Report",
        "schema": 1,
        "version": __version__,
        "python": sys.version.split()[0],
        "platform": platform.platform(),
        "installed": installed().split(),
        "findings": [
            {key: value and redaction.prose(value) for key, value in result.item.items()} for result in findings
        ],
        "state": redacted_state,
        "log": [redaction.prose(line) for line in _last_lines(host)],
    }


def _state(host: Host) -> object:
    """Return the node's committed state, falling back to replaying the local log, or None if both fail."""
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
        return [f"cannot read the node log: {error.strerror}"]


def node(client: Client) -> Iterator[Finding]:
    """Check the connected node's version, event log, connection to the master and fault injection."""
    item: Message = client.call("node")["item"]
    hello = client.hello
    yield Finding("node", WELL, f"{item['node_id']} ({item['name']}) is running, pid {hello.get('pid')}")
    if hello.get("version") != __version__:
        detail = f"node runs exo {hello.get('version')}, but the CLI is {__version__}"
        yield Finding("node", WRONG, detail, "exo node stop && exo node start --detach")
    if item.get("read_only"):
        yield Finding("node", WRONG, f"cannot write the event log: {item['read_only']}", f"df -h {item.get('log_dir')}")
    if item.get("phase") == "seeking":
        attempts = "; ".join(f"{address}: {reason}" for address, reason in item["tried"].items())
        yield Finding("node", WRONG, f"no master found yet ({attempts or 'no peer responded'})", "exo doctor network")
    if item.get("chaos"):
        yield Finding("node", NOTE, f"--chaos {item['chaos']} is on: messages are dropped or delayed", "exo node stop")


def versions(client: Client) -> Iterator[Finding]:
    """Check that all nodes run the same exo version."""
    nodes: list[Message] = client.call("nodes")["items"]
    distinct = {str(member["version"]) for member in nodes}
    if len(distinct) > 1:
        listing = ", ".join(f"{member['name']} {member['version']}" for member in nodes)
        yield Finding("versions", WRONG, f"version mismatch: {listing}", upgrade_command())
    else:
        yield Finding("versions", WELL, f"{len(nodes)} node{'s' * (len(nodes) != 1)}, exo {', '.join(distinct)}")


def faults(client: Client) -> Iterator[Finding]:
    """Report the problems listed in the cluster status."""
    problems: list[Message] = client.call("status")["item"].get("faults") or []
    for problem in problems:
        state = WRONG if problem.get("fatal") else NOTE
        yield Finding("cluster", state, f"{problem.get('id')} {problem.get('what')}", "exo runners why")
    if not problems:
        yield Finding("cluster", WELL, "no pending operations")


def others(host: Host) -> Iterator[Finding]:
    """Check that the known nodes are reachable from this machine."""
    if not (addresses := known(host)):
        return
    failures = [item for item in looked_at(host, addresses) if item["state"] != WELL]
    for peer, state in dict.fromkeys((item["peer"], item["state"]) for item in failures):
        yield Finding("network", WRONG, f"{peer} is {state}", f"exo doctor network {peer}")
    if not failures:
        yield Finding("network", WELL, f"{', '.join(addresses)} reachable")


app = typer.Typer(rich_markup_mode=None, add_completion=False, invoke_without_command=True)
app.command()(network)


@app.callback()
def doctor(
    ctx: typer.Context,
    report: Annotated[
        str | None,
        typer.Option(metavar="FILE", help="Write a redacted support report; - writes to stdout."),
    ] = None,
    output: OutputOption = None,
    headers: HeadersOption = True,
) -> None:
    """Diagnose problems with this machine and the cluster.

    Checks the exo executables on PATH, engines, memory, disk, ports, locks, the local node and its peers, and suggests
    fixes. Exits with 1 if any check fails.

    A report contains versions, check results, the cluster state with names redacted, and recent node logs. It contains
    no prompts, responses, secrets or keys.
    """
    host = Host.of(ctx)
    if ctx.invoked_subcommand is not None:
        if report is not None:
            raise UsageError(f"--report cannot be used with {ctx.invoked_subcommand}", "exo doctor --report FILE")
        return
    results = list(_findings(host))
    if (error := settings_of(ctx).fault) is not None:
        results.insert(0, of_error("config", error, WRONG))
    if report is not None:
        write_report(host, report, results)
        return
    host.show_list(FINDING, {"items": [result.item for result in results]})
    if failures := [result for result in results if result.state == WRONG]:
        hints = dict.fromkeys(result.remedy for result in failures if result.remedy)
        names = ", ".join(dict.fromkeys(result.check for result in failures))
        raise FailedError(f"checks failed: {names}", *hints, code="unwell")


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
            yield from found("node", partial(node, client))
            yield from found("versions", partial(versions, client))
            yield from found("faults", partial(faults, client))
        yield from found("socket", partial(locks, host, node_answers=True))
        yield from found("ports", partial(ports, node_runs=True))
    yield from found("network", partial(others, host))
