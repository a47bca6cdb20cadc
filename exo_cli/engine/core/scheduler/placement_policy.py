"""Whether an engine can run a model in one format with a command's options, and the command that it then needs.

These functions raise instead of returning a `Rejection`, because their failures never reach the master or the log.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.engines import (
    ENGINES,
    LLAMACPP,
    MLX,
    engine_name,
    engine_profile,
    weight_format,
)
from exo_cli.engine.core.errors import InfeasibleError
from exo_cli.engine.core.hints import Hint, quote
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.models.gguf_header import GROUP_SIZE, Header, is_causal
from exo_cli.engine.core.models.gguf_layer_kinds import find_unproven_matrix
from exo_cli.engine.core.models.gguf_layout import with_gguf_layout
from exo_cli.engine.core.models.gguf_mlx import converted_card, list_requantized_types, unsupported_feature
from exo_cli.engine.core.placement.adapter import validate_adapter
from exo_cli.engine.core.placement.capability_match import has_multimodal, list_text_engines
from exo_cli.engine.core.placement.command_line import format_model_argument, format_place_command
from exo_cli.engine.core.placement.draft import validate_draft
from exo_cli.engine.core.placement.engines import install_hint, is_offloaded, llamacpp_install_hint, runs_on
from exo_cli.engine.core.placement.model_kind import EXAMPLE_MODELS, check_capabilities
from exo_cli.engine.core.placement_options import EngineOptions
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.state import State


@dataclass(frozen=True)
class ModelFormat:
    """One set of a model's files, and what the node has read about them.

    Attributes:
        headers: Those of a GGUF file. The catalog's estimate of one has none, and its card is sized for llama.cpp.
        is_known_to_mlx_lm: Whether mlx-lm or mlx-vlm has the architecture.
        is_stored: Whether the node has downloaded the files.
    """

    card: ModelCard
    headers: Sequence[Header] = ()
    is_known_to_mlx_lm: bool = True
    is_stored: bool = False

    @property
    def engines(self) -> tuple[str, ...]:
        """The engines that generate text from this kind of file."""
        readers = [name for name in list_text_engines() if weight_format(self.card) in ENGINES[name].formats]
        if self.card.gguf_layout:  # The card is already sized for offloading.
            return tuple(name for name in readers if is_offloaded(name, self.card))
        return tuple(readers)

    @cached_property
    def unsupported_by_mlx(self) -> str | None:
        """The feature of a GGUF file that the mlx engine lacks, if any."""
        return unsupported_feature(self.headers) if self.headers else None

    @cached_property
    def is_lossy_on_mlx(self) -> bool:
        """Whether the mlx engine ignores a GGUF file's image encoder, or has no kernel for one of its types."""
        if not self.headers:
            return False
        return self.card.projector_bytes is not None or bool(list_requantized_types(self.headers, native=True))

    @cached_property
    def unproven_on_mlx(self) -> str | None:
        """A matrix in a GGUF file whose kind of layer may be slower on MLX's CPU kernels than on llama.cpp."""
        return find_unproven_matrix(self.headers)

    @property
    def is_draft_head(self) -> bool:
        """Whether a GGUF file only drafts for another model."""
        layout = self.size_for(LLAMACPP).gguf_layout
        return bool(layout and layout.draft_head and layout.draft_head.is_whole_file)

    def size_for(self, engine: str) -> ModelCard:
        """Return the card with the sizes that the model has in an engine."""
        profile = engine_profile(engine)
        if self.headers and profile.converts_gguf:
            return self._mlx_card
        if self.headers and profile.memory == "offload":
            return self._llamacpp_card
        return self.card

    @cached_property
    def _mlx_card(self) -> ModelCard:
        return converted_card(self.card, self.headers)

    @cached_property
    def _llamacpp_card(self) -> ModelCard:
        return with_gguf_layout(self.card, self.headers)


def resolve_command(
    state: State,
    command: PlaceInstance,
    model: ModelFormat,
    draft: ModelFormat | None = None,
    *,
    capability: str | None = None,
) -> PlaceInstance:
    """Return the command to submit, with its models sized for its engine and the strategy that its transport implies.

    Raises:
        InfeasibleError: the engine cannot run the model with these options.
        UsageError: the instance would lack `capability`.
    """
    if model.is_draft_head:
        name = quote(format_model_argument(model.card))
        raise _unsupported(
            f"{model.card.model_id} is a draft head, not a model", f"exo place BASE_MODEL --draft {name}"
        )
    command = copy_with(command, {"model_card": _size_card_for_engine(state, model, command.engine)})
    command = _resolve_draft(state, command, draft)
    if command.adapter:
        reason = validate_adapter(command.model_card, command.adapter, command.engine, state.iter_facts())
        if reason:
            adapter = quote(format_model_argument(command.adapter))
            raise _unsupported(f"--adapter: {reason}", f"exo place SAFETENSORS_MODEL --engine mlx --adapter {adapter}")
    check_capabilities(state, command, capability)
    if command.kv_bits:
        _check_kv_bits(state, command)
    if command.mmap_experts:
        _check_expert_option(command, "--mmap-experts", without={"mmap_experts": False})
    if command.wants_expert_cache:
        _check_expert_option(command, "--expert-cache", without={"expert_cache": None, "expert_cpu_percent": None})
    _check_llamacpp_options(command)
    return resolve_transport(command)


def _check_llamacpp_options(command: PlaceInstance) -> None:
    """Raise InfeasibleError if `--prefill-batch` or `--processor` does not suit the model or its engine."""
    card = command.model_card
    hint = format_place_command(copy_with(command, {"batch_tokens": None, "processor": None}))
    layout = card.gguf_layout  # Only a card that is sized for llama.cpp has one.
    if layout is None and (command.batch_tokens or command.processor):
        flag = "--prefill-batch" if command.batch_tokens else "--processor"
        raise _unsupported(f"{flag} requires a GGUF file on the llamacpp engine", hint)
    if not command.batch_tokens:
        return
    if layout and layout.pooling:  # It is an embedding or reranking model.
        raise _unsupported(f"--prefill-batch: {card.model_id} does not generate text", hint)
    min_tokens = engine_profile(LLAMACPP).gpu_batch_tokens
    has_image_encoder = bool(card.projector_bytes)
    if has_image_encoder and command.batch_tokens < min_tokens:
        raise _unsupported(f"--prefill-batch: an image must fit in one batch, so use at least {min_tokens}", hint)


def _check_kv_bits(state: State, command: PlaceInstance) -> None:
    """Raise InfeasibleError if the engine cannot quantize this model's KV cache."""
    card = command.model_card
    hint = format_place_command(copy_with(command, {"kv_bits": None}))
    profile = engine_profile(command.engine, state.iter_facts())
    if "kv_bits" not in profile.options:
        raise _unsupported(f"--kv-bits requires the mlx or llamacpp engine, not {command.engine!a}", hint)
    if profile.architectures == "decoder":
        check_kv_quantization(card, command, hint)
    elif profile.memory == "offload" and card.head_dim % GROUP_SIZE:
        raise _unsupported(f"--kv-bits: the head size of {card.model_id} is not a multiple of {GROUP_SIZE}", hint)


def _check_expert_option(command: PlaceInstance, flag: str, without: dict[str, object]) -> None:
    """Raise InfeasibleError unless llama.cpp runs a mixture of experts. `without` unsets `flag` for the hint."""
    card = command.model_card
    hint = format_place_command(copy_with(command, without))
    if card.gguf_layout is None:
        raise _unsupported(f"{flag} requires a GGUF file on the llamacpp engine", hint)
    if not card.gguf_layout.has_experts:
        raise _unsupported(f"{flag}: {card.model_id} is not a mixture of experts", hint)


def _unsupported(reason: str, *hints: str) -> InfeasibleError:
    return InfeasibleError(reason, *hints or ["exo models search"], code="unsupported_model")


def _size_card_for_engine(state: State, model: ModelFormat, engine: str) -> ModelCard:
    """Return a model's card with its memory sizes in an engine. Raises InfeasibleError if the engine cannot run it."""
    card = model.card
    profile = engine_profile(engine, state.iter_facts())
    if profile.architectures and card.source == "gguf" and not card.supports("completion"):
        hint = format_place_command(PlaceInstance(model_card=card, engine=LLAMACPP))
        raise _unsupported(f"{card.model_id} is a GGUF embedding or reranking model, which needs llama.cpp", hint)
    if profile.formats and weight_format(card) not in profile.formats:
        raise _wrong_format_error(card, engine)
    if profile.architectures == "decoder":
        _check_mlx_support(state, model)
    elif profile.memory == "offload":
        _check_llamacpp_support(model)
    return model.size_for(engine)


def _wrong_format_error(card: ModelCard, engine: str) -> InfeasibleError:
    subject = f"the {engine_name(engine)} engine"
    place = format_place_command(PlaceInstance(model_card=card))
    if weight_format(card) == "gguf":
        reason = f"{subject} runs only safetensors models, and {card.model_id} is a GGUF file"
        return _unsupported(reason, f"{place} --engine auto")
    reason = f"{subject} runs only GGUF files, and {card.model_id} is a safetensors model"
    return _unsupported(reason, f"{place} --engine mlx")


def _check_llamacpp_support(model: ModelFormat) -> None:
    card = model.card
    if card.supports("rerank"):
        _check_needs_no_token_types(model)
    if card.supports("completion") and not model.is_draft_head:
        _check_is_causal(model)


def _check_mlx_support(state: State, model: ModelFormat) -> None:
    """Raise InfeasibleError if the mlx engine lacks the model's architecture or a feature of its GGUF file."""
    card = model.card
    if card.source != "gguf" and not card.own_code and not model.is_known_to_mlx_lm:
        reason = f"{card.model_id} has architecture {card.family!a}, which mlx-lm does not support"
        if any(map(has_multimodal, state.iter_facts())):  # mlx-vlm is installed.
            raise _unsupported(reason)
        raise _unsupported(f"{reason}; mlx-vlm adds others, but is not installed", install_hint("multimodal"))
    _check_is_causal(model)
    if feature := model.unsupported_by_mlx:
        hints = [f"exo place {quote(card.path or card.model_id)} --engine llamacpp"]
        if not any(runs_on(LLAMACPP, node.facts) for node in state.nodes.values()):
            hints.insert(0, llamacpp_install_hint())
        raise _unsupported(f"the mlx engine cannot run {card.model_id}: unsupported GGUF {feature}", *hints)


def _check_is_causal(model: ModelFormat) -> None:
    card = model.card
    if model.headers and not is_causal(model.headers[0]):
        raise _unsupported(f"{card.model_id} is not a causal language model (architecture {card.family!a})")


def _check_needs_no_token_types(model: ModelFormat) -> None:
    """Refuse a BERT cross-encoder, which tells the query from the document by token types. llama.cpp sets none."""
    metadata = model.headers[0].metadata if model.headers else {}
    if metadata.get("tokenizer.ggml.model") == "bert" and metadata.get("tokenizer.ggml.token_type_count", 1) != 1:
        reason = f"llama.cpp would give wrong scores with {model.card.model_id}, because it ignores BERT's token types"
        raise _unsupported(reason, Hint(f"exo place {EXAMPLE_MODELS['rerank']}", "safetensors rerankers run on MLX"))


def _resolve_draft(state: State, command: PlaceInstance, draft_format: ModelFormat | None) -> PlaceInstance:
    """Return the command with its draft model sized for the engine. Raises InfeasibleError for an unusable draft."""
    draft = command.draft
    if isinstance(draft, ModelCard):  # Otherwise it is unset, or names a method such as `lookup`.
        if not draft.supports("completion"):
            raise _unsupported(f"--draft: {draft.model_id} does not generate text")
        if draft_format and draft_format.is_draft_head and engine_profile(command.engine).memory != "offload":
            hint = format_place_command(copy_with(command, {"engine": LLAMACPP}))
            raise _unsupported(f"--draft: {draft.model_id} is a draft head, which needs the llamacpp engine", hint)
        draft = _size_card_for_engine(state, draft_format or ModelFormat(draft), command.engine)
    if reason := validate_draft(command.model_card, draft, command.engine, state.iter_facts()):
        raise _unsupported(f"--draft: {reason}", format_place_command(copy_with(command, {"draft": None})))
    return copy_with(command, {"draft": draft})


def check_kv_quantization(card: ModelCard, options: EngineOptions, hint: str) -> None:
    """Raise InfeasibleError if the options quantize a KV cache that the mlx engine cannot quantize."""
    if options.kv_bits and (card.layout is None or card.layout.kv_group_size is None):
        reason = f"--kv-bits: the KV cache of {card.model_id} (architecture {card.family!a}) cannot be quantized"
        raise InfeasibleError(reason, hint, code="unsupported_model", details={"field": "kv_bits"})


def resolve_transport(command: PlaceInstance) -> PlaceInstance:
    """Return the command with the tensor strategy if it uses RDMA. Raises InfeasibleError for an unusable transport."""
    transports = engine_profile(command.engine).transports
    if command.transport == "rdma":
        # Without `--strategy tensor`, `--layers` assigns whole layers to the nodes, which makes a pipeline.
        layers_imply_pipeline = command.layers is not None and command.strategy != "tensor"
        if "rdma" in transports and command.strategy != "pipeline" and not layers_imply_pipeline:
            return copy_with(command, {"strategy": "tensor"})
        layers = None if layers_imply_pipeline else command.layers
        hint = format_place_command(copy_with(command, {"engine": MLX, "strategy": "tensor", "layers": layers}))
        raise InfeasibleError("--transport rdma requires the mlx engine and the tensor strategy", hint)
    if command.transport == "tls" and "tls" not in transports:
        hint = format_place_command(copy_with(command, {"engine": MLX}))
        raise InfeasibleError("--transport tls requires the mlx or llamacpp engine", hint)
    return command
