"""The bug report of `exo doctor --report`: the evidence of every reachable node, redacted, in one JSON document.

The command calls each node itself and reads this machine's files directly, so it needs no local node.
"""

import json
import os
import platform
import shlex
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from itertools import groupby
from pathlib import Path
from typing import BinaryIO

from pydantic import ValidationError

from exo_cli import __version__
from exo_cli.api import Client, ExoError, FailedError, Host
from exo_cli.cmdutil.check_result import CheckResult
from exo_cli.engine.client.endpoint import CONNECT_TIMEOUT_SECONDS, RESPONSE_TIMEOUT_SECONDS, Endpoint, local_endpoint
from exo_cli.engine.core.events import InstanceCreated, NodeGatheredInfo, NodeJoined, Record, RunnerStatusUpdated
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.replay.history import IndexedEvent
from exo_cli.engine.core.replay.log_redaction import LogRedactor
from exo_cli.engine.core.runners import RunnerFailed
from exo_cli.engine.core.scrubbing import OMITTED, mask_node_log, mask_runner_log
from exo_cli.engine.core.state import State, load
from exo_cli.engine.core.topology import NodeFacts
from exo_cli.engine.log.reader import list_segments
from exo_cli.engine.replay import replay
from exo_cli.engine.replay.export import ExportFold, ExportWriter, create_redactor
from exo_cli.engine.replay.source import LogSource, SkipPolicy, fold_native_log, read_last_index
from exo_cli.engine.system.filesystem.files import check_new_file, open_atomic, quote_path
from exo_cli.engine.system.filesystem.log_files import MAX_READ_BYTES, read_lines_after
from exo_cli.engine.system.hardware import describe_installation
from exo_cli.engine.system.home.known_peers import MAX_KNOWN_PEERS, read_peers
from exo_cli.engine.system.home.remembered_options import read_options
from exo_cli.engine.system.waits import waiting_for

MAX_RECORDS = 10_000
MAX_LOG_LINES = 300
MAX_LINE_CHARS = 2000
MAX_RUNNER_LOGS = 8
_STATUS_KEYS = ("version", "build", "phase", "index", "options", "read_only", "peer_errors", "server")
_ADDRESS_VARIABLES = ("EXO_ENDPOINT", "HF_ENDPOINT", "HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY")
_MIN_SECRET_CHARS = 6
_SKIP_POLICY = SkipPolicy(skip_bad=True, skip_unknown=True)
_LogMask = Callable[[Iterable[str]], Iterable[str]]


def write_report(host: Host, file: str, results: Sequence[CheckResult]) -> None:
    """Write a bug report to a new file, or to stdout for `-`. Raises UsageError or FailedError."""
    if file == "-":
        host.console.document(BugReport(host).build(results))
        return
    path = Path(file)
    check_new_file(path, f"ls -l {quote_path(path)}")
    with open_atomic(path) as stream:
        stream.write(json.dumps(BugReport(host).build(results), indent=2).encode() + b"\n")
    host.console.info("nothing was uploaded; review the report before sharing it")
    host.console.data(quote_path(path))


@dataclass
class NodeEvidence:
    """What is known about a node, before redaction. `error` says why it did not answer."""

    name: str = ""
    addresses: tuple[str, ...] = ()
    facts: NodeFacts | None = None
    endpoint: Endpoint | None = None
    error: str | None = "it has no known address"
    status: JsonObject = field(default_factory=dict)
    installed: list[str] | None = None
    state: State | None = None
    log: rpc.LogPage | None = None
    runner_logs: dict[str, rpc.LogPage] = field(default_factory=dict[str, rpc.LogPage])


class BugReport:
    """Gathers one report. Whatever cannot be read causes a warning, and is listed in the report as missing."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._redactor = create_redactor()
        self._known_values: list[object] = []
        self._nodes: dict[str, NodeEvidence] = {}
        self._runner_nodes: dict[str, str | None] = {}
        self._missing: list[str] = []

    def build(self, results: Sequence[CheckResult]) -> JsonObject:
        """Return the redacted report, with the `results` of the doctor's checks."""
        with waiting_for("the nodes' logs"), tempfile.TemporaryDirectory() as directory:
            original, export = Path(directory, "original"), Path(directory, "redacted")
            with original.open("wb") as stream:
                state = self._gather(stream)
            # Every node knows the cluster's ID, and no report has it, so it keys the same aliases everywhere.
            redactor = self._redactor = create_redactor(alias_key=state.cluster_id)
            self._learn_values()
            with export.open("wb") as stream:
                if original.stat().st_size:
                    writer = ExportWriter(stream, LogRedactor(redactor), first=None)
                    with LogSource(str(original)) as source:
                        fold_native_log(ExportFold(writer), source, _SKIP_POLICY)
            events = [line.decode() for line in export.read_bytes().splitlines()]
            incidents = replay(str(export))["item"]["incidents"] if events else []
        nodes = [self._redact_node(node_id, node) for node_id, node in self._nodes.items()]
        paths = self._host.paths
        runner_files: list[Path] = []
        with self._tolerate("list the runner logs"):
            runner_files = sorted(paths.runner_logs.glob("*.log"), key=os.path.getmtime)[-MAX_RUNNER_LOGS:]
        local_logs = {
            "log": self._redact_file(paths.output, mask_node_log),
            "runner_logs": {
                redactor.redact_field("runner_id", file.stem): self._redact_file(file, mask_runner_log)
                for file in runner_files
            },
        }
        for message in self._missing:
            self._host.console.info(f"warning: {message}")
        return {
            "kind": "Report",  # Replay recognizes a report by its first key.
            "schema": 1,
            "version": __version__,
            "python": platform.python_version(),
            "platform": platform.platform(),
            "installed": describe_installation(),
            "missing": redactor.redact_messages(self._missing),
            "incidents": incidents,
            "findings": [redactor.redact_messages(asdict(result)) for result in results],
            "nodes": nodes,
            **local_logs,
            "state": redactor.redact_state(state).dump() if state.index >= 0 else None,
            "events": events,
        }

    def _learn_values(self) -> None:
        """Tell the redactor what the nodes and this machine know, before it sees any text that may mention that."""
        learn = self._redactor.learn_names
        learn({"name": platform.node(), "user": os.environ.get("USER")})
        learn(self._known_values)
        with self._tolerate("read the remembered options"):
            learn(read_options(self._host.paths))
        for node in self._nodes.values():
            learn({"name": node.name, "address": [*node.addresses, *(node.status.get("peer_errors") or ())]})
            for option in shlex.split(node.status.get("options") or ""):
                flag, _, value = option.removeprefix("--").partition("=")
                learn(value, flag.replace("-", "_"))
        for name, value in os.environ.items():
            if name.upper() in _ADDRESS_VARIABLES:
                learn(value, "address")
            elif name.endswith(("_TOKEN", "_KEY", "_SECRET")) and len(value) >= _MIN_SECRET_CHARS:
                learn(value, "secret")

    def _gather(self, stream: BinaryIO) -> State:
        """Export the event log to `stream`, find and query the nodes, and return the cluster's latest state."""
        paths = self._host.paths
        writer = ExportWriter(stream, redaction=None, first=None)
        fold = ExportFold(writer)
        fold.add_observer(self._note_event)
        with self._tolerate("read the known peers"):
            peers = read_peers(paths.peers)
            for node_id, address in peers.addresses.items():
                self._nodes[node_id] = NodeEvidence(peers.names.get(node_id, ""), (address,))
            self._known_values.append({"name": list(peers.names.values()), "address": list(peers.addresses.values())})
        with self._tolerate("read all of the event log"):
            log = paths.find_latest_log()
            segments = list_segments(log) if log.exists() else []
            if segments:
                writer.first = (read_last_index(str(log)) or 0) - MAX_RECORDS + 1
            for segment in segments[-2:]:  # The newest may have just begun.
                with LogSource(str(segment)) as source:
                    fold_native_log(fold, source, _SKIP_POLICY)
        if fold.result()["notes"].keys() & {"damaged_lines", "unknown_events"}:
            self._missing.append("cannot read all of the event log: damaged or unknown records were skipped")
        self._note_state(fold.state)
        with self._tolerate("reach this command's node"), self._host.connect() as client:
            node = self._nodes.setdefault(client.hello["node_id"], NodeEvidence(client.hello["name"]))
            node.endpoint = client.endpoint

        newest_state, newest_endpoint = fold.state, None
        queried_ids = set[str]()
        while node_ids := sorted(self._nodes.keys() - queried_ids):  # A node may know of further nodes.
            queried_ids.update(node_ids)
            with ThreadPoolExecutor(MAX_KNOWN_PEERS) as pool:
                list(pool.map(self._query_node, node_ids))
            for node_id in node_ids:
                node = self._nodes[node_id]
                if node.error:
                    self._missing.append(f"cannot reach {node.name or node_id}: {node.error}")
                elif node.state:
                    self._note_state(node.state)
                    if node.state.index > newest_state.index:
                        newest_state, newest_endpoint = node.state, node.endpoint
        if newest_endpoint:
            with self._tolerate("add the newest records"), Client(newest_endpoint) as client:
                _extend_export(fold, client, newest_state)
        with ThreadPoolExecutor(MAX_KNOWN_PEERS) as pool:
            list(pool.map(self._fetch_logs, self._nodes))
        return newest_state

    def _note_event(self, state: State, entry: IndexedEvent, _size: int) -> None:
        """Remember nodes, instances and failed runners, which may all leave the state."""
        match entry.event:
            case NodeJoined(node_id=node_id, facts=facts) | NodeGatheredInfo(node_id=node_id, facts=facts):
                self._known_values.append(facts.model_dump(mode="json"))
                if node_id in self._nodes:
                    self._nodes[node_id].facts = facts
            case InstanceCreated(instance=instance):
                self._known_values.append(instance.model_dump(mode="json"))
            case RunnerStatusUpdated(runner_id=runner_id, runner_status=RunnerFailed()):
                self._runner_nodes[runner_id] = state.node_of_runner(runner_id)
            case _:
                pass

    def _note_state(self, state: State) -> None:
        self._known_values.append(state.dump())
        for node_id, member in state.nodes.items():
            node = self._nodes.setdefault(node_id, NodeEvidence())
            node.facts = member.facts
            node.name = member.facts.name
            node.addresses = member.facts.all_addresses
        for runner_id in state.runners:
            self._runner_nodes[runner_id] = state.node_of_runner(runner_id)

    def _query_node(self, node_id: str) -> None:
        """Fetch a node's own view of itself and of the cluster, from the first of its addresses that answers."""
        node = self._nodes[node_id]
        endpoints = [node.endpoint] if node.endpoint else map(Endpoint, node.addresses)
        handshake_seconds = RESPONSE_TIMEOUT_SECONDS
        for endpoint in endpoints:
            try:
                with Client(endpoint, handshake_seconds=handshake_seconds) as client:
                    if client.hello.get("node_id") != node_id:
                        node.error = f"another node answers at {endpoint}"
                        continue
                    item = client.call(rpc.node(installed=True))["item"]
                    node.installed = item.get("installed")
                    node.status = {key: item.get(key) for key in _STATUS_KEYS}
                    faults = client.call(rpc.status())["item"].get("faults", ())
                    node.status["faults"] = [fault["what"] for fault in faults]
                    with self._tolerate(f"read the state of {node.name}"):
                        node.state = load(client.call(rpc.state())["item"])
            except ExoError as error:
                node.error = error.message
                handshake_seconds = CONNECT_TIMEOUT_SECONDS  # A hung node is silent at each of its addresses.
            else:
                node.endpoint, node.error = endpoint, None
                return

    def _fetch_logs(self, node_id: str) -> None:
        node = self._nodes[node_id]
        if node.error or node.endpoint is None or node.endpoint == local_endpoint():
            return
        runner_ids = [runner_id for runner_id, owner_id in self._runner_nodes.items() if owner_id == node_id]
        with self._tolerate(f"read the logs of {node.name}"), Client(node.endpoint) as client:
            node.log = client.call(rpc.log_page(of="node", whole=True))
            for runner_id in runner_ids[-MAX_RUNNER_LOGS:]:
                node.runner_logs[runner_id] = client.call(rpc.log_page(of=runner_id, whole=True))

    def _redact_node(self, node_id: str, node: NodeEvidence) -> JsonObject:
        redactor = self._redactor
        alias = redactor.redact_field("name", node.name)
        self._host.console.info(f"{node.name} is called {alias} in the report")
        return {
            "node_id": redactor.redact_field("node_id", node_id),
            "name": alias,
            "is_local": node.endpoint == local_endpoint(),
            "is_reached": node.error is None,
            **redactor.redact_messages(node.status),
            "installed": node.installed,
            "facts": node.facts and redactor.redact_field("facts", node.facts.model_dump(mode="json")),
            "log": node.log and self._redact_log(node.log, mask_node_log),
            "runner_logs": {
                redactor.redact_field("runner_id", runner_id): self._redact_log(page, mask_runner_log)
                for runner_id, page in node.runner_logs.items()
            },
        }

    def _redact_file(self, file: Path, mask: _LogMask) -> list[str]:
        page: rpc.LogPage = {"lines": []}
        with self._tolerate(f"read {file}"):
            lines, cursor = read_lines_after(file, None, include_partial=True)
            page = {"lines": lines, "place": list(cursor or ())}
        return self._redact_log(page, mask)

    def _redact_log(self, page: rpc.LogPage, mask: _LogMask) -> list[str]:
        lines = page["lines"]
        _inode, size_bytes = page.get("place") or (0, 0)
        if size_bytes > MAX_READ_BYTES:  # The page may begin inside a traceback.
            lines = [OMITTED, *lines]
        unique_lines = [line for line, _repeats in groupby(mask(lines))]
        return [self._redactor.redact_text(line)[:MAX_LINE_CHARS] for line in unique_lines[-MAX_LOG_LINES:]]

    @contextmanager
    def _tolerate(self, action: str) -> Iterator[None]:
        try:
            yield
        except (ExoError, OSError) as error:
            self._missing.append(f"cannot {action}: {error}")
        except ValidationError:
            self._missing.append(f"cannot {action}: this version of exo does not know the format")


def _extend_export(fold: ExportFold, client: Client, state: State) -> None:
    """Feed `fold` the records that lead to a node's `state`. Raises ExoError if they do not continue its log."""
    last_index = fold.state.index
    if state.index - last_index > MAX_RECORDS or fold.state.cluster_id not in {"", state.cluster_id}:
        raise FailedError("this machine's log is too old, or is that of another cluster")
    for event in client.stream(rpc.events(after=max(-1, last_index - 1)), deadline_seconds=RESPONSE_TIMEOUT_SECONDS):
        if event["type"] != "record":
            continue
        record = Record.model_validate(event["record"])
        if record.index > last_index:
            fold.feed(record)
        elif record.term != fold.state.term:
            raise FailedError("the logs of the nodes have diverged")
