"""State shared by all request handlers."""

import logging
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Protocol

from exo_cli.api import UnavailableError, rpc
from exo_serve.auth import AccessPolicy
from exo_serve.generation import Generation, NodeRequest
from exo_serve.metrics import Metrics
from exo_serve.response_store import ResponseStore

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path
    from ssl import SSLContext

    from exo_cli.api import AsyncClient

_LOG = logging.getLogger(__name__)


class GenerationBody(Protocol):
    """The body of an inference request in any supported API."""

    @property
    def model(self) -> str: ...

    def to_node_request(self, model: str | None) -> NodeRequest:
        """Translate this body into an RPC request for `model`."""


@dataclass(slots=True)
class ServerContext:
    """The node client, configuration, running requests and metrics of one server."""

    node: AsyncClient
    access_policy: AccessPolicy = field(default_factory=AccessPolicy)
    aliases: Mapping[str, str] = field(default_factory=dict[str, str])
    auto_place: bool = False
    """Whether clients may change what is placed and stored."""
    running: dict[str, Generation] = field(default_factory=dict[str, Generation])
    metrics: Metrics = field(default_factory=Metrics)
    responses: ResponseStore = field(default_factory=ResponseStore)
    warnings: list[str] = field(default_factory=list[str])
    """The distinct warnings of all responses so far, each prefixed with its model."""
    is_stopping: bool = False
    back_up_preset: Callable[[rpc.Model], Path] | None = None
    create_tls_context: Callable[[str], SSLContext] | None = None
    """With HTTPS, returns the context for a connection to a local IP address."""

    def may_place(self, model: str) -> bool:
        """Whether clients may load, unload and download a model. Paths are refused: they would expose local files."""
        return self.auto_place and not model.startswith(("/", "."))

    @property
    def refusal_reason(self) -> str:
        """The reason to give a client that may not change a model."""
        return "paths and aliases are managed locally" if self.auto_place else "the server runs without --auto-place"

    def add_warning(self, message: str) -> None:
        """Log and keep a warning, unless it has been given before."""
        if message not in self.warnings:
            self.warnings.append(message)
            _LOG.warning("warning: %s", message)

    def build_node_request(self, body: GenerationBody) -> NodeRequest:
        """Translate an HTTP body into an RPC request, applying aliases and auto-placement."""
        request = body.to_node_request(self.aliases.get(body.model, body.model))
        if not self.may_place(body.model):
            return request
        return request.with_params(rpc.RoutingParams(place=True))

    @contextmanager
    def open_generation(self, id_prefix: str, request: NodeRequest) -> Iterator[Generation]:
        """Create a generation that can be canceled by ID for the duration of the block."""
        generation = Generation(f"{id_prefix}{os.urandom(12).hex()}", self.node, request)
        self.running[generation.generation_id] = generation
        if self.is_stopping:
            self.stop()  # Abort the new generation too.
        try:
            yield generation
        finally:
            del self.running[generation.generation_id]

    def stop(self) -> None:
        """Abort all running and future generations with a `stopping` error."""
        self.is_stopping = True
        for generation in self.running.values():
            generation.abort(UnavailableError("the server is stopping", code="stopping"))
