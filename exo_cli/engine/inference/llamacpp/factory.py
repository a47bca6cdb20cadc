"""Choose the llama.cpp engine for a shard."""

from contextlib import suppress

from exo_cli.engine.core.errors import UsageError
from exo_cli.engine.core.failure_causes import NEEDS_NEWER_LLAMACPP, Defect
from exo_cli.engine.inference import Engine, EngineConfig, EngineError
from exo_cli.engine.inference.llamacpp.engine import LlamaCppEngine
from exo_cli.engine.inference.llamacpp.rpc.engine import RpcServerEngine
from exo_cli.engine.system.software.llama_server import find_llama_server, lacks_architecture


def create_engine(setting: EngineConfig, argument: str) -> Engine:
    """Return the engine for a shard's rank and its kind of model.

    `setting` is the engine's configuration. `argument` comes from `--engine NAME:ARGUMENT`, and should be empty here.

    Raises:
        EngineError: The build lacks the model's architecture. Failing here ends the download as it begins.
    """
    if setting.shard.rank != 0:
        return RpcServerEngine(setting)
    card = setting.instance.model_card
    with suppress(UsageError):  # The load reports a missing program.
        if card.source == "gguf" and lacks_architecture(find_llama_server(), card.family):
            reason = f"unknown model architecture: {card.family!a}; {NEEDS_NEWER_LLAMACPP}"
            raise EngineError(
                f"llama.cpp cannot load {card.model_id}: {reason}", "unsupported_model", defect=Defect.OLD_LLAMACPP
            )
    if card.supports("completion"):
        return LlamaCppEngine(setting, argument)
    # Imported late, because it loads numpy, for which a text model has no memory reserved.
    from exo_cli.engine.inference.llamacpp.embedding import LlamaCppEmbeddingEngine

    return LlamaCppEmbeddingEngine(setting, argument)
