"""The choice of an engine and a format for a request, on the node that takes it.

Each pair of an engine and a format is a variant. The pipeline finds each variant's best plan, and the same score then
picks one of those. The master runs the pipeline for the winning variant alone, so it arrives at the same plan.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple, Self

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.engines import engine_profile, weight_format
from exo_cli.engine.core.errors import ExoError, InfeasibleError, Rejection, UsageError, rejection_to_error
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.placement.capability_match import dedicated_engine
from exo_cli.engine.core.placement.context_length import default_context_plan
from exo_cli.engine.core.placement.engines import AUTO, runs_on
from exo_cli.engine.core.placement.evictions import choose_plan_with_evictions
from exo_cli.engine.core.placement.gguf_drafts import find_draft_head
from exo_cli.engine.core.placement.plan import Plan
from exo_cli.engine.core.placement.refusal import reject_insufficient_memory
from exo_cli.engine.core.placement.score import Candidate, choose_best, explain_loss
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.scheduler.instances import find_existing_instance, matching_instances
from exo_cli.engine.core.scheduler.placement_policy import ModelFormat, resolve_command
from exo_cli.engine.core.state import State


@dataclass(frozen=True)
class PlacementRequest:
    """What a user asked to place.

    Attributes:
        command: The options. Its engine may be `auto`, and each variant replaces its card.
        formats: The formats that the model's name can mean.
        draft: The files of the command's draft model.
        capability: What the instance must be able to serve.
        name: The catalog name that stands for the formats, if the user gave one.
        substitutes: Other files of the same model, which a refusal may suggest.
    """

    command: PlaceInstance
    formats: Sequence[ModelFormat]
    draft: ModelFormat | None = None
    capability: str | None = None
    name: str | None = None
    substitutes: Sequence[ModelFormat] = ()

    @classmethod
    def for_command(cls, command: PlaceInstance) -> Self:
        return cls(command, [ModelFormat(command.model_card)])

    def amend(self, **options: object) -> Self:
        """Return the request with other options."""
        return replace(self, command=copy_with(self.command, options))


class Variant(NamedTuple):
    """An engine with a format. `command` is ready to submit, unless `error` says why the engine cannot take it."""

    command: PlaceInstance
    format: ModelFormat
    error: ExoError | None = None

    def to_candidate(self, state: State, plan: Plan) -> Candidate:
        """Return one of this variant's plans with what the score must know about the variant."""
        is_placed = bool(matching_instances(state, self.command))
        is_converted = engine_profile(self.command.engine).converts_gguf
        is_lossy = is_converted and self.format.is_lossy_on_mlx
        is_unproven = is_converted and self.format.unproven_on_mlx is not None
        return Candidate(plan, is_placed, self.format.is_stored, is_lossy, is_unproven)


class Outcome(NamedTuple):
    """A variant with its best plan and the evictions that needs, or with the reason that it has none."""

    variant: Variant
    candidate: Candidate | None = None
    evicted: tuple[Instance, ...] = ()
    rejection: Rejection | None = None

    @property
    def fitting_plan(self) -> Plan | None:
        """The plan, if it fits."""
        return self.candidate.plan if self.candidate and not self.candidate.plan.missing_bytes else None

    @property
    def error(self) -> ExoError | None:
        """Why there is no plan, however much memory there is."""
        return rejection_to_error(self.rejection) if self.rejection else self.variant.error

    def with_default_context(self) -> Outcome:
        """Return the outcome with the plan that would be placed, unless its command has a context."""
        if self.candidate is None:
            return self
        return self._replace(candidate=self.candidate._replace(plan=default_context_plan(self.candidate.plan)))

    def explain_loss(self, winner: Outcome) -> str:
        """Return why this variant lost, as a phrase such as `is slower`."""
        if self.candidate and winner.candidate:
            return explain_loss(self.candidate, winner.candidate)
        error = self.error
        return f"cannot run: {error.message}" if error else "is not placed"


def list_variants(state: State, request: PlacementRequest) -> list[Variant]:
    """Return a variant for each engine and format that a request allows, with an error if that pair cannot work."""
    pairs = list(_list_pairs(request)) or [(request.command.engine, _choose_readable_format(state, request))]
    variants = list[Variant]()
    for engine, model_format in pairs:
        command = copy_with(request.command, {"engine": engine, "model_card": model_format.card})
        try:
            resolved = resolve_command(
                state,
                command,
                model_format,
                request.draft,
                capability=request.capability,
            )
        except (InfeasibleError, UsageError) as error:
            variants.append(Variant(command, model_format, error))
        else:
            variants.append(Variant(resolved, model_format))
    return variants


def _choose_readable_format(state: State, request: PlacementRequest) -> ModelFormat:
    """Return the first format that the requested engine reads, or else the first, so that there is always a variant."""
    formats = engine_profile(request.command.engine, state.iter_facts()).formats
    return next((each for each in request.formats if weight_format(each.card) in formats), request.formats[0])


def _list_pairs(request: PlacementRequest) -> Iterator[tuple[str, ModelFormat]]:
    """Yield the (engine, format) pairs that the requested engine allows.

    A model that generates no text has a dedicated engine, such as `mlx-embedding`. The user need not know that name.
    `--engine auto` selects the dedicated engine, and for a safetensors model so does `--engine mlx`.
    """
    requested = request.command.engine
    for model_format in request.formats:
        dedicated = dedicated_engine(model_format.card)
        is_safetensors = model_format.card.source != "gguf"
        if dedicated and (requested == AUTO or (engine_profile(requested).is_default and is_safetensors)):
            yield dedicated, model_format
            continue
        for engine in model_format.engines:
            if requested in {AUTO, engine}:
                yield engine, model_format


def plan_variants(state: State, request: PlacementRequest) -> list[Outcome]:
    """Return the outcome of each variant for a new instance, the winner first.

    A plan that lacks memory still competes. If no variant has any plan, the most useful error comes first.
    """
    outcomes = [_plan_variant(state, variant) for variant in list_variants(state, request)]
    n_fitting_in_memory = sum(outcome.fitting_plan is not None for outcome in outcomes)
    if n_fitting_in_memory > 1:
        # If the user set no context length, exo picks one. That may move a plan to other nodes, so do it first.
        outcomes = [outcome.with_default_context() for outcome in outcomes]
    candidate_plans = [outcome.candidate for outcome in outcomes if outcome.candidate]
    if not candidate_plans:
        return sorted(outcomes, key=lambda outcome: _rank_error(state, outcome))
    best = choose_best(candidate_plans)
    winner = next(outcome for outcome in outcomes if outcome.candidate is best)
    return [winner, *(outcome for outcome in outcomes if outcome is not winner)]


def plan_request(state: State, request: PlacementRequest) -> Plan | None:
    """Return the best plan for a new instance on any engine and in any format, or None if none fits."""
    return plan_variants(state, request)[0].fitting_plan


def refuse_request(state: State, request: PlacementRequest) -> ExoError:
    """Build the error that explains why a request cannot be placed. The request must have no plan that fits."""
    nearest = plan_variants(state, request)[0]  # The first outcome comes nearest to fitting.
    if nearest.candidate:  # A candidate is a plan. No plan fits, so this plan must be short of memory.
        return rejection_to_error(reject_insufficient_memory(nearest.candidate.plan))
    assert nearest.error is not None, "an outcome has a plan or an error"
    return nearest.error


def choose_variant(state: State, request: PlacementRequest) -> Variant:
    """Return the variant that an existing instance already satisfies, or else the one with the best plan."""
    variants = list_variants(state, request)
    if len(variants) == 1:
        return variants[0]
    return find_placed_variant(state, variants) or plan_variants(state, request)[0].variant


def find_placed_variant(state: State, variants: Sequence[Variant]) -> Variant | None:
    """Return the first variant that needs no new instance, if any."""
    for variant in variants:
        if not variant.error and find_existing_instance(state, variant.command):
            return variant
    return None


def _plan_variant(state: State, variant: Variant) -> Outcome:
    if variant.error:
        return Outcome(variant)
    evicted, plan = choose_plan_with_evictions(state, variant.command)
    if isinstance(plan, Rejection):
        return Outcome(variant, rejection=plan)
    return Outcome(variant, variant.to_candidate(state, plan), evicted)


def _rank_error(state: State, outcome: Outcome) -> tuple[bool, bool, bool]:
    """Return a sort key for failed variants that puts the most useful error first.

    Prefer the engine that the options imply, then an installed engine, then one that got as far as planning.
    """
    command = outcome.variant.command
    is_installed = any(runs_on(command.engine, node.facts) for node in state.nodes.values())
    failed_before_planning = outcome.rejection is None
    return not _suits_options(command), not is_installed, failed_before_planning


def _suits_options(command: PlaceInstance) -> bool:
    """Return whether a command's engine is of the kind that its options imply, if they imply one."""
    profile = engine_profile(command.engine)
    can_offload = profile.memory == "offload"
    reads_safetensors = "safetensors" in profile.formats
    if command.mmap_experts or command.wants_expert_cache or command.batch_tokens or command.processor:
        return can_offload
    if command.draft == "mtp":
        return can_offload if command.model_card.source == "gguf" else reads_safetensors
    if isinstance(command.draft, ModelCard):
        if find_draft_head(command.model_card, command.draft):  # The draft is a GGUF head, not a whole model.
            return can_offload
        if command.draft.source != "gguf":
            return reads_safetensors
    if command.strategy == "tensor" or command.transport == "rdma":
        return profile.splitting == "ring"
    return not command.adapter or "adapter" in profile.options
