"""Match the capabilities of models, engines and nodes."""

from collections.abc import Iterable, Sequence

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.engines import ENGINES, engine_name, engine_profile, weight_format
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.models.capabilities import CAPABILITY_LABELS, TEXT_ONLY, Capability
from exo_cli.engine.core.placement.engines import reads_model_files
from exo_cli.engine.core.state import State
from exo_cli.engine.core.topology import NodeFacts


def has_multimodal(node: NodeFacts) -> bool:
    """Return whether a node has the multimodal extra, which it reports through the engines that need it."""
    return any(name in ENGINES and ENGINES[name].extra == "multimodal" for name in node.engines)


def list_text_engines() -> list[str]:
    """Return the built-in engines among which `--engine auto` chooses for a model that generates text."""
    return [name for name, profile in ENGINES.items() if profile.formats and "completion" in profile.capabilities]


def dedicated_engine(card: ModelCard) -> str | None:
    """Return the built-in engine for a model's task. Return None if the task is text generation or has no engine."""
    if card.supports("completion"):
        return None
    for name, profile in ENGINES.items():
        if weight_format(card) in profile.formats and any(map(card.supports, profile.capabilities)):
            return name
    return None


def served_capabilities(card: ModelCard, engine: str, nodes: Iterable[NodeFacts]) -> tuple[Capability, ...]:
    """Return what a model can serve on `engine` with one of `nodes` as rank 0."""
    name = engine_name(engine)
    if name not in ENGINES:
        return _list_plugin_capabilities(card, name, nodes)
    if not reads_model_files(name):  # The `scripted` test engine loads no model, so the model does not limit it.
        return ENGINES[name].capabilities
    supported = [capability for capability in ENGINES[name].capabilities if card.supports(capability)]
    if not _can_read_images(card, name, nodes):
        supported = [capability for capability in supported if capability != "vision"]
    return tuple(supported)


def _can_read_images(card: ModelCard, engine: str, nodes: Iterable[NodeFacts]) -> bool:
    """Image input needs llama.cpp for a GGUF model, and a node with the `multimodal` package extra for any other."""
    if card.source == "gguf":
        return not engine_profile(engine).converts_gguf
    return any(map(has_multimodal, nodes))


def _list_plugin_capabilities(card: ModelCard, name: str, nodes: Iterable[NodeFacts]) -> tuple[Capability, ...]:
    """Return the model's capabilities that the nodes declare for a plugin engine, or text only if none declares any."""
    entries = {entry for node in nodes for entry in node.plugin_capabilities}
    declared = [capability for capability in CAPABILITY_LABELS if f"{name}:{capability}" in entries]
    if not declared:
        return TEXT_ONLY
    # A plugin may run architectures that exo cannot classify, whose cards name no capabilities.
    if card.capabilities is None:
        return tuple(declared)
    return tuple(filter(card.supports, declared))


def instance_capabilities(state: State, instance: Instance) -> tuple[Capability, ...]:
    """Return what an instance can serve. If its rank 0 is lost, any node may replace it."""
    rank0_node = state.nodes.get(instance.shards[0].node_id)
    nodes = [rank0_node] if rank0_node else state.nodes.values()
    return served_capabilities(instance.model_card, instance.engine, (node.facts for node in nodes))


def format_capabilities(capabilities: Sequence[Capability]) -> str:
    """Format capabilities for a message, e.g. `text generation and image input`."""
    return " and ".join(CAPABILITY_LABELS[kind] for kind in capabilities)
