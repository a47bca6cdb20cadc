"""What the cluster knows about a server that a node can host. Its command and environment never leave that node."""

from typing import Annotated

from pydantic import Field

from exo_cli.engine.core.devices import Bytes
from exo_cli.engine.core.ids import ModelName
from exo_cli.engine.core.lib.frozen import FrozenModel

MAX_SERVERS = 64
SERVER_NAME_PATTERN = r"^\w[\w.-]{0,63}$"
HOSTED_SERVER = "the hosted server"
"""How the error of such a server begins."""


class HostedServer(FrozenModel):
    """An entry of a node's `servers.toml`. A size of None stands for the whole pool.

    Attributes:
        model_ids: The models of which it is a replica: both formats of a catalog name, or else one.
        context_tokens: Its context, if the file states that. Otherwise the server reports it once it runs.
    """

    name: str = Field(pattern=SERVER_NAME_PATTERN)
    model_ids: tuple[ModelName, ...] = Field(min_length=1, max_length=64)
    ram_bytes: Bytes | None = None
    vram_bytes: Bytes | None = None
    context_tokens: Annotated[int, Field(ge=1, le=1_000_000_000)] | None = None
