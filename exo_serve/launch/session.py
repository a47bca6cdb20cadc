"""Run an agent as a child process, with a private server that lasts as long as the agent does."""

import logging
import os
import signal
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import dataclass

import trio

from exo_cli.api import FailedError, Host, rpc
from exo_serve.context import GenerationBody, ServerContext
from exo_serve.generation import NodeRequest
from exo_serve.launch.agents import AgentSettings
from exo_serve.server import serve

_LOOPBACK = "127.0.0.1"
_MAX_LOGGED_ERRORS = 10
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
    """A server that can place only the session's model, which may be evicted while the user takes a break."""

    model: str
    context_tokens: int

    def build_node_request(self, body: GenerationBody) -> NodeRequest:
        request = ServerContext.build_node_request(self, body)
        if body.model != self.model:
            return request
        routing = rpc.RoutingParams(place=True, placement={"context_tokens": self.context_tokens})
        return NodeRequest(request.method, [{**choice, **routing} for choice in request.choices])


def run_agent(
    host: Host,
    context: ServerContext,
    program: str,
    arguments: Sequence[str],
    configure: Callable[[str], AgentSettings],
) -> int:
    """Run `program` with the settings for the server's URL, and return its exit code as a shell reports it."""
    errors, logger = _DeferredErrors(), logging.getLogger("exo_serve")
    logger.addHandler(errors)
    try:
        result = trio.run(_run, context, program, arguments, configure)
    finally:
        logger.removeHandler(errors)
        for message in errors.messages:
            host.console.info(f"warning: {message}")
    if isinstance(result, OSError):
        raise FailedError(f"cannot run {program}: {result.strerror}", f"{program} --version")
    return result if result >= 0 else 128 - result


async def _run(
    context: ServerContext, program: str, arguments: Sequence[str], configure: Callable[[str], AgentSettings]
) -> int | OSError:
    stopping = trio.Event()
    with trio.open_signal_receiver(*_FORWARDED_SIGNALS, *_KEYBOARD_SIGNALS) as signals:
        try:
            listeners = await trio.open_tcp_listeners(0, host=_LOOPBACK)
            settings = configure(f"http://{_LOOPBACK}:{listeners[0].socket.getsockname()[1]}")
            environment = {**os.environ, **_bypass_proxies(os.environ), **settings.variables}
            process = await trio.lowlevel.open_process([program, *settings.arguments, *arguments], env=environment)
        except OSError as error:
            return error
        async with trio.open_nursery() as forwarder:
            forwarder.start_soon(_forward_signals, signals, process)
            async with trio.open_nursery() as server:
                server.start_soon(serve, context, listeners, stopping)
                await process.wait()
                stopping.set()
            forwarder.cancel_scope.cancel()
    return await process.wait()


async def _forward_signals(signals: AsyncIterator[int], process: trio.Process) -> None:
    async for signum in signals:
        if signum in _FORWARDED_SIGNALS:
            process.send_signal(signum)


def _bypass_proxies(environment: Mapping[str, str]) -> dict[str, str]:
    """Exempt the server from the user's HTTP proxy, which could not reach it and would see every prompt."""
    hosts = environment.get("no_proxy") or environment.get("NO_PROXY")
    return dict.fromkeys(
        ("no_proxy", "NO_PROXY"), hosts if hosts == "*" else ",".join(filter(None, (hosts, _LOOPBACK)))
    )
