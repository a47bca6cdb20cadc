"""The desk: what every request has at hand. The node, who may ask, the aliases, what runs, and the counts."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Protocol

from exo_cli.api import UnavailableError
from exo_serve.auth import Gate
from exo_serve.generation import Asked, Generation
from exo_serve.metrics import Metrics

if TYPE_CHECKING:
    from exo_cli.api import AsyncClient


class Generating(Protocol):
    """The body of a request that has a model work."""

    @property
    def model(self) -> str:
        """Its name, or an alias of it."""

    def asked(self, model: str | None) -> Asked:
        """What is asked of the node."""


@dataclass(slots=True)
class Desk:
    """What every request has at hand."""

    node: "AsyncClient"
    gate: Gate = field(default_factory=Gate)
    aliases: Mapping[str, str] = field(default_factory=dict[str, str])
    places: bool = False
    """Whether a model that is not placed is, when somebody asks for it."""
    running: dict[str, Generation] = field(default_factory=dict[str, Generation])
    metrics: Metrics = field(default_factory=Metrics)
    is_stopping: bool = False

    def asked(self, body: "Generating") -> Asked:
        """What a request asks of the node. A path is never placed: nobody outside is to try what this machine has."""
        asked = body.asked(self.aliases.get(body.model, body.model))
        if not self.places or asked.method != "chat" or body.model.startswith(("/", ".")):
            return asked
        return Asked(asked.method, [{**choice, "place": True} for choice in asked.choices])

    @contextmanager
    def keeping(self, generation: Generation) -> Iterator[None]:
        """It can be cancelled by its id for as long as the block lasts."""
        self.running[generation.generation_id] = generation
        if self.is_stopping:
            self.stop()
        try:
            yield
        finally:
            del self.running[generation.generation_id]

    def stop(self) -> None:
        """End all that runs, or begins yet; each answer says so."""
        self.is_stopping = True
        for generation in self.running.values():
            generation.abort(UnavailableError("the server is stopping", code="stopping"))
