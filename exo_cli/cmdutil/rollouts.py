"""Follow the rollouts that a command has begun."""

from collections.abc import Iterable
from typing import cast

from exo_cli.api import Client, Host
from exo_cli.engine.client.watch_client import ReconnectingClient
from exo_cli.engine.core.errors import WaitTimeoutError
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.protocol import rpc


def wait_for_rollouts(
    host: Host, client: Client, model_ids: Iterable[str], timeout_seconds: float | None
) -> list[rpc.Rollout]:
    """Wait until the models' rollouts have finished, and return them. Raises ExoError if one fails."""
    params: rpc.WaitParams = {
        "targets": [f"rollout/{model_id}" for model_id in model_ids],
        "timeout_seconds": timeout_seconds,
        "per_node": host.console.shows_bars,
    }
    host.interrupt_message = "interrupted; the rollout continues (exo status shows its progress)"
    try:
        reply = host.follow(ReconnectingClient(client, host.console.info).stream(rpc.wait(**params)))
    except WaitTimeoutError as error:
        error.hints = (Hint("exo status", "the rollout continues"),)
        raise
    return cast("list[rpc.Rollout]", reply["items"])
