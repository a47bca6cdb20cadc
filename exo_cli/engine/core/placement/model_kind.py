"""Reject the wrong kind of model for an engine or a request, before anything is downloaded."""

from collections.abc import Mapping, Sequence

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.engines import engine_profile
from exo_cli.engine.core.errors import InfeasibleError, UsageError
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.models.capabilities import (
    CAPABILITY_LABELS,
    EMBEDDING_MODULES,
    ENCODER_MODULES,
    TEXT_ONLY,
    Capability,
)
from exo_cli.engine.core.models.diffusion import FAMILY_BY_PIPELINE
from exo_cli.engine.core.placement.capability_match import format_capabilities, list_text_engines, served_capabilities
from exo_cli.engine.core.placement.command_line import format_place_command
from exo_cli.engine.core.placement.engines import install_hint
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.state import State

EXAMPLE_MODELS: Mapping[Capability, str] = {
    "completion": "smollm2",
    "vision": "HuggingFaceTB/SmolVLM-256M-Instruct",
    "embedding": "sentence-transformers/all-MiniLM-L6-v2",
    "rerank": "cross-encoder/ms-marco-MiniLM-L6-v2",
    "image": "black-forest-labs/FLUX.2-klein-4B",
    "image_edit": "black-forest-labs/FLUX.2-klein-4B",
}


def check_capabilities(state: State, command: PlaceInstance, required: str | None) -> None:
    """Check that the command's engine can run its model, and that the instance would have the `required` capability.

    Raises:
        InfeasibleError: the engine cannot run the model.
        UsageError: the instance would lack the capability.
    """
    card = command.model_card
    served = served_capabilities(card, command.engine, (node.facts for node in state.nodes.values()))
    if not served:
        purpose = format_capabilities(card.capabilities or TEXT_ONLY)
        reason = f"the {command.engine} engine cannot run {card.model_id}, a model for {purpose}"
        hint = f"{format_place_command(PlaceInstance(model_card=card))} --engine auto"
        raise InfeasibleError(reason, hint, code="unsupported_model")
    capability = next((known for known in CAPABILITY_LABELS if known == required), None)  # An unknown one is ignored.
    if capability is not None and capability not in served:
        raise missing_capability_error(card, command.engine, served, capability)
    _check_architecture(card, command.engine, served)


def _check_architecture(card: ModelCard, engine: str, served: Sequence[Capability]) -> None:
    """Raise InfeasibleError if the diffusion or embedding engine does not implement the model's architecture."""
    architectures = engine_profile(engine).architectures
    if architectures == "diffusion" and card.family not in FAMILY_BY_PIPELINE.values():
        reason = f"{card.model_id} has diffusion pipeline {card.family!a}; only FLUX.2 klein and Z-Image are supported"
        raise InfeasibleError(reason, f"exo place {EXAMPLE_MODELS['image']}", code="unsupported_model")
    embedding_families = ENCODER_MODULES if card.supports("rerank") else EMBEDDING_MODULES
    if architectures == "embedding" and card.family not in embedding_families:
        reason = (
            f"{card.model_id} has architecture {card.family!a}, which is not supported for "
            f"{format_capabilities(served)} (supported: {', '.join(sorted(embedding_families))})"
        )
        raise InfeasibleError(reason, f"exo place {EXAMPLE_MODELS[served[0]]}", code="unsupported_model")


def missing_capability_error(
    card: ModelCard, engine: str, served: Sequence[Capability], required: Capability
) -> UsageError:
    """Build the error for a request that a model cannot serve on `engine`."""
    label = CAPABILITY_LABELS[required]
    if required == "vision" and card.source == "gguf" and engine in list_text_engines():
        return _build_gguf_vision_error(card)
    subject = card.model_id
    if card.supports(required):  # The model is not the obstacle, so the engine is.
        if engine_profile(engine).architectures == "decoder":  # Its image encoders come with the `multimodal` extra.
            reason = f"{label} requires the multimodal extra on the node that runs {card.model_id}"
            return UsageError(reason, install_hint("multimodal"), code="missing_extra")
        subject = f"the {engine} engine"
    reason = f"{subject} does not support {label}, only {format_capabilities(served)}"
    details: dict[str, object] = {"capabilities": list(served)}
    return UsageError(reason, f"exo place {EXAMPLE_MODELS[required]}", code="missing_capability", details=details)


def _build_gguf_vision_error(card: ModelCard) -> UsageError:
    """Build the error for image input to a GGUF model, which needs both a projector (mmproj) file and llama.cpp."""
    label = CAPABILITY_LABELS["vision"]
    if card.projector_bytes:
        hint = f"{format_place_command(PlaceInstance(model_card=card))} --engine llamacpp"
        return UsageError(f"{label} to a GGUF model requires the llamacpp engine", hint, code="missing_capability")
    reason = f"{card.model_id} does not support {label}: it has no matching mmproj file"
    advice = Hint.advice("put its projector beside it, as mmproj-MODEL_FILE.gguf")
    return UsageError(reason, advice, f"exo place {EXAMPLE_MODELS['vision']}", code="missing_capability")
