"""The llama.cpp instance that takes the images of a GGUF model which runs on the mlx engine."""

from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.placement.evictions import choose_plan_with_evictions, find_blocking_instances
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.state import State


def build_projector_params(text_only: Instance, min_context_tokens: int | None) -> rpc.PlaceParams:
    """Return the options that place an instance's model on llama.cpp, with what its user chose for it."""
    params: rpc.PlaceParams = {"engine": "llamacpp", "keep_alive_seconds": text_only.keep_alive_seconds or 0}
    placement = text_only.placement
    context_tokens = text_only.context_tokens
    if placement and placement.default_context_tokens:
        context_tokens = placement.min_context_tokens
    params["context_tokens"] = max(context_tokens, min_context_tokens or 0) or None
    params["kv_bits"] = text_only.kv_bits
    if placement and placement.nodes:
        params["nodes"] = list(placement.nodes)
    return params


def evicts_only_own_model(state: State, command: PlaceInstance) -> bool:
    """Return whether a command would evict instances of its own model, now or once they are idle, and no others."""
    command = command.model_copy(update={"evict": True})
    evicted_now, _ = choose_plan_with_evictions(state, command)
    evicted = evicted_now or find_blocking_instances(state, command, ())
    return {instance.served_card.model_id for instance in evicted} == {command.model_card.model_id}
