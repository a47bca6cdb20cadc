"""The `place` call that `exo place`, `exo apply` and `exo chat` share."""

from collections.abc import Callable

from exo_cli.engine.client import Client
from exo_cli.engine.client.endpoint import Message
from exo_cli.engine.core.errors import UnavailableError


def call_place(client: Client, on_progress: Callable[[str], None] | None = None, /, **params: object) -> Message:
    """Call `place`, repeating the call while a node hashes a large local model."""
    while True:
        try:
            return client.call("place", deadline_seconds=60, retry_hashing=True, **params)
        except UnavailableError as error:
            if error.code != "hashing":
                raise
            if on_progress is not None:
                on_progress(error.message)
