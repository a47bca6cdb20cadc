"""The `place` call that `exo place`, `exo apply` and `exo chat` share."""

import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from itertools import count
from typing import Never

from exo_cli.engine.client import Client
from exo_cli.engine.core.errors import UnavailableError, UsageError
from exo_cli.engine.core.placement_options import PlacementOptions, options_of
from exo_cli.engine.core.protocol import rpc

_NOTICE_SECONDS = 15
_PRESET_MESSAGES_PROTOCOL = 6


def call_place(
    client: Client, request: rpc.Request[rpc.Placement, Never], on_progress: Callable[[str], None] | None = None
) -> rpc.Placement:
    """Send a `place` request and return its reply, retrying while the node hashes a large local model.

    `on_progress` receives notices of delays, the GGUF file that a catalog name stands for, and any tuned options.
    """
    require_option_support(client, request.params)
    last_message = ""
    while True:
        delay_notices = _report_delay(on_progress) if on_progress else nullcontext()
        try:
            with delay_notices:
                reply = client.call(rpc.place(**request.params, retry_hashing=True), deadline_seconds=60)
            break
        except UnavailableError as error:
            if error.code != "hashing":
                raise
            if on_progress is not None and error.message != last_message:
                on_progress(error.message)
            last_message = error.message
    item = reply.get("item", {})
    for note in (item.get("format_note"), item.get("tuning_note")):
        if note and on_progress is not None:
            on_progress(note)
    return reply


@contextmanager
def _report_delay(on_progress: Callable[[str], None]) -> Iterator[None]:
    """Call `on_progress` from a thread at intervals while the block runs, since `place` sends no progress events."""
    is_done = threading.Event()

    def report() -> None:
        for seconds in count(_NOTICE_SECONDS, _NOTICE_SECONDS):
            if is_done.wait(_NOTICE_SECONDS):
                return
            on_progress(f"waiting for the node to inspect the model and plan its placement ({seconds} s)")

    threading.Thread(target=report, daemon=True).start()
    try:
        yield
    finally:
        is_done.set()


def require_option_support(client: Client, params: Mapping[str, object]) -> None:
    """Raise UsageError if the node is older than one of the options in `params`, which it would ignore."""
    for key, option in options_of(PlacementOptions).items():
        needs_newer_protocol = option.since_protocol > 1 and option.is_set(params.get(key))
        if needs_newer_protocol and get_node_protocol(client) < option.since_protocol:
            raise UsageError(f"{option.flag}: the running node is too old for this option", "exo node restart")
    has_stop_or_messages = params.get("stop") or params.get("messages")
    if has_stop_or_messages and get_node_protocol(client) < _PRESET_MESSAGES_PROTOCOL:
        raise UsageError("the running node is too old for a preset with stop or messages", "exo node restart")


def get_node_protocol(client: Client) -> int:
    """Return the protocol version of the node that a client is connected to."""
    if protocol := client.hello.get("protocol"):
        return protocol
    # The handshake of a remote or older node lacks the version, so read it from the cluster state.
    nodes = client.call(rpc.state())["item"]["nodes"]
    facts = nodes.get(client.hello["node_id"], {}).get("facts", {})
    return int(facts.get("protocol") or 1)
