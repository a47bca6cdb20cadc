"""Choose the llama.cpp engine for a shard."""

from contextlib import suppress

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.errors import UsageError
from exo_cli.engine.core.failure_causes import NEEDS_NEWER_LLAMACPP, Defect
from exo_cli.engine.inference import Engine, EngineConfig, EngineError
from exo_cli.engine.inference.llamacpp.engine import LlamaCppEngine
from exo_cli.engine.inference.llamacpp.rpc.engine import RpcServerEngine
from exo_cli.engine.store.catalogue import needs_newer_llamacpp
from exo_cli.engine.system.software.llama_server import find_llama_server, lacks_architecture, read_version


def create_engine(setting: EngineConfig, argument: str) -> Engine:
    """Return the engine for a shard's rank and its kind of model.

    `setting` is the engine's configuration. `argument` comes from `--engine NAME:ARGUMENT`, and should be empty here.

    Raises:
        EngineError: The build is too old for the model. Failing here ends the download as it begins.
    """
    if setting.shard.rank != 0:
        return RpcServerEngine(setting)
    card = setting.instance.model_card
    with suppress(UsageError):  # The load reports a missing program.
        if card.source == "gguf" and (reason := _explain_lack_of_support(card)):
            message = f"llama.cpp cannot load {card.model_id}: {reason}; {NEEDS_NEWER_LLAMACPP}"
            raise EngineError(message, "unsupported_model", defect=Defect.OLD_LLAMACPP)
    if card.supports("completion"):
        return LlamaCppEngine(setting, argument)
    # Imported late, because it loads numpy, for which a text model has no memory reserved.
    from exo_cli.engine.inference.llamacpp.embedding import LlamaCppEmbeddingEngine

    return LlamaCppEmbeddingEngine(setting, argument)


def _explain_lack_of_support(card: ModelCard) -> str | None:
    """Return why the build certainly cannot load a model. A new model may also have an architecture that it knows."""
    program = find_llama_server()
    if program is None:  # The load reports that.
        return None
    if lacks_architecture(program, card.family):
        return f"unknown model architecture: {card.family!a}"
    if needs_newer_llamacpp(card.model_id, read_version(program).number):
        return "the model is newer than this build"
    return None
