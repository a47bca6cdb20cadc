"""Instances (placed models) and their shards.

An instance's shards cover the model exactly once: consecutive layers per rank with pipeline parallelism, or a slice of
every layer with tensor parallelism. Layer ranges are half-open: [start_layer, end_layer).
"""

from collections.abc import Sequence
from typing import Annotated, Literal, Self

from pydantic import AfterValidator, Field

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.devices import MAX_DEVICES, DeviceReservation, OffloadPlan
from exo_cli.engine.core.engines import ADOPTED, MLX, engine_profile
from exo_cli.engine.core.failure_causes import FailureCause
from exo_cli.engine.core.fallbacks import Fallback
from exo_cli.engine.core.ids import Identifier, ModelName, NodeId, RunnerId
from exo_cli.engine.core.lib.frozen import FrozenModel, is_none, stored_as
from exo_cli.engine.core.models.tensor_split import MAX_SHARE, WHOLE, TensorSlice
from exo_cli.engine.core.options_model import OptionsModel
from exo_cli.engine.core.placement_options import InstanceOptions, ProcessorKind, Transport, option_values, options_of
from exo_cli.engine.core.strategies import AUTO_STRATEGY, STRATEGIES, load_strategy


def validate_strategy(strategy: str) -> str:
    """Return `strategy` if it is registered, otherwise raise ValueError."""
    if strategy not in STRATEGIES:
        raise ValueError(f"unknown strategy (available: {', '.join(STRATEGIES)})")
    return strategy


StrategyName = Annotated[str, AfterValidator(validate_strategy)]
RequestedStrategy = Annotated[
    str, AfterValidator(lambda strategy: strategy if strategy == AUTO_STRATEGY else validate_strategy(strategy))
]
Precision = Literal["stored", "float32"]
Draft = ModelCard | Literal["lookup", "mtp", "none"]
"""The source of draft tokens for speculative decoding: a draft model, prompt lookup, the MTP head, or none."""


class ResolvedOptions(InstanceOptions, OptionsModel, FrozenModel):
    """The options of a command or instance, in which each model's name has become its card."""

    draft: Draft | None = None  # type: ignore[assignment]  # narrows a name to what it resolves to
    adapter: ModelCard | None = None  # type: ignore[assignment]


def display_value(value: object) -> object:
    """Return an option's value as users see and compare it: a model is shown by its ID."""
    return value.model_id if isinstance(value, ModelCard) else value


class TunableOptions(FrozenModel):
    """The options whose best values depend on the hardware. None stands for the default."""

    processor: ProcessorKind | None = None
    threads: Annotated[int, Field(ge=1, le=1024)] | None = None
    batch_tokens: Annotated[int, Field(ge=32, le=8192)] | None = None
    expert_cache: bool | None = None
    expert_cpu_percent: Annotated[int, Field(ge=1, le=100)] | None = None
    draft: Draft | None = None

    @classmethod
    def of(cls, options: ResolvedOptions) -> Self:
        """Extract the tunable options from a command or instance."""
        return cls.model_validate({key: getattr(options, key) for key in cls.model_fields})

    def format(self) -> str:
        """Return the flags of `exo place` that set these options."""
        options = options_of(InstanceOptions)
        flags = list[str]()
        for key, value in self:
            if value is not None:
                flags += options[key].format(display_value(value))
        return " ".join(flags)


class Tuning(FrozenModel):
    """The options that `exo bench --tune` found fastest for a model on some nodes.

    If these nodes lost a race, `faster_node_ids` has those of the winner, in rank order. If the engine lost one,
    `faster_engine` is the winner.
    """

    model_id: ModelName
    engine: str = Field(max_length=4096)
    node_ids: tuple[Identifier, ...]
    options: TunableOptions = TunableOptions()
    faster_node_ids: tuple[Identifier, ...] = ()
    faster_engine: Annotated[str, Field(max_length=4096)] | None = Field(default=None, exclude_if=is_none)

    def has_same_subject(self, other: Self) -> bool:
        """Return whether both are for the same model, engine and nodes."""
        return (self.model_id, self.engine, {*self.node_ids}) == (other.model_id, other.engine, {*other.node_ids})


class Shard(FrozenModel):
    """The part of a model assigned to one runner: layers [start_layer, end_layer) of `n_layers`.

    `memory_bytes` is the memory reserved at placement. `precision` is the in-memory weight format on nodes that can
    upcast (see `NodeFacts.widens`). Both are null in older logs. Tensor-parallel ranks divide each layer in
    proportion to their `share`. `devices` has the parts of `memory_bytes` that are on GPUs; the rest is in RAM.
    `offload` is set for the llamacpp engine. Both are absent before format 5.
    """

    runner_id: Identifier
    node_id: Identifier
    rank: int = Field(ge=0)
    world_size: int = Field(ge=1)
    start_layer: int = Field(ge=0)
    end_layer: int = Field(ge=0)
    n_layers: int = Field(ge=1)
    memory_bytes: int | None = Field(default=None, ge=0)
    precision: Precision | None = None
    share: int = Field(default=1, ge=1, le=MAX_SHARE)
    devices: tuple[DeviceReservation, ...] = Field(default=(), max_length=MAX_DEVICES)
    offload: OffloadPlan | None = None

    @property
    def layers(self) -> range:
        """The layers of this shard, half-open."""
        return range(self.start_layer, self.end_layer)

    @property
    def partial_layers(self) -> range | None:
        """The layers whose weights this shard needs, or None if it needs the whole model."""
        return None if len(self.layers) == self.n_layers else self.layers

    @property
    def uses_cpu(self) -> bool:
        """Whether any layer or expert is outside the GPUs."""
        cpu_layers = self.split_layers_by_device()[0]
        return bool(cpu_layers or (self.offload and self.offload.cpu_expert_layers))

    def split_layers_by_device(self) -> list[range]:
        """Return the layer range on the CPU, followed by the range on each of `devices`. GPUs hold the last layers.

        With 10 layers and two GPUs that hold 3 and 5 of them, the result is [range(0, 2), range(2, 5), range(5, 10)].
        """
        gpu_layer_counts = [device.n_layers for device in self.devices]
        n_gpu_layers = sum(gpu_layer_counts)
        if self.offload is not None and self.offload.has_gpu_head:
            n_gpu_layers -= 1  # The last GPU's count includes the output head, which is not one of the shard's layers.
        n_cpu_layers = max(0, self.end_layer - self.start_layer - n_gpu_layers)
        ranges: list[range] = []
        start = self.start_layer
        for count in (n_cpu_layers, *gpu_layer_counts):
            end = min(start + count, self.end_layer)  # The limit keeps the output head out of the last range.
            ranges.append(range(start, end))
            start = end
        return ranges


def split_counts(strategy: str, shards: Sequence[Shard]) -> tuple[int, ...]:
    """Return the values of `--layers` that reproduce a split: layer counts, or with tensor parallelism the shares."""
    is_sliced = load_strategy(strategy).tensor_parallel_size(len(shards)) > 1
    return tuple(shard.share if is_sliced else len(shard.layers) for shard in shards)


class FailedPlan(FrozenModel):
    """Where and why an instance failed, so that it was replaced."""

    node_id: Identifier
    cause: FailureCause


class EngineChoice(FrozenModel):
    """An engine, with the card and the context that a model has on it."""

    engine: str = Field(max_length=4096)
    model_card: ModelCard
    context_tokens: int = Field(ge=1)

    @classmethod
    def of(cls, instance: Instance) -> Self:
        return cls(engine=instance.engine, model_card=instance.model_card, context_tokens=instance.context_tokens)


class Configuration(FrozenModel):
    """What a trial of `exo bench --tune` may change about an instance. `choice` is for a change of its engine."""

    options: TunableOptions
    shards: tuple[Shard, ...] = Field(min_length=1)
    choice: EngineChoice | None = Field(default=None, exclude_if=is_none)


class Placement(FrozenModel):
    """What an instance passes on to its replacements: its replica's ID, and what exo has learned about it.

    Attributes:
        placement_id: The ID of the first instance.
        force: Whether it may overcommit the memory of its original nodes.
        original_shards: The layout before the first node loss. Those nodes are expected to still have their files.
        default_context_tokens: The original context, if exo chose it. Replacements may then have a shorter one.
        min_context_tokens: The longest context that a user has asked of it since, which replacements must keep.
        failed_plans: The instances that have been replaced for a failure since the placement last served.
        is_trial: Whether `exo bench --tune` is trying the instance's options or nodes. A failure then corrects no plan.
        before_trial: What the replica returns to, unless the trial wins.
        is_resized: Whether a request has given it another context than its spec's, until it is no longer used.
        dropped_drafts: Why recovery turned off the default MTP head, or all default drafts, for this placement.
        has_float32_cache: Whether its KV cache has overflowed float16, so that its CPUs compute as stored from then on.
        is_terminating: Whether it is deleted or obsolete, and only finishes its running requests.
    """

    placement_id: Identifier
    force: bool = False
    original_shards: tuple[Shard, ...] | None = None
    default_context_tokens: int | None = Field(default=None, ge=1)
    min_context_tokens: int = 0
    failed_plans: tuple[FailedPlan, ...] = ()
    is_trial: bool = False
    before_trial: Configuration | None = None
    is_resized: bool = False
    pin: bool = False
    dropped_drafts: Annotated[Fallback | None, stored_as("dropped_head")] = None
    is_terminating: bool = False
    has_float32_cache: bool = False


class Instance(ResolvedOptions):
    """A placed model: its card, its sharding strategy and its shards in rank order.

    `keep_alive_seconds` is the idle timeout; null disables it. During a migration, `replaces` names the instance to
    delete once this one is ready. `is_resumed` marks an instance that was created again after a pause, so its runners
    may be older than it is. `overcommits` records `--overcommit`, which no replacement inherits.
    """

    instance_id: Identifier
    model_card: ModelCard
    strategy: StrategyName = "pipeline"
    engine: str = MLX
    context_tokens: int = Field(ge=1)
    shards: tuple[Shard, ...] = Field(min_length=1)
    keep_alive_seconds: int | None = Field(default=None, ge=1)
    replaces: Identifier | None = None
    placement: Placement = Field(default_factory=lambda fields: Placement(placement_id=fields["instance_id"]))
    is_resumed: bool = False
    overcommits: bool = False

    @property
    def shortened_from_tokens(self) -> int | None:
        """The default context of the placement, if this instance has a shorter one."""
        original = self.placement.default_context_tokens
        return original if original and original > self.context_tokens else None

    @property
    def failed_plans(self) -> tuple[FailedPlan, ...]:
        return self.placement.failed_plans

    @property
    def defaults_to_mtp(self) -> bool:
        """Whether its MTP head drafts because its plan says so, and not because of `--draft`."""
        offload = self.shards[0].offload
        return offload is not None and offload.defaults_to_mtp

    @property
    def dropped_drafts(self) -> Fallback | None:
        """Why it lacks default drafts, unless `--draft` has overridden the default since."""
        return self.placement.dropped_drafts if self.draft is None else None

    @property
    def has_float32_cache(self) -> bool:
        return self.placement.has_float32_cache

    @property
    def is_foreign(self) -> bool:
        """Whether a hosted or adopted server holds the model, and the runner only forwards requests."""
        return self.model_card.server is not None

    @property
    def is_adopted(self) -> bool:
        return self.model_card.is_adopted

    @property
    def is_pinned(self) -> bool:
        return self.placement.pin

    @property
    def is_terminating(self) -> bool:
        return self.placement.is_terminating

    @property
    def is_evictable(self) -> bool:
        return not self.is_pinned and not self.is_adopted

    @property
    def uses_rpc(self) -> bool:
        """Whether it is split as a star. Rank 0 then has all its files and dials every other rank; there is no ring."""
        return engine_profile(self.engine).splitting == "star" and len(self.shards) > 1

    @property
    def prefers_tls(self) -> bool:
        """Whether the traffic between ranks is encrypted."""
        return self.uses_rpc or (self._can_encrypt_ring and self.effective_transport == "tls")

    @property
    def effective_transport(self) -> Transport:
        """The transport in force. On an engine that can encrypt, only the user chooses one that does not."""
        return self.transport or ("tls" if self._can_encrypt_ring or self.uses_rpc else "tcp")

    @property
    def _can_encrypt_ring(self) -> bool:
        profile = engine_profile(self.engine)
        return profile.splitting == "ring" and "tls" in profile.transports

    @property
    def shares(self) -> tuple[int, ...]:
        """Each rank's share of every layer with tensor parallelism, and otherwise nothing."""
        is_sliced = load_strategy(self.strategy).tensor_parallel_size(len(self.shards)) > 1
        return tuple(shard.share for shard in self.shards) if is_sliced else ()

    @property
    def tensor_slices(self) -> list[TensorSlice]:
        """What each rank holds of its layers."""
        return self.model_card.tensor_slices(self.shares) if self.shares else [WHOLE] * len(self.shards)

    @property
    def has_default_context(self) -> bool:
        """Whether exo chose the context length, and not the user."""
        return bool(self.placement.default_context_tokens)

    @property
    def effective_draft(self) -> Draft:
        """The draft source in use. The default is prompt lookup on mlx, and on llama.cpp what its plan enables."""
        if offload := self.shards[0].offload:
            return self.draft or offload.default_draft
        return self.draft or engine_profile(self.engine).default_draft

    @property
    def has_expert_cache(self) -> bool:
        offload = self.shards[0].offload
        return offload is not None and offload.expert_cache_bytes > 0

    @property
    def effective_options(self) -> dict[str, object]:
        """The options in force, including the engine's defaults."""
        defaults = {"transport": self.effective_transport, "draft": self.effective_draft}
        return {"expert_cache": self.has_expert_cache} | option_values(self, InstanceOptions) | defaults

    @property
    def placement_id(self) -> str:
        """The ID that this instance shares with its predecessors and replacements."""
        return self.placement.placement_id

    @property
    def served_card(self) -> ModelCard:
        """The card whose name or path requests use: the adapter's, because it answers differently, else the model's."""
        return self.adapter or self.model_card

    @property
    def adapter_instance(self) -> Instance | None:
        """The LoRA adapter, if any, as a one-layer instance on every node, so its files are handled like a model's."""
        if self.adapter is None:
            return None
        all_layers = {"start_layer": 0, "end_layer": 1, "n_layers": 1}
        return self._make_component(self.adapter, tuple(shard.model_copy(update=all_layers) for shard in self.shards))

    @property
    def draft_instance(self) -> Instance | None:
        """The draft model as an unsplit instance on rank 0, so that its files are handled like any model's."""
        return self._make_rank0_component(self.draft) if isinstance(self.draft, ModelCard) else None

    @property
    def weights_instance(self) -> Instance:
        """The instance that says which weight files each node needs: this one, or with RPC all files on rank 0."""
        if self.is_foreign:  # Under its own name, its empty download would pass for the files of a native replica.
            return self._make_rank0_component(self.model_card.model_copy(update={"model_id": ADOPTED}))
        return self._make_rank0_component(self.model_card) if self.uses_rpc else self

    def _make_rank0_component(self, card: ModelCard) -> Instance:
        shard = self.shards[0].model_copy(
            update={"world_size": 1, "end_layer": card.n_layers, "n_layers": card.n_layers}
        )
        return self._make_component(card, (shard,))

    def _make_component(self, card: ModelCard, shards: tuple[Shard, ...]) -> Instance:
        """Return a copy of this instance that stands for the files of `card` alone, with no draft or adapter."""
        context_tokens = min(self.context_tokens, card.context_length)
        fields = {"model_card": card, "shards": shards, "context_tokens": context_tokens}
        return self.model_copy(update=fields | {"draft": None, "adapter": None})

    @property
    def components(self) -> tuple[Instance, ...]:
        """One instance for each set of files that this one needs: the weights, then any draft model and adapter."""
        if self.draft is None and self.adapter is None:
            return (self.weights_instance,)
        return self.weights_instance, *filter(None, (self.draft_instance, self.adapter_instance))

    def cards_on_node(self, node_id: str) -> list[ModelCard]:
        return [component.model_card for component in self.components if component.shard_on_node(node_id)]

    def shard_on_node(self, node_id: str) -> Shard | None:
        """Return this instance's shard on a node, if any. A node holds at most one."""
        return next((shard for shard in self.shards if shard.node_id == node_id), None)

    def shard_for_runner(self, runner_id: str) -> Shard | None:
        return next((shard for shard in self.shards if shard.runner_id == runner_id), None)

    @property
    def runner_ids(self) -> tuple[RunnerId, ...]:
        """The runner IDs in rank order."""
        return tuple(RunnerId(shard.runner_id) for shard in self.shards)

    @property
    def node_ids(self) -> tuple[NodeId, ...]:
        """The node IDs in rank order."""
        return tuple(NodeId(shard.node_id) for shard in self.shards)
