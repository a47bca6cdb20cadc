"""The `place` call that `exo place`, `exo apply` and `exo chat` share."""

from collections.abc import Callable, Mapping

from exo_cli.engine.client import Client
from exo_cli.engine.client.endpoint import Message
from exo_cli.engine.core.errors import UnavailableError, UsageError
from exo_cli.engine.core.placement_options import PlacementOptions, options_of


def call_place(client: Client, on_progress: Callable[[str], None] | None = None, /, **params: object) -> Message:
    """Call `place`, repeating the call while a node hashes a large local model."""
    require_option_support(client, params)
    while True:
        try:
            return client.call("place", deadline_seconds=60, retry_hashing=True, **params)
        except UnavailableError as error:
            if error.code != "hashing":
                raise
            if on_progress is not None:
                on_progress(error.message)


def require_option_support(client: Client, params: Mapping[str, object]) -> None:
    """Raise UsageError if the node is older than one of the options in `params`, which it would ignore."""
    for key, option in options_of(PlacementOptions).items():
        if (
            option.since_protocol > 1
            and option.is_set(params.get(key))
            and _node_protocol(client) < option.since_protocol
        ):
            hint = "exo node stop && exo node start"
            raise UsageError(f"{option.flag}: the running node is too old for this option", hint)


def _node_protocol(client: Client) -> int:
    if protocol := client.hello.get("protocol"):
        return int(protocol)
    # Remote and older nodes do not greet with it, but the state has it.
    nodes = client.call("state")["item"]["nodes"]
    return int(nodes.get(client.hello["node_id"], {}).get("facts", {}).get("protocol") or 1)
