"""The `--kv-bits` option of `exo place`, presets and placement files."""

from enum import StrEnum
from typing import Annotated

import typer

from exo_cli.api import UsageError
from exo_cli.engine.client.endpoint import Message


class KvBits(StrEnum):
    """The supported bits per KV cache value."""

    FOUR = "4"
    EIGHT = "8"


KvBitsOption = Annotated[KvBits | None, typer.Option(help="Quantize the KV cache. Requests then run one at a time.")]


def require_kv_bits_support(params: Message, item: Message) -> None:
    """Raise UsageError if the node ignored `kv_bits`, as a running 0.1.0 node does."""
    if params.get("kv_bits") and "kv_bits" not in item:
        raise UsageError("--kv-bits: the running node is too old for this option", "exo node stop && exo node start")
