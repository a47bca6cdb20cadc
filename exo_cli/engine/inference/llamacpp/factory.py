"""Choose the llama.cpp engine for a shard."""

from exo_cli.engine.inference import Engine, EngineConfig
from exo_cli.engine.inference.llamacpp.engine import LlamaCppEngine
from exo_cli.engine.inference.llamacpp.rpc.engine import RpcServerEngine


def create_engine(setting: EngineConfig, argument: str) -> Engine:
    """Return the engine for a shard's rank and its kind of model.

    `setting` is the engine's configuration. `argument` comes from `--engine NAME:ARGUMENT`, and should be empty here.
    """
    if setting.shard.rank != 0:
        return RpcServerEngine(setting)
    if setting.instance.model_card.supports("completion"):
        return LlamaCppEngine(setting, argument)
    # Imported late, because it loads numpy, for which a text model has no memory reserved.
    from exo_cli.engine.inference.llamacpp.embedding import LlamaCppEmbeddingEngine

    return LlamaCppEmbeddingEngine(setting, argument)
