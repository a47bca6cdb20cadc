"""Compatibility of a LoRA adapter with a model and engine, and the memory that it adds."""

import math
from collections.abc import Iterable

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.engines import engine_profile
from exo_cli.engine.core.models.adapter_config import RANK_MULTIPLE
from exo_cli.engine.core.models.architectures import ARCHITECTURES
from exo_cli.engine.core.placement.runtime_memory import MAX_CHUNK_TOKENS, MIN_CHUNK_TOKENS
from exo_cli.engine.core.topology import NodeFacts


def validate_adapter(model: ModelCard, adapter: ModelCard, engine: str, nodes: Iterable[NodeFacts] = ()) -> str | None:
    """Return why an engine cannot apply `adapter` to `model`, or None. Runners compare the tensors themselves."""
    if model.source == "gguf":
        return f"{model.model_id} is a GGUF model, and adapters need safetensors weights"
    profile = engine_profile(engine, nodes)
    if "adapter" not in profile.options:
        return f"the {engine!a} engine cannot apply adapters"
    if profile.architectures == "decoder" and model.family not in ARCHITECTURES:
        return f"{model.model_id} has architecture {model.family!a}, which is not supported with adapters"
    if adapter.model_id == model.model_id:
        return f"the adapter and its model are both named {model.model_id}; rename the adapter's directory"
    return None


def estimate_adapter_bytes(model: ModelCard, adapter: ModelCard, *, on_cpu: bool) -> int:
    """Return the most memory that a LoRA adapter adds to one process: its weights, and its activations in one MLP."""
    # The CPU kernels need a LoRA rank that is a multiple of `RANK_MULTIPLE`, so the weights are padded when loaded.
    lora_rank = adapter.lora.rank if adapter.lora else RANK_MULTIPLE  # If the rank is unknown, assume no padding.
    padded_rank = math.ceil(lora_rank / RANK_MULTIPLE) * RANK_MULTIPLE
    # Weights of at least 16 bits become float32, so they at most double. They also grow with the padded rank.
    weight_bytes = 2 * adapter.storage_bytes * padded_rank // lora_rank
    chunk_tokens = MIN_CHUNK_TOKENS if on_cpu else MAX_CHUNK_TOKENS
    # `inner_size` may be unknown or less than the widest MLP, so assume at least the customary four hidden sizes.
    mlp_width = max(model.inner_size or 0, 4 * model.hidden_size)
    activation_bytes = 2 * 4 * chunk_tokens * mlp_width  # Room for two float32 arrays of [chunk_tokens, mlp_width].
    return weight_bytes + activation_bytes
