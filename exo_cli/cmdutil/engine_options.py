"""The engine options of `exo place`, presets and placement files."""

from enum import StrEnum
from typing import Annotated

import typer

from exo_cli.api import UsageError, normalize_model_name
from exo_cli.engine.client.endpoint import Message


class KvBits(StrEnum):
    """The supported bits per KV cache value."""

    FOUR = "4"
    EIGHT = "8"


class Transport(StrEnum):
    """The transports between the ranks of a split model."""

    TLS = "tls"
    TCP = "tcp"
    RDMA = "rdma"


TransportOption = Annotated[
    Transport | None,
    typer.Option(
        help="How the nodes of a split model exchange activations. Only tls is encrypted.",
        show_default="tls for a pipeline in a cluster with a secret",
    ),
]
KvBitsOption = Annotated[KvBits | None, typer.Option(help="Quantize the KV cache. Requests then run one at a time.")]
DraftOption = Annotated[
    str | None,
    typer.Option(
        metavar="MODEL",
        help="Speculative decoding: a small draft model, lookup (prompt lookup) or none.",
        show_default="lookup on mlx",
    ),
]


def normalize_draft(draft: str) -> str:
    """Normalize a draft model's name. A keyword takes precedence over a directory of the same name."""
    return draft if draft in {"lookup", "none", ""} else normalize_model_name(draft)


def require_option_support(params: Message, item: Message) -> None:
    """Raise UsageError if the node ignored an option, as a running 0.1.0 node does. `item` is a plan or preset."""
    for key, flag in (("kv_bits", "--kv-bits"), ("draft", "--draft"), ("transport", "--transport")):
        if params.get(key) and key not in item.get("wish", item):
            raise UsageError(f"{flag}: the running node is too old for this option", "exo node stop && exo node start")
