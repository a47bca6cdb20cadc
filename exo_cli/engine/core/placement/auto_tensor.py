"""Where `--strategy auto` may propose a tensor split, which `--strategy tensor` can have in more places."""

from exo_cli.engine.core.placement.cpu_kernels import have_fast_kernels
from exo_cli.engine.core.placement.engines import runs_on_cpu
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.state import State


def suits_auto_tensor(state: State, command: PlaceInstance, node_id: str) -> bool:
    """Return whether a tensor rank on a node would be as accurate as a pipeline stage, and as fast as predicted."""
    card = command.model_card
    facts = state.nodes[node_id].facts
    if facts.speed is None:
        return False
    if not runs_on_cpu(command.engine, facts):
        return command.transport in {"tcp", "rdma"}  # The cost of encrypting on a GPU is only an estimate.
    if card.has_lossy_conversion:  # A CPU's pipeline stage reads a GGUF file as it is, but a tensor rank converts it.
        return False
    if card.layout and any(layer.inactive_bytes for layer in card.layout.layers):
        return False  # On CPUs, sliced experts are slower than a pipeline (`python -m bench.pipeline`).
    return have_fast_kernels(state, [node_id]) and not command.has_float32_cache  # Else the all-reduce is far slower.
