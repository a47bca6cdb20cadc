"""The part of `exo_cli.api` that built-in commands and command plugins use.

A command receives a `Host`, which provides the console, shared options, a node client and output formatting. A plugin
is a `typer.Typer` or a callable `(argv, host) -> int` in the entry-point group `exo.commands.v1`. When it raises an
error exported here, exo reports it like any built-in command's.
"""

import os
import time
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import ExitStack, suppress
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NoReturn, Protocol, cast

import typer

from exo_cli import __version__
from exo_cli.config import chat_options, prompt_templates, short_schemas
from exo_cli.config.settings import option_source
from exo_cli.engine.client import Client, consume_stream
from exo_cli.engine.client.endpoint import CONNECT_TIMEOUT_SECONDS, RESPONSE_TIMEOUT_SECONDS, Endpoint, local_endpoint
from exo_cli.engine.client.watch_client import ReconnectingClient
from exo_cli.engine.core.errors import (
    AuthError,
    BadDataError,
    BadStateError,
    ConflictError,
    ExitCode,
    ExoError,
    FailedError,
    InfeasibleError,
    InternalError,
    NotFoundError,
    UnavailableError,
    UsageError,
    WaitTimeoutError,
)
from exo_cli.engine.core.hints import Hint, quote
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.lib.units import format_count, format_elapsed, format_latency, parse_duration
from exo_cli.engine.core.lib.vectors import DEFAULT_EMBEDDING_MODEL, decode_vector, split_inputs
from exo_cli.engine.core.limits import MAX_VALUES
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.system.filesystem.files import lock_target, open_atomic, open_private, write_error
from exo_cli.engine.system.home.paths import Paths, ensure_dir, find_paths
from exo_cli.engine.system.serve_address import (
    ServeAddress,
    check_serve_scheme,
    is_loopback,
    migrate_serve_address,
    parse_serve_address,
)
from exo_cli.engine.system.software.installation import install_command
from exo_cli.engine.system.software.pins import check_pinned_version
from exo_cli.ui import views
from exo_cli.ui.chat_output import AnswerFormat, AnswerWriter
from exo_cli.ui.console import Console, Format
from exo_cli.ui.display_names import DisplayNames, catalog_name, shorten_model_name
from exo_cli.ui.output import OutputPrinter
from exo_cli.ui.progress import ProgressRow, build_progress_rows
from exo_cli.ui.table import Table
from exo_cli.ui.views import Column, Kind

if TYPE_CHECKING:
    from exo_cli.engine.client.async_client import AsyncClient
    from exo_cli.ui.model_choice import ModelChoice

__all__ = [
    "DEFAULT_EMBEDDING_MODEL",
    "MAX_VALUES",
    "PRODUCT",
    "AnswerFormat",
    "AnswerWriter",
    "AuthError",
    "BadDataError",
    "BadStateError",
    "Client",
    "Column",
    "ConflictError",
    "Console",
    "Endpoint",
    "EndpointOption",
    "ExitCode",
    "ExoError",
    "FailedError",
    "FieldsOption",
    "Format",
    "HeadersOption",
    "Hint",
    "Host",
    "InfeasibleError",
    "InternalError",
    "JsonObject",
    "Kind",
    "NotFoundError",
    "OutputOption",
    "PluginInfo",
    "ServeAddress",
    "Table",
    "UnavailableError",
    "UsageError",
    "WaitTimeoutError",
    "call_model_rpc",
    "catalog_name",
    "chat_options",
    "check_pinned_version",
    "convert_ollama_parameters",
    "decode_text_file",
    "decode_vector",
    "describe_ollama_model",
    "ensure_dir",
    "find_context_length",
    "find_preset",
    "format_count",
    "format_elapsed",
    "format_latency",
    "install_command",
    "is_loopback",
    "lock_target",
    "normalize_model_name",
    "open_atomic",
    "open_private",
    "parse_json_line",
    "parse_keep_alive",
    "parse_serve_address",
    "prompt_templates",
    "quote",
    "read_image",
    "read_lines",
    "require_serve_scheme",
    "rpc",
    "select_endpoint",
    "short_schemas",
    "split_inputs",
    "write_error",
]  # fmt: skip

_PLAN_KEYS = frozenset(
    {"memory", "reservations", "shares", "links", "encrypted", "max_concurrent_requests", "tokens_per_second"}
)
"""The keys of an instance item that describe its plan, and become stale if another instance replaces it."""
API_VERSION = 1
PRODUCT = f"exo/{__version__}"
# When several targets fail, the command exits with the first of these codes that occurred.
PRECEDENCE = (70, 5, 4, 7, 9, 11, 6, 3, 2, 1)


class PluginInfo(Protocol):
    """Plugin metadata, available without importing the plugin. `status` is `active`, or the reason it is inactive."""

    name: str
    source: str
    target: str
    dist: str
    version: str
    summary: str
    status: str

    def run(self, host: Host, arguments: list[str]) -> int: ...


class Host(OutputPrinter):
    """Execution context of a command.

    Attributes:
        selected_endpoint: the endpoint selected by option, environment or config, if any.
        global_option_values: what the command line has given each option that may precede the command's name.
        any_version: whether the command also works with a node of another version.
        interrupt_message: the message printed on Ctrl-C.
        plugins: returns the installed plugins; set by the app.
        offer_gpu_setup: runs `GpuSetup` with these keyword arguments; set by the app.
    """

    def __init__(self, console: Console) -> None:
        """Create a context that prints to `console` and, until an endpoint is selected, uses the local node."""
        super().__init__(console)
        self.selected_endpoint: Endpoint | None = None
        self.global_option_values: dict[str, list[str]] = {}
        self.any_version = False
        self.json_output = False
        self.interrupt_message = "interrupted"
        self.plugins: Callable[[], Sequence[PluginInfo]] = lambda: ()
        self.offer_gpu_setup: Callable[..., bool] = lambda **_: False
        # A `wait` request can watch a list of instances. Each instance's progress bars are keyed by its list index.
        self._progress_rows: dict[int | None, list[ProgressRow]] = {}
        self._handshake_seconds = RESPONSE_TIMEOUT_SECONDS
        console.names = DisplayNames(self._list_nodes)

    @property
    def json_output(self) -> bool:
        """Whether errors are printed as JSON."""
        return self.console.json_output

    @json_output.setter
    def json_output(self, value: bool) -> None:
        self.console.json_output = value

    @staticmethod
    def of(ctx: typer.Context) -> Host:
        """Return the host of the running command."""
        host = ctx.find_object(Host)
        assert host is not None, "commands run under the app, which puts a Host into the context"
        return host

    @property
    def paths(self) -> Paths:
        """The directories and files that exo uses in this environment."""
        return find_paths()

    @property
    def endpoint(self) -> Endpoint:
        """The selected endpoint, or the local node's by default."""
        return self.selected_endpoint or local_endpoint()

    @property
    def is_interactive(self) -> bool:
        """Whether a person is there to take an offer. A script that captures stdout may run on a terminal."""
        return self.console.can_ask and self.console.out.isatty() and not self.json_output

    def connect(self, *, timeout_seconds: float | None = None) -> Client:
        """Connect to the node. The caller must close the client.

        `timeout_seconds`, the limit of the caller's whole operation, shortens the wait for a busy node.
        """
        handshake_seconds = self._handshake_seconds
        if timeout_seconds is not None:
            handshake_seconds = min(handshake_seconds, max(timeout_seconds, CONNECT_TIMEOUT_SECONDS))
        try:
            client = Client(self.endpoint, handshake_seconds=handshake_seconds, any_version=self.any_version)
        except UnavailableError as error:
            if error.details.get("reason") == "hung" and handshake_seconds == RESPONSE_TIMEOUT_SECONDS:
                self._handshake_seconds = CONNECT_TIMEOUT_SECONDS  # A command that goes on waits in full only once.
            raise
        self._handshake_seconds = RESPONSE_TIMEOUT_SECONDS
        return client

    def call[ResultT](
        self, request: rpc.Request[ResultT, Any], *, deadline_seconds: float = RESPONSE_TIMEOUT_SECONDS
    ) -> ResultT:
        """Send one request, such as `rpc.nodes()`, on a new connection and return its result."""
        with self.connect(timeout_seconds=deadline_seconds) as client:
            return client.call(request, deadline_seconds=deadline_seconds)

    def _list_nodes(self) -> list[rpc.Node]:
        """Return the cluster's nodes, or [] on error. Uses a new connection, as the command's may be streaming."""
        try:
            return self.call(rpc.nodes(), deadline_seconds=2).get("items") or []
        except ExoError:
            return []

    def has_node_service(self) -> bool:
        """Return whether the local node is installed as a service."""
        from exo_cli.engine.client.service import find_service

        return find_service(self.paths) is not None

    def connect_or_start(
        self, purpose: str, *, start: bool = True, timeout_seconds: float | None = None, replace: bool = True
    ) -> Client:
        """Connect to the node. If none is running, no endpoint was selected and `start` is true, start one first.

        That node stays while the client is open, and for a while longer. One that has other options or another version
        is replaced, unless it is in use or `replace` is false. A `purpose`, such as `chat`, appears in a notice.
        """
        may_start = start and self.endpoint.source is None
        while True:
            try:
                client = self.connect(timeout_seconds=timeout_seconds)
            except UnavailableError as error:
                if not may_start or error.details.get("reason") not in {"absent", "lost"}:
                    raise
                from exo_cli.engine.client.daemon import start_on_demand
                from exo_cli.engine.client.on_demand import build_environment

                if purpose:
                    self.console.info(f"no node is running: starting one for this {purpose}")
                client = start_on_demand(self.paths.output, build_environment(self.read_start_options()))
            with ExitStack() as stack:
                stack.enter_context(client)
                if "on_demand" not in client.hello or self._claim(client, may_replace=may_start and replace):
                    stack.pop_all()
                    return client
            from exo_cli.engine.client.daemon import wait_for_exit

            wait_for_exit(client)

    def _claim(self, client: Client, *, may_replace: bool) -> bool:
        """Keep an on-demand node running for `client`. Return False if it is stopping instead.

        Raises ConflictError if it is in use, and would take models from elsewhere than this command's variables say.
        """
        from exo_cli.engine.client.on_demand import claim_node, list_changed_settings
        from exo_cli.engine.system.node_environment import is_source_variable

        changed = list_changed_settings(client.hello["on_demand"], self.read_start_options()) if may_replace else []
        is_staying = claim_node(client, replace=bool(changed))
        if changed and not is_staying:
            self.console.info(f"restarting the idle node for its new settings: {', '.join(changed)}")
        elif ignored := [name for name in changed if is_source_variable(name) and os.environ.get(name)]:
            message = f"another command is using the node, which was started with another {', '.join(ignored)}"
            raise ConflictError(message, Hint("exo node stop", "also ends that command's requests"))
        elif changed:
            self.console.info(f"warning: the node is in use, so it keeps its earlier settings: {', '.join(changed)}")
        return is_staying

    def read_start_options(self, typed: JsonObject | None = None, *, reset: bool = False) -> JsonObject:
        """Return the options that `exo node start` would have with these arguments."""
        from exo_cli.config.settings import Settings
        from exo_cli.engine.client.on_demand import read_start_options

        return read_start_options(self.paths, Settings().find, typed or {}, reset=reset)

    def connect_to_latest_log(self) -> Client:
        """Connect to the node. If it is stopped, start it on demand, provided that it continues the latest log."""
        from exo_cli.engine.client.on_demand import is_cluster_member

        log = self.paths.separate_log if is_cluster_member(self.paths) else self.paths.log
        return self.connect_or_start("", start=log.exists() and log == self.paths.find_latest_log(), replace=False)

    def connect_as_owner(self, *, replace: bool = True) -> Client:
        """Connect to the node that has the declarations. Start it on demand, unless it belongs to a cluster."""
        from exo_cli.engine.client.on_demand import is_cluster_member, separate_node_error

        client = self.connect_or_start("", start=not is_cluster_member(self.paths), replace=replace)
        if "on_demand" in client.hello and client.hello["on_demand"]["is_separate"]:
            client.close()
            raise separate_node_error()
        return client

    def keep_node(self, client: Client, dry_run: rpc.Request[Any, Any]) -> None:
        """Make an on-demand node last, as if it had been started by hand, unless it refuses the `dry_run`.

        If that takes other options, another node takes over, and `client` connects to it.
        """
        if "on_demand" not in client.hello or self.selected_endpoint is not None:
            return
        from exo_cli.engine.client.daemon import keep_or_start
        from exo_cli.engine.client.on_demand import needs_restart

        if self.has_node_service():  # A node outside the service would keep that from starting.
            raise UnavailableError("the node's service is not running", "exo node restart")
        options = self.read_start_options()
        try:
            self.follow(client.stream(dry_run))
        except ExoError as error:
            may_be_offered = self.is_interactive and "overcommit_offer" in error.details
            is_bad_input = isinstance(error, UsageError | NotFoundError)
            if not may_be_offered and (is_bad_input or not needs_restart(client.hello["on_demand"], options)):
                raise
        try:
            keep_or_start(self.paths.output, options)
        except ExoError as error:
            if error.exit_code is not ExitCode.CONFLICT:  # Otherwise another command has done the same.
                raise
        client.reconnect()
        self.console.info("the node now keeps running; exo node stop ends it")

    def connect_and_set_up(self, purpose: str, *, start: bool = True, timeout_seconds: float | None = None) -> Client:
        """Like `connect_or_start`. On a terminal, while no model is placed, first offer to put an idle GPU to use."""
        with ExitStack() as stack:
            client = stack.enter_context(self.connect_or_start(purpose, start=start, timeout_seconds=timeout_seconds))
            may_offer = False
            with suppress(ExoError):  # The command's own requests report it.
                if self.is_interactive and self.selected_endpoint is None:
                    may_offer = not client.call(rpc.instances())["items"]
            if not (may_offer and self.offer_gpu_setup(expects_peers=False)):
                stack.pop_all()
                return client
        return self.connect_or_start(purpose, start=start, timeout_seconds=timeout_seconds)

    def async_client(self) -> AsyncClient:
        """Create a trio client for concurrent requests to the node."""
        from exo_cli.engine.client.async_client import AsyncClient

        return AsyncClient(self.endpoint)

    def port_holder(self, port: int) -> str | None:
        """Return the process listening on a local TCP port as `pid 123 (name)`, or None if unknown."""
        from exo_cli.engine.net.addresses import port_holder

        return port_holder(port)

    def back_up_preset(self, preset: rpc.Model) -> Path:
        """Save a preset to a JSON file in the state directory and return its path. `exo models add -f` reads it."""
        import hashlib
        import json
        from urllib.parse import quote as quote_url

        document = json.dumps({"item": preset}, indent=1).encode()
        escaped_name = quote_url(preset["model"], safe="")
        digest = hashlib.sha256(document).hexdigest()[:8]
        path = ensure_dir(self.paths.state / "replaced-presets") / f"{escaped_name}-{digest}.json"
        with open_atomic(path, replace=True) as file:
            file.write(document)
        return path

    def command_metadata(self) -> rpc.CommandMetadata:
        """Build the metadata for a cluster command: a new idempotency key, the client version and the user."""
        import getpass

        try:
            user = getpass.getuser()
        except OSError, KeyError:
            user = None
        return {"command_id": f"c-{os.urandom(8).hex()}", "client": PRODUCT, "user": user}

    def offer_model(self, client: Client, purpose: str, default: str | None = None) -> ModelChoice | None:
        """On a terminal, ask which model to use for `purpose`: chat, vision or agent. Exit if the user declines.

        Return None without asking if a language model is placed, or if the model `default` is already downloaded.
        """
        from exo_cli.ui.model_choice import offer_model

        choice = offer_model(self.console, client, purpose, default)
        if choice is None:
            return None
        return choice._replace(name=normalize_model_name(choice.name))

    def offer_overcommit(self, refusal: ExoError) -> bool:
        """On a terminal, ask whether to repeat a refused placement with `overcommit`, if that would make it fit."""
        offer = refusal.details.get("overcommit_offer")
        if not (offer and self.is_interactive) or "in_use" in refusal.details:
            return False
        self.console.note(str(offer))
        self.console.note("macOS can compress or swap them, which may slow or even freeze the Mac.")
        self.console.note("The model keeps its RAM, even while idle, until it is unloaded.")
        return self.console.ask("Load it anyway? [y/N]").strip().lower() in {"y", "yes"}

    def send_place(self, client: Client, request: rpc.Request[rpc.Placement, rpc.ProgressEvent]) -> rpc.Placement:
        """Send `place` or `ensure` and return the reply. Show its progress, and any chosen format or tuned options."""
        reply = self.follow(client.stream(request))
        item = reply.get("item", {})
        for note in filter(None, (item.get("format_note"), item.get("tuning_note"))):
            self.console.info(note)
        return reply

    def place(self, client: Client, params: rpc.PlaceParams) -> rpc.Instance:
        """Place a model, report the placement on stderr and return the instance, which may not be ready yet."""
        request: rpc.PlaceParams = {**self.command_metadata(), **params}
        instance = self.send_place(client, rpc.place(**request))["item"]
        self._report_placement(instance)
        return instance

    def ensure(self, client: Client, params: rpc.EnsureParams) -> rpc.Instance:
        """Like `place`, but for requests: reuse any suitable instance, and change nothing that the owner declared."""
        request: rpc.EnsureParams = {**self.command_metadata(), **params, "wait": False}
        instance = self.send_place(client, cast("Any", rpc.ensure(**request)))["item"]
        if instance.get("changed") != "unchanged":
            self._report_placement(instance)
        return instance

    def _report_placement(self, instance: rpc.Instance) -> None:
        for line in views.format_placement_warnings(instance):
            self.console.info(line)
        self.console.step(views.format_placement(self.with_names(instance)))

    # -- waiting ------------------------------------------------------------------------------------------------------

    def wait_instance(self, client: Client, instance_id: str, goal: str, timeout_seconds: float | None) -> rpc.Instance:
        """Wait until an instance reaches `goal` (`ready` or `deleted`) and return it. Progress goes to stderr.

        If `timeout_seconds` is None, the wait fails after 10 minutes without progress.
        """
        params: rpc.WaitParams = {"instance_id": instance_id, "for": goal, "timeout_seconds": timeout_seconds}
        if self.console.shows_bars:
            params["per_node"] = True
        stream = ReconnectingClient(client, self.console.info).stream(rpc.wait(**params))
        return self.follow(stream).get("item") or {"instance_id": instance_id}

    def wait_until_ready(self, client: Client, item: rpc.Instance, timeout_seconds: float | None) -> rpc.Instance:
        """Wait until the placed instance `item` is ready, report that on stderr, and return its updated fields.

        If the instance fails and the cluster replaces it, the result describes the replacement.
        """
        instance_id = item["instance_id"]
        previous_message = self.interrupt_message
        if "on_demand" not in client.hello:  # Such a node exits instead of finishing the load.
            notice = f"{instance_id} is still being placed (exo delete {instance_id} cancels it)"
            self.interrupt_message = f"interrupted; {notice}"
        started_at = time.monotonic()
        try:
            wait_result = self.wait_instance(client, instance_id, "ready", timeout_seconds)
        except ExoError as error:
            if not error.hints:
                error.hints = ("exo runners", f"exo delete {instance_id}")
            raise
        self.interrupt_message = previous_message  # Ctrl-C skips this line, so that the caller can print the notice.

        was_replaced = wait_result.get("replaced_because") and wait_result.get("instance_id") != instance_id
        if was_replaced:
            for line in views.format_replacement(self.with_names(wait_result)):
                self.console.info(line)
            # Drop the fields that describe only the old instance, such as its memory use and speed.
            item = cast("rpc.Instance", {key: value for key, value in item.items() if key not in _PLAN_KEYS})
        self._report_ready(item, wait_result, started_at)
        return {**item, **wait_result}

    def _report_ready(self, item: rpc.Instance, wait_result: rpc.Instance, started_at: float) -> None:
        """Print that the instance `item` is ready, and a warning for each fallback that the wait reported."""
        if self.console.can_redraw:
            instance: rpc.Instance = {**item, **wait_result}
            model = shorten_model_name(str(instance.get("model")))
            nodes = ", ".join(instance.get("nodes") or ())
            elapsed = format_elapsed(time.monotonic() - started_at)
            self.console.success(self.console.names.substitute(f"{model} is ready on {nodes} ({elapsed})"))
        else:
            self.console.step(views.format_instance_progress(_shorten_model(cast("rpc.ProgressItem", wait_result))))
        for line in views.format_fallback_warnings(wait_result.get("fallbacks") or ()):
            self.console.info(line)

    def with_names(self, item: rpc.Instance) -> rpc.Instance:
        """Return a copy of an instance for display: `model` is shortened, and `nodes` is a string of host names."""
        nodes = ", ".join(map(self.console.names.substitute, item.get("nodes") or ()))
        return {**item, "model": shorten_model_name(str(item.get("model"))), "nodes": cast("Any", nodes)}

    def follow[EventT, ResultT](
        self, stream: Generator[EventT, None, ResultT], on_event: Callable[[EventT], None] | None = None
    ) -> ResultT:
        """Consume an RPC stream and return its result. Each event goes to `on_event`, by default `show_progress`."""
        try:
            return consume_stream(stream, on_event or cast("Callable[[EventT], None]", self.show_progress))
        finally:
            self._progress_rows.clear()
            self.console.end_progress()

    def show_progress(self, event: rpc.ProgressEvent) -> None:
        """Display a `progress`, `waiting` or `warning` event on stderr, and ignore other events."""
        if event.get("type") == "waiting":
            self._show_wait_notice(event.get("text", ""))
        elif event.get("type") == "warning":
            self.console.info(f"warning: {views.format_cell(event.get('text'))}")
        elif event.get("type") == "progress":
            self._draw_progress(event)

    def _draw_progress(self, event: rpc.ProgressEvent) -> None:
        """Show a `progress` event as bars if the console has them, and otherwise as one line."""
        item = event.get("item") or {}
        if self.console.shows_bars:
            # A wait can have several targets. Replace the rows of the one at `position`, and redraw all rows.
            self._progress_rows[event.get("position")] = build_progress_rows(event, self.console.names)
            self.console.progress_rows([row for rows in self._progress_rows.values() for row in rows])
            return
        self.console.progress(views.format_instance_progress(_shorten_model(item)))

    def _show_wait_notice(self, text: str) -> None:
        """Show what the node is waiting for, below the progress bars if there are any."""
        if self.console.shows_bars:
            rows = [row for rows in self._progress_rows.values() for row in rows]
            self.console.progress_rows([*rows, ProgressRow(self.console.names.substitute(text))])
        else:
            self.console.progress(text)

    def fail_all(self, errors: Sequence[ExoError]) -> NoReturn:
        """Print every error, then exit with the code that ranks first in `PRECEDENCE`."""
        for error in errors:
            self.console.error(error, as_json=self.json_output)
        codes = {int(error.exit_code) for error in errors}
        exit_code = next((code for code in PRECEDENCE if code in codes), 1)
        raise typer.Exit(exit_code)


def call_model_rpc[ResultT](host: Host, request: rpc.Request[ResultT, Any]) -> ResultT:
    """Call a model RPC on the node. If no node is running and no endpoint was selected, run the handler in process."""
    if client := _connect_for_models(host, is_removal=request.method is rpc.remove_model):
        from exo_cli.engine.client.daemon import stop_unused_node

        try:
            with client:
                if request.method.is_streaming:
                    return host.follow(client.stream(request))
                return client.call(request, deadline_seconds=60)
        except ConflictError as error:
            if "full_name" not in error.details or "on_demand" not in client.hello or host.selected_endpoint:
                raise
            try:  # The model to remove may only remain from a finished command.
                stop_unused_node()
            except ConflictError:
                raise error from None
    # Lazy: this import takes a second and is unnecessary when a node is running.
    from exo_cli.engine.rpc.handlers import models as handlers_models

    try:
        return handlers_models.call_without_node(request, host.show_progress)
    finally:
        host.console.end_progress()


def find_preset(host: Host, name: str | None, client: Client | None = None) -> JsonObject:
    """Return the preset that a model's name stands for, or {}. Without `client`, no node needs to run."""
    if not name or "/" in name:  # No preset is named like a repository or a path.
        return {}
    request = rpc.models(model=name, presets_only=True)
    try:
        reply = client.call(request) if client else call_model_rpc(host, request)
    except NotFoundError, UsageError:  # The command that uses the name reports that.
        return {}
    return next((dict(item) for item in reply["items"] if item.get("source") == "preset"), {})


def _connect_for_models(host: Host, *, is_removal: bool) -> Client | None:
    """Connect to the node, unless the default one is absent, or runs on demand with other settings."""
    if host.selected_endpoint is not None:
        return host.connect()
    try:
        client = host.connect()
    except UnavailableError as error:
        if error.details.get("reason") != "absent":
            raise
        return None
    if "on_demand" not in client.hello:
        return client
    from exo_cli.engine.client.daemon import stop_unused_node
    from exo_cli.engine.client.on_demand import claim_node, list_changed_settings

    is_outdated = list_changed_settings(client.hello["on_demand"], host.read_start_options())
    if not is_outdated and claim_node(client, replace=False):
        return client
    client.close()
    if is_removal:  # The node may hold the model.
        stop_unused_node()
    return None


def _shorten_model(item: rpc.ProgressItem) -> rpc.ProgressItem:
    """Return a progress item with a shortened model name if it is about an instance, and otherwise unchanged."""
    model = item.get("model") if item.get("instance_id") else None
    return {**item, "model": shorten_model_name(model)} if model else item


def normalize_model_name(given: str) -> str:
    """Convert a model argument to the name or absolute path that the node expects.

    A `model/` prefix is stripped, a Hugging Face URL becomes a name, and a relative path is made absolute. If an
    argument is both a relative path and the name of a known model, the name wins.
    """
    from exo_cli.engine.core.models.hub_names import normalize_hub_name

    name = normalize_hub_name(given.removeprefix("model/"))
    if name.startswith(("./", "../", "~/")):
        return os.path.abspath(Path(name).expanduser())  # noqa: PTH100
    if _is_bare_relative_path(given):  # Test the unstripped argument, because `model/` may be a real directory.
        return os.path.abspath(given)  # noqa: PTH100
    return name


def _is_bare_relative_path(argument: str) -> bool:
    """Return whether an argument without a leading `./` is a relative path to a model, rather than a model name."""
    if argument.startswith("/"):
        return False
    # A .gguf file need not exist, so that a misspelled file name is not looked up on Hugging Face.
    may_be_path = argument.endswith(".gguf") or os.path.lexists(argument)
    if not may_be_path:
        return False
    from exo_cli.engine.store.relative_paths import is_model_path  # This import is slow, and rarely needed.

    return is_model_path(argument)


def find_context_length(host: Host, model: str) -> int | None:
    """Return a model's maximum context length from the model store, else from the catalog, else None."""
    from exo_cli.engine.store.catalogue import load_catalog
    from exo_cli.engine.store.name_suggestions import resolve_tagged_name

    with suppress(ExoError):
        for item in call_model_rpc(host, rpc.models(model=model, details=True))["items"]:
            if "context_length" in item:
                return item["context_length"]
            model = item.get("from") or model  # For a preset, look up its base model.
    entry = load_catalog().get(resolve_tagged_name(model) or catalog_name(model))
    return entry.card.context_length if entry else None


def parse_keep_alive(given: str | None) -> int | None:
    """Parse `--keep-alive` into seconds: 0 for `forever`, None if unset. Raises UsageError."""
    if given is None:
        return None
    if given == "forever":
        return 0
    if (seconds := parse_duration(given)) is None:
        raise UsageError(
            f"--keep-alive: invalid duration {given!a} (expected 90s, 10m, 1h or 'forever')", "exo place --help"
        )
    return seconds


# Shared options, accepted both before and after the command name.


def _set_output(ctx: typer.Context, value: str | None) -> None:
    """Store the value of `--output` on the host, and validate the field path of `value=PATH`."""
    host = Host.of(ctx)
    if value is None:
        is_group = hasattr(ctx.command, "commands")
        if host.path and not is_group:  # `-o value=PATH` preceded the command name, which is only now known.
            _check_fields(ctx, host, "output", [host.path])
        return
    format_name, _, field_path = value.partition("=")
    has_path = bool(field_path)
    needs_path = format_name == Format.VALUE  # No other format takes one.
    if format_name not in set(Format) or has_path != needs_path:
        choices = ", ".join(f"{fmt}=PATH" if fmt is Format.VALUE else fmt for fmt in Format)
        raise typer.BadParameter(f"{value!a} is not one of {choices}")
    host.output = Format(format_name)
    host.path = field_path.removeprefix(".")
    host.json_output = host.output in {Format.JSON, Format.JSONL}
    _check_fields(ctx, host, "output", [host.path] if has_path else [])


def _set_fields(ctx: typer.Context, value: str | None) -> None:
    """Apply the value of `--fields` to the host. For `help`, list the available fields and exit."""
    if value is None:
        return
    host = Host.of(ctx)
    if value == "help":
        if not (names := _available_fields(ctx)):
            raise UsageError("this command has no fixed list of fields", Hint.advice("-o json shows them"))
        for name in names:
            host.console.data(name)
        raise typer.Exit
    host.fields = tuple(field.strip().removeprefix(".") for field in value.split(","))
    _check_fields(ctx, host, "fields", host.fields)


def _check_fields(ctx: typer.Context, host: Host, option: str, paths: Sequence[str]) -> None:
    """Raise UsageError if a field path given to `option` is unknown, or the output format excludes `--fields`."""
    if paths:
        _check_paths_exist(ctx, option, paths)
    if host.fields and host.output in {Format.JSON, Format.NAME, Format.VALUE}:
        raise UsageError(f"--fields requires table or jsonl output, not -o {host.output}", "exo help output")


def _check_paths_exist(ctx: typer.Context, option: str, paths: Sequence[str]) -> None:
    """Raise UsageError if the command's output has no field at one of the `paths` given to `option`."""
    from exo_cli.ui.output import validate_fields

    setting_source = option_source(ctx, option)
    hint = "exo config explain" if setting_source else f"exo {_command_name(ctx)} --fields help"
    source_note = f" (from {setting_source})" if setting_source else ""
    validate_fields(paths, _available_fields(ctx), hint, source_note)


def _available_fields(ctx: typer.Context) -> tuple[str, ...]:
    from exo_cli.schemas import get_command_fields

    return get_command_fields(_command_name(ctx))


def _command_name(ctx: typer.Context) -> str:
    return ctx.command_path.partition(" ")[2]


def select_endpoint(ctx: typer.Context, value: str | None) -> None:
    """Validate the value of `--endpoint` and store it as the host's selected endpoint. Raises UsageError."""
    if value is None:
        return
    source = option_source(ctx, "endpoint") or "--endpoint"
    if source == "EXO_ENDPOINT" and Host.of(ctx).selected_endpoint is not None:
        return  # An --endpoint before the command name overrides the variable.
    address = f"unix:{value}" if value.startswith("/") else value
    if not address.startswith("unix:/"):
        hostname, _, port = address.rpartition(":")
        is_tcp_address = hostname and port.isdecimal() and int(port) < 65536
        if not is_tcp_address:
            raise UsageError(
                f"invalid endpoint {value!a} (from {source}): expected HOST:PORT or unix:/PATH", "exo node show"
            )
    Host.of(ctx).selected_endpoint = Endpoint(address, source)


def require_serve_scheme(ctx: typer.Context, option: str, address: str) -> str:
    """Return a server address, migrated if it is from a config file. Raises UsageError if it needs a scheme."""
    source = option_source(ctx, option)
    if source and not source.startswith("EXO_"):
        return migrate_serve_address(address)
    check_serve_scheme(address, f"exo {_command_name(ctx)} --{option}")
    return address


def _set_headers(ctx: typer.Context, value: bool) -> None:
    if not value:
        Host.of(ctx).headers = False


OutputOption = Annotated[
    str | None,
    typer.Option(
        "--output",
        "-o",
        metavar="FORMAT",
        help="Output format: table, plain, wide, json, jsonl, name or value=PATH.",
        show_default="table on a terminal, else plain",
        callback=_set_output,
    ),
]
FieldsOption = Annotated[
    str | None,
    typer.Option(
        "--fields",
        metavar="FIELD,...",
        help="Fields to show in table and jsonl output; 'help' lists them.",
        show_default="the main fields",
        callback=_set_fields,
    ),
]
EndpointOption = Annotated[
    str | None,
    typer.Option(
        "--endpoint",
        metavar="ADDRESS",
        envvar="EXO_ENDPOINT",
        help="Node to connect to: HOST:PORT or unix:/PATH.",
        show_default="the local node",
        callback=select_endpoint,
    ),
]
HeadersOption = Annotated[
    bool, typer.Option("--headers/--no-headers", help="Print table headers.", callback=_set_headers)
]


@cache
def build_shared_options(declaration: Callable[..., None]) -> list[Any]:
    """Build the options in a function's signature, for use in any command. They act only through their callbacks."""
    template = typer.Typer(rich_markup_mode=None, add_completion=False)
    template.command()(declaration)
    options = typer.main.get_command(template).params
    for option in options:
        option.expose_value = False  # Do not pass it to the command's function.
    return options


def _declare_fields_option(fields: FieldsOption = None) -> None:
    """Declare `--fields`, by this signature alone."""


def add_fields_option(command: Any) -> None:
    """Add `--fields` to each command of a tree that takes `OutputOption`, unless it has a `--fields` of its own."""
    has_output = any(getattr(param.callback, "__wrapped__", None) is _set_output for param in command.params)
    if has_output and not any(param.name == "fields" or "--fields" in param.opts for param in command.params):
        command.params.extend(build_shared_options(_declare_fields_option))
    for child in getattr(command, "commands", {}).values():
        add_fields_option(child)


def decode_text_file(content: bytes, path: Path, max_bytes: int = 4 << 20) -> str:
    """Decode the content of a user's file as exo does. Raises BadDataError if it is not text or is too large."""
    from exo_cli.config.input_files import decode_input

    return decode_input(content, str(path), max_bytes=max_bytes)


def convert_ollama_parameters(parameters: JsonObject) -> tuple[JsonObject, list[str]]:
    """Return the preset settings for a Modelfile's parameters, and the names of ignored ones. Raises ValueError."""
    from exo_cli.engine.store.parameters import convert_parameters

    return convert_parameters(parameters)


def describe_ollama_model(item: rpc.Model) -> JsonObject:
    """Return the `modelfile`, `parameters` and `system` of a model or preset, as Ollama's `/api/show` has them."""
    from exo_cli.config.modelfile import format_modelfile, format_parameters

    parts = {"modelfile": format_modelfile(item), "parameters": format_parameters(item), "system": item.get("system")}
    return {name: text for name, text in parts.items() if text}


def read_lines(
    file: str,
    *,
    encoding: str | None = None,
    keeps_ends: bool = False,
    replace_long: Callable[[int], str] | None = None,
    replace_invalid: Callable[[int, str, str], str] | None = None,
) -> Iterator[tuple[int, str]]:
    """Yield the number and text of each line of a user's file, or of stdin for `-`. Raises ExoError.

    `encoding` is that of a file without a byte order mark. `replace_long` gets the number of a line that no request
    could hold, and `replace_invalid` the number, reason and remains of one that is not text. Both return a substitute.
    """
    from exo_cli.config.input_files import iter_lines
    from exo_cli.engine.core.limits import MAX_REQUEST_BYTES

    # `option` is the flag to name in error messages, and there is none here.
    return iter_lines(
        file,
        option="",
        max_line_bytes=MAX_REQUEST_BYTES,
        keeps_blank=True,
        encoding=encoding,
        keeps_ends=keeps_ends,
        replace_long=replace_long,
        replace_invalid=replace_invalid,
    )


def read_image(file: str) -> JsonObject:
    """Read a user's image file for the `images` of a chat message. Raises ExoError."""
    from exo_cli.config import input_files

    return input_files.read_image(file, option="")


def parse_json_line(text: str, file: str, line: int) -> object:
    """Parse a line of a user's JSONL file. Raises BadDataError with the position and the likely mistake."""
    from exo_cli.config.input_files import parse_json

    return parse_json(text, file, f"head -n {line} FILE", first_line=line)
