"""Everything that a plugin or a script imports. Each name is loaded on first use.

A command's names are in `commands`, which loads the terminal UI. The names listed here load other slow modules instead.
So a short command never pays for an engine's imports, and a runner never loads the UI.
"""

from importlib import import_module
from typing import TYPE_CHECKING

_COMMANDS_MODULE = "exo_cli.api.commands"
_NAMES_BY_MODULE = {
    "exo_cli.config.file_lists": ("FileLister", "SkipReason"),
    "exo_cli.config.input_files": ("IMAGE_SUFFIXES",),
    "exo_cli.engine.client.async_client": ("AsyncClient",),
    "exo_cli.engine.core.chunks": ("Embeddings", "GeneratedToken", "Usage"),
    "exo_cli.engine.core.engine_descriptor": ("EngineDescriptor",),
    "exo_cli.engine.core.images": ("Image", "ImageProgress"),
    "exo_cli.engine.core.sampling": ("Sampling",),
    "exo_cli.engine.core.tasks": ("ChatMessage", "ChatParams", "EmbeddingParams", "GenerationParams", "ImageParams"),
    "exo_cli.engine.core.tools": ("ToolCall",),
    "exo_cli.engine.inference": (
        "Cancelled", "ContextOverflowError", "Engine", "EngineConfig", "EngineError", "EngineOutput",
        "GenerationResult", "LoadResult", "OperationCancelledError", "Progress", "TextDelta",
    ),
}  # fmt: skip
_MODULE_BY_NAME = {name: module for module, names in _NAMES_BY_MODULE.items() for name in names}

if TYPE_CHECKING:
    from exo_cli.api.commands import *  # noqa: F403
    from exo_cli.config.file_lists import FileLister as FileLister
    from exo_cli.config.file_lists import SkipReason as SkipReason
    from exo_cli.config.input_files import IMAGE_SUFFIXES as IMAGE_SUFFIXES
    from exo_cli.engine.client.async_client import AsyncClient as AsyncClient
    from exo_cli.engine.core.chunks import Embeddings as Embeddings
    from exo_cli.engine.core.chunks import GeneratedToken as GeneratedToken
    from exo_cli.engine.core.chunks import Usage as Usage
    from exo_cli.engine.core.engine_descriptor import EngineDescriptor as EngineDescriptor
    from exo_cli.engine.core.images import Image as Image
    from exo_cli.engine.core.images import ImageProgress as ImageProgress
    from exo_cli.engine.core.sampling import Sampling as Sampling
    from exo_cli.engine.core.tasks import ChatMessage as ChatMessage
    from exo_cli.engine.core.tasks import ChatParams as ChatParams
    from exo_cli.engine.core.tasks import EmbeddingParams as EmbeddingParams
    from exo_cli.engine.core.tasks import GenerationParams as GenerationParams
    from exo_cli.engine.core.tasks import ImageParams as ImageParams
    from exo_cli.engine.core.tools import ToolCall as ToolCall
    from exo_cli.engine.inference import Cancelled as Cancelled
    from exo_cli.engine.inference import ContextOverflowError as ContextOverflowError
    from exo_cli.engine.inference import Engine as Engine
    from exo_cli.engine.inference import EngineConfig as EngineConfig
    from exo_cli.engine.inference import EngineError as EngineError
    from exo_cli.engine.inference import EngineOutput as EngineOutput
    from exo_cli.engine.inference import GenerationResult as GenerationResult
    from exo_cli.engine.inference import LoadResult as LoadResult
    from exo_cli.engine.inference import OperationCancelledError as OperationCancelledError
    from exo_cli.engine.inference import Progress as Progress
    from exo_cli.engine.inference import TextDelta as TextDelta
else:  # A type checker that saw these would accept any name.

    def __getattr__(name: str) -> object:
        if name == "__all__":
            return __dir__()
        module = import_module(_MODULE_BY_NAME.get(name, _COMMANDS_MODULE))
        return getattr(module, name)

    def __dir__() -> list[str]:
        return [*import_module(_COMMANDS_MODULE).__all__, *_MODULE_BY_NAME]
