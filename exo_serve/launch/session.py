"""Run an agent as a child process, with a private server that lasts as long as the agent does."""

import logging
import os
import signal
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import cast

import trio

from exo_cli.api import FailedError, Host, JsonObject, rpc
from exo_serve.apis.content import accept_any_content
from exo_serve.context import GenerationBody, ServerContext
from exo_serve.generation import Generation, NodeRequest
from exo_serve.launch.receipt import Receipt
from exo_serve.launch.settings import LOOPBACK, AgentSettings, bypass_proxies
from exo_serve.server import serve
from exo_serve.validation import drop_none

_MAX_LOGGED_ERRORS = 10
_RECEIPT_TIMEOUT_SECONDS = 0.5
_FORWARDED_SIGNALS = (signal.SIGTERM, signal.SIGHUP)
_KEYBOARD_SIGNALS = (signal.SIGINT, signal.SIGQUIT)
"""The terminal sends these to the agent too, which decides whether to exit."""


class _DeferredErrors(logging.Handler):
    """Keeps the server's first errors, which would corrupt the agent's screen if they were printed at once."""

    def __init__(self) -> None:
        super().__init__(logging.ERROR)
        self.messages = list[str]()

    def emit(self, record: logging.LogRecord) -> None:
        if len(self.messages) < _MAX_LOGGED_ERRORS:
            self.messages.append(self.format(record))


@dataclass(slots=True, kw_only=True)
class SessionContext(ServerContext):
    """Server state that loads the session's model, and no other, on demand and with the session's context.

    What the model cannot read becomes a note only for an agent: a known one (`is_agent`), or a request with tools.
    """

    model: str
    placement: Mapping[str, object]
    has_vision: bool = False
    is_agent: bool = False
    receipt: Receipt = field(default_factory=Receipt)

    def build_node_request(self, body: GenerationBody) -> NodeRequest:
        if body.model != self.model:
            return ServerContext.build_node_request(self, body)
        accepts_any_content = self.is_agent or getattr(body, "tools", None)
        with accept_any_content() if accepts_any_content else nullcontext(list[str]()) as placeholders:
            request = ServerContext.build_node_request(self, body)
        for placeholder in placeholders:
            self.add_warning(f"part of a message was replaced with {placeholder!a}")
        if not self.has_vision and _has_only_optional_images(request):  # The node replaces these.
            self.add_warning(f"{self.model}: images were replaced with a note, because this model reads only text")
        routing = rpc.RoutingParams(place=True, placement=drop_none(**self.placement))
        return request.with_params(routing)

    @contextmanager
    def open_generation(self, id_prefix: str, request: NodeRequest) -> Iterator[Generation]:
        with ServerContext.open_generation(self, id_prefix, request) as generation, self.receipt.count(generation):
            yield generation


def _has_only_optional_images(request: NodeRequest) -> bool:
    messages = cast("list[JsonObject]", request.choices[0].get("messages", []) if request.choices else [])
    images = [image for message in messages for image in message.get("images", ())]
    return bool(images) and all(image["optional"] for image in images)


def run_agent(
    host: Host, context: SessionContext, program: str, configure: Callable[[str, Path], AgentSettings]
) -> int:
    """Run the agent `program` against a private server, and return its exit code as a shell would report it.

    `configure` builds the agent's settings from the server's URL and a temporary directory. The server's warnings and
    errors, and then the receipt, are printed after the agent exits.
    """
    errors = _DeferredErrors()
    logger = logging.getLogger("exo_serve")
    logger.addHandler(errors)
    try:
        with TemporaryDirectory(prefix="exo-launch-") as directory:
            result = trio.run(_run, context, program, lambda url: configure(url, Path(directory)))
    finally:
        logger.removeHandler(errors)
        for message in (*context.warnings, *errors.messages):
            host.console.info(f"warning: {message}")
    with suppress(OSError):  # A terminal that has closed must not change the exit code.
        for line in context.receipt.format_lines():
            host.console.info(line)
    if isinstance(result, OSError):
        raise FailedError(f"cannot run {program}: {result.strerror}", f"{program} --version")
    if result < 0:  # The agent was killed by the signal `-result`.
        return 128 - result
    return result


async def _run(context: SessionContext, program: str, configure: Callable[[str], AgentSettings]) -> int | OSError:
    """Start the agent and serve it until it exits. Return its return code, or the error that prevented its start."""
    stopping = trio.Event()
    with trio.open_signal_receiver(*_FORWARDED_SIGNALS, *_KEYBOARD_SIGNALS) as signals:
        try:
            listeners = await trio.open_tcp_listeners(port=0, host=LOOPBACK)  # The system picks a free port.
            _, port = listeners[0].socket.getsockname()
            url = f"http://{LOOPBACK}:{port}"
            settings = configure(url)
            for path, content in settings.files.items():
                await trio.Path(path).write_text(content, encoding="utf-8")
            environment = {**os.environ, **bypass_proxies(url), **settings.variables}
            for name in settings.unset_variables:
                environment.pop(name, None)
            process = await trio.lowlevel.open_process([program, *settings.arguments], env=environment)
        except OSError as error:
            return error
        async with trio.open_nursery() as background:
            background.start_soon(_forward_signals, signals, process)
            background.start_soon(context.receipt.keep_updated, context.node)
            async with trio.open_nursery() as server:
                server.start_soon(serve, context, listeners, stopping)
                await process.wait()
                stopping.set()
            background.cancel_scope.cancel()  # The server has stopped, but these tasks would run forever.
        await context.receipt.update(context.node, _RECEIPT_TIMEOUT_SECONDS)
    return await process.wait()  # The agent has exited, so this only fetches its return code.


async def _forward_signals(signals: AsyncIterator[int], process: trio.Process) -> None:
    async for signum in signals:
        if signum in _FORWARDED_SIGNALS:
            process.send_signal(signum)
