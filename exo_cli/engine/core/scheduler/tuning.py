"""Tuning: the nodes and options worth trying for an instance, how trials compare and end, and the winners' reuse."""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from statistics import median
from typing import NamedTuple

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.desired_state import desired_instances, placement_status
from exo_cli.engine.core.engines import engine_profile
from exo_cli.engine.core.errors import ExitCode, Rejection
from exo_cli.engine.core.events import PlacementAdopted, TuningSaved
from exo_cli.engine.core.instance import Configuration, EngineChoice, Instance, TunableOptions, Tuning
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.placement import Plan, choose_plan, without_instances
from exo_cli.engine.core.placement.disk import downloaded_fraction
from exo_cli.engine.core.placement.draft import validate_draft
from exo_cli.engine.core.placement.eligibility import is_idle
from exo_cli.engine.core.placement.evictions import choose_plan_with_evictions
from exo_cli.engine.core.placement.instance_speed import create_speed_model
from exo_cli.engine.core.placement.ledger import has_failed_permanently
from exo_cli.engine.core.placement.offload import can_cache_experts
from exo_cli.engine.core.placement.score import keeps_safeguards
from exo_cli.engine.core.placement.speed import COPIED_FRACTION
from exo_cli.engine.core.placement.workloads import AGENT, RequestSize, RequestTime, Workload, choose_workload
from exo_cli.engine.core.protocol.commands import PlaceInstance, ReconfigureInstance, SaveTuning
from exo_cli.engine.core.scheduler.instances import Decision, find_existing_instance
from exo_cli.engine.core.scheduler.marks import Mark, Need, Step
from exo_cli.engine.core.scheduler.model_specs import replacement_command, widen_spec
from exo_cli.engine.core.scheduler.placement_candidates import rank_placements
from exo_cli.engine.core.scheduler.rescheduler import replace_in_place
from exo_cli.engine.core.scheduler.timers import Timers
from exo_cli.engine.core.state import State

TUNED_KEYS = ("processor", "threads", "batch_tokens", "expert_cache", "expert_cpu_percent", "draft")
"""In the order in which they are tried. Each can change which values of the later ones matter."""
MIN_TUNING_RUNS, _MIN_TUNING_GAIN = 3, 1.1
_GPU_BATCH_TOKENS = (512, 1024, 2048, 4096)
_EXPERT_CPU_PERCENTS = (50, 95)
_MAX_DEPTH_SECONDS = 30.0
_N_RACED_PLACEMENTS = 3
ABANDONED_SECONDS = 60.0
"""How long a trial may be idle or failing before its replica returns. `exo bench --tune` leaves it no such pause."""


class RunRates(NamedTuple):
    """The tokens per second of one stream in each run: for a prompt, for new text, and for an edit of a text."""

    prefill: Sequence[float]
    decode: Sequence[float]
    edit: Sequence[float]
    depth_tokens: int = 0
    """The length of the context in which the last two were measured."""

    @property
    def medians(self) -> tuple[float, float, float]:
        return median(self.prefill), median(self.decode), median(self.edit)


@dataclass(frozen=True, slots=True)
class Profile:
    """The mean time that a request would take, according to each run of a trial."""

    seconds: Sequence[float]

    @property
    def median_seconds(self) -> float:
        return median(self.seconds)

    def has_better_median(self, other: Profile) -> bool:
        """Return whether the median run beats that of `other` by a margin."""
        return _MIN_TUNING_GAIN * self.median_seconds <= other.median_seconds

    def is_clearly_faster(self, other: Profile) -> bool:
        """Return whether every run beats every run of `other`, and the median does so by a margin."""
        return max(self.seconds) < min(other.seconds) and self.has_better_median(other)


def choose_depth(instance: Instance, prefill_rate: float) -> int:
    """Return the context at which to time decoding: an agent's, unless that does not fit or is slow to prefill."""
    return min(AGENT.request.cached_tokens, instance.context_tokens // 2, int(prefill_rate * _MAX_DEPTH_SECONDS))


def choose_trial_workload(instance: Instance, *, is_race: bool) -> Workload:
    """Return the requests by which trials compare. A race takes an agent's step, with a history that fits."""
    if not is_race:
        return choose_workload(instance.context_tokens, is_default_context=instance.has_default_context)
    cached_tokens = min(AGENT.request.cached_tokens, instance.context_tokens // 2)
    return AGENT._replace(request=AGENT.request._replace(cached_tokens=cached_tokens))


def predict_seconds(state: State, instance: Instance, workload: Workload) -> float:
    """Return the planner's mean time for a request."""
    return create_speed_model(state, instance).estimate_mean(instance.shards, workload, with_drafts=True).seconds


def estimate_profile(
    state: State, instance: Instance, workload: Workload, rates: RunRates, prompt_tokens: int
) -> Profile:
    """Scale the estimate for a workload by each run, whose prefill test had `prompt_tokens`."""
    model = create_speed_model(state, instance)
    mean = model.estimate_mean(instance.shards, workload)
    one_token = RequestSize(new_tokens=0, output_tokens=1, cached_tokens=rates.depth_tokens)
    predicted = RequestTime(
        model.estimate(instance.shards, RequestSize(new_tokens=prompt_tokens, output_tokens=0)).prefill_seconds,
        model.estimate(instance.shards, one_token).decode_seconds,
    )
    seconds = list[float]()
    for prefill_rate, decode_rate, edit_rate in zip(rates.prefill, rates.decode, rates.edit, strict=True):
        # Part of a typical output is copied from the prompt, as in an edit of a text.
        token_seconds = (1 - COPIED_FRACTION) / decode_rate + COPIED_FRACTION / edit_rate
        seconds.append(mean.scale(RequestTime(prompt_tokens / prefill_rate, token_seconds), predicted).seconds)
    return Profile(seconds)


class Rival(NamedTuple):
    """An instance as it would run on other nodes or another engine, and the most that it would download."""

    instance: Instance
    download_bytes: int


def list_rivals(state: State, instance: Instance) -> list[Rival]:
    """Return those of the planner's best placements that are on other sets of nodes than an instance.

    They have its engine, files and context, and stay within what its owner declared.
    """
    spec = widen_spec(state, instance)
    if instance.is_foreign or spec.layers or not spec.reschedule or instance.placement.force or instance.overcommits:
        return []
    state = without_instances(state, [instance])
    node_ids = tuple(node_id for node_id in spec.nodes if node_id in state.nodes)
    # What was tuned for the present nodes may not suit others.
    fields: dict[str, object] = {key: None for key in TUNED_KEYS if getattr(spec, key) is None}
    fields |= {"nodes": node_ids, "min_nodes": spec.min_nodes, "is_default_context": instance.has_default_context}
    command = copy_with(replacement_command(state, instance), fields)
    current = choose_plan(state, _restrict_to(replacement_command(state, instance), instance.node_ids))
    if not isinstance(current, Plan) or current.missing_bytes:  # It could not return.
        return []
    plans = [plan for plan in rank_placements(state, command) if keeps_safeguards(plan, current)]
    others = (plan for plan in plans[:_N_RACED_PLACEMENTS] if {*plan.node_ids} != {*instance.node_ids})
    return [build_rival(state, instance, plan) for plan in others]


def _restrict_to(command: PlaceInstance, node_ids: Sequence[str]) -> PlaceInstance:
    return copy_with(command, {"nodes": tuple(node_ids), "min_nodes": len(node_ids)})


def build_rival(state: State, instance: Instance, plan: Plan) -> Rival:
    """Return a plan's instance with any options that were saved for its nodes."""
    tuned, _ = apply_tuning(state, _restrict_to(plan.problem.command, plan.node_ids))
    saved_options = {key: getattr(tuned, key) for key in tuned.tuned_keys}
    rival = copy_with(plan.to_instance(instance.instance_id, instance), saved_options)
    download_bytes = plan.download_bytes
    for component in rival.components[1:]:  # The draft model and the adapter.
        card = component.model_card
        missing_fraction = sum(1 - downloaded_fraction(state, node_id, card) for node_id in component.node_ids)
        download_bytes += int(missing_fraction * card.storage_bytes)
    return Rival(rival, download_bytes)


def order_tuned_keys(instance: Instance) -> list[str]:
    """Return `TUNED_KEYS` in the order for an instance. A cache tries the CPU share before it is turned off."""
    keys = list(TUNED_KEYS)
    if instance.has_expert_cache:
        keys.remove("expert_cpu_percent")
        keys.insert(keys.index("expert_cache"), "expert_cpu_percent")
    return keys


def list_trial_values(state: State, instance: Instance, key: str) -> list[object]:
    """Return the other values of an option that may be faster for an instance. None stands for the default."""
    if instance.is_foreign:
        return []
    listers_by_key = {
        "processor": _list_processors,
        "threads": _list_threads,
        "batch_tokens": _list_batches,
        "expert_cache": _list_expert_cache_values,
        "expert_cpu_percent": _list_expert_cpu_percents,
        "draft": _list_drafts,
    }
    return list(listers_by_key[key](state, instance))


def _list_processors(state: State, instance: Instance) -> Iterator[object]:
    """Yield the other processor. Only a GPU that shares the RAM can be slower than the CPU."""
    shard = instance.shards[0]
    if shard.offload and _is_one_node_with_integrated_gpu(state, instance.node_ids):
        yield "cpu" if shard.devices else "gpu"


def _is_one_node_with_integrated_gpu(state: State, node_ids: Collection[str]) -> bool:
    """Return whether there is one node, on which llama.cpp has only integrated GPUs."""
    devices = [device for node_id in node_ids for device in state.nodes[node_id].facts.devices if device.llamacpp_name]
    return len(node_ids) == 1 and bool(devices) and all(device.is_integrated for device in devices)


def _list_threads(state: State, instance: Instance) -> Iterator[object]:
    """Yield the other thread counts to try, with None for the default."""
    if not any(shard.uses_cpu for shard in instance.shards):
        return
    if len(instance.shards) > 1:  # The nodes of a split share one count, so try only the default.
        if instance.threads:
            yield None
        return
    facts = state.nodes[instance.node_ids[0]].facts
    default_count = facts.threads or facts.cores
    current_count = instance.threads or default_count
    counts = (default_count, max(1, default_count // 2), facts.cores, max(1, facts.cores // 2))
    for count in dict.fromkeys(counts):
        if count != current_count:
            yield None if count == default_count else count


def _list_batches(_state: State, instance: Instance) -> Iterator[object]:
    """Yield the other prefill batch sizes to try, with None for the default. Only llama.cpp has this option.

    A CPU keeps its default, since a larger batch gains little, and delays cancellation and other clients.
    """
    if (offload := instance.shards[0].offload) is None:  # The engine is not llama.cpp.
        return
    if instance.batch_tokens:  # A size was chosen, so try the default.
        yield None
    uses_gpu = any(shard.devices for shard in instance.shards)
    if uses_gpu:
        current_size = offload.batch_tokens
        # For a vision model, a smaller batch would shrink images.
        min_size = current_size if instance.model_card.projector_bytes else 0
        max_size = instance.context_tokens // 2
        yield from (size for size in _GPU_BATCH_TOKENS if min_size <= size <= max_size and size != current_size)


def _can_have_expert_cache(instance: Instance) -> bool:
    shard, *other_shards = instance.shards
    layout = instance.model_card.gguf_layout
    if other_shards or layout is None or shard.offload is None:  # Only llama.cpp on a single node has an expert cache.
        return False
    if instance.wants_expert_cache or instance.has_expert_cache:
        return instance.has_expert_cache
    # The CPU has the experts of the first layers, and the GPU has the rest. A cache is possible only if both have some.
    first_gpu_expert_layer = max(shard.offload.cpu_expert_layers, default=-1) + 1
    return can_cache_experts(layout, len(shard.devices), first_gpu_expert_layer)


def _list_expert_cache_values(_state: State, instance: Instance) -> Iterator[bool]:
    """Yield the setting that turns an instance's expert cache on or off, if it can have one."""
    if _can_have_expert_cache(instance):
        yield not instance.has_expert_cache


def _list_expert_cpu_percents(_state: State, instance: Instance) -> Iterator[int | None]:
    """Yield the CPU's other shares of the cache's misses. With one, a cache may win that would lose without."""
    if _can_have_expert_cache(instance) and instance.expert_cache is not False:
        yield from (each for each in (None, *_EXPERT_CPU_PERCENTS) if each != instance.expert_cpu_percent)


def _list_drafts(_state: State, instance: Instance) -> Iterator[object]:
    """Yield the other speculative decoding modes that the model and engine support."""
    card = instance.model_card
    may_use_mtp = engine_profile(instance.engine).memory == "offload" and len(instance.shards) == 1
    for draft in ("none", "lookup", "mtp"):
        if draft == "mtp" and not may_use_mtp:
            continue
        if draft != instance.effective_draft and validate_draft(card, draft, instance.engine) is None:
            yield draft


def drafts_new_text(instance: Instance) -> bool:
    """Return whether a model or head drafts for an instance. Prompt lookup only repeats."""
    return instance.effective_draft == "mtp" or isinstance(instance.draft, ModelCard)


def has_configuration(instance: Instance, wanted: Configuration) -> bool:
    """Return whether an instance has the options, nodes, split and any engine of a configuration."""
    own, other = ([(each.node_id, each.layers, each.share) for each in of.shards] for of in (instance, wanted))
    return TunableOptions.of(instance) == wanted.options and own == other and not _changes_engine(instance, wanted)


def _changes_engine(instance: Instance, wanted: Configuration) -> bool:
    return wanted.choice is not None and wanted.choice.engine != instance.engine


def plan_reconfiguration(state: State, command: ReconfigureInstance) -> Step | Rejection:
    """Begin, change or end a trial. The instance is replaced unless it has the wanted options and shards."""
    if (instance := placement_status(state, command.instance_id).instance) is None:
        return Rejection("not_found", f"instance {command.instance_id!a} not found", "exo runners", ExitCode.NOT_FOUND)
    if command.options is None:
        return _end_trial(state, instance)
    wanted = Configuration(options=command.options, shards=command.shards or instance.shards, choice=command.choice)
    before_trial = None
    if command.is_trial:
        current = Configuration(options=TunableOptions.of(instance), shards=instance.shards)
        before_trial = instance.placement.before_trial or current
        if before_trial.choice is None and _changes_engine(instance, wanted):
            before_trial = copy_with(before_trial, {"choice": EngineChoice.of(instance)})
    return _reconfigure(state, instance, wanted, before_trial)


def _reconfigure(
    state: State, instance: Instance, wanted: Configuration, before_trial: Configuration | None = None
) -> Step | Rejection:
    placement = copy_with(instance.placement, {"is_trial": before_trial is not None, "before_trial": before_trial})
    if has_configuration(instance, wanted):
        amendment = PlacementAdopted(instance_id=instance.instance_id, placement=placement)
        return () if placement == instance.placement else (amendment,)
    if {shard.node_id for shard in wanted.shards} != {*instance.node_ids}:
        placement = copy_with(placement, {"original_shards": None})  # Or a long download would send it back there.
    changes = {**dict(wanted.options), "shards": wanted.shards}
    if wanted.choice and _changes_engine(instance, wanted):
        changes |= dict(wanted.choice)
        learned = {
            "default_context_tokens": wanted.choice.context_tokens,
            "min_context_tokens": 0,
            "original_shards": None,
        }
        placement = copy_with(placement, learned)
    return replace_in_place(state, copy_with(instance, {**changes, "placement": placement}))


def _end_trial(state: State, instance: Instance) -> Step | Rejection:
    """Give a replica what it had before its trial. If its former nodes cannot take it, restore only its options."""
    if (before := instance.placement.before_trial) is None:
        return ()
    step = _reconfigure(state, instance, before)
    if not isinstance(step, Rejection):
        return step
    options = TunableOptions.of(instance) if _changes_engine(instance, before) else before.options
    return _reconfigure(state, instance, Configuration(options=options, shards=instance.shards))


def mark_replicas(state: State, timers: Timers) -> Iterator[Mark]:
    """Mark the trials that have lost a node, or that nobody measures any more."""
    for instance in desired_instances(state):
        if instance.placement.before_trial is None:
            continue
        instance_id = instance.instance_id
        if instance_id not in state.instances:
            yield Mark(Need.TRIAL, instance.placement_id)
            continue
        is_failing = instance_id in state.failures or has_failed_permanently(state, instance)
        if not is_failing and not is_idle(state, instance, timers.busy):
            continue
        if timers.count_seconds("trial", instance_id, state.used_at.get(instance_id)) >= ABANDONED_SECONDS:
            yield Mark(Need.TRIAL, instance.placement_id)


def plan_return(state: State, mark: Mark) -> Step:
    """End a replica's trial, unless it is already being replaced or deleted."""
    instances = [each for each in desired_instances(state) if each.placement_id == mark.placement_id]
    if len(instances) != 1 or instances[0].is_terminating:
        return ()
    step = _end_trial(state, instances[0])
    return () if isinstance(step, Rejection) else step


def decide_save(state: State, command: SaveTuning) -> Decision:
    """Return the event that saves a tuning; none if it is saved."""
    return () if command.tuning in state.tunings else (TuningSaved(tuning=command.tuning),)


def apply_race(state: State, command: PlaceInstance) -> tuple[PlaceInstance, str | None]:
    """If the nodes that a command would get have lost a race, give it the winner's. Return it and a note for the user.

    The winner must have room for as long a context, without more evictions and without a new drawback.
    """
    if command.nodes or command.min_nodes > 1 or command.force:
        return command, None
    saved = _find_tuning(state, command)
    if saved is None or not saved.faster_node_ids:
        return command, None
    moved = copy_with(_restrict_to(command, saved.faster_node_ids), {"tuned_keys": ("nodes", "min_nodes")})
    default_evicted, default_plan = choose_plan_with_evictions(state, command)
    evicted, plan = choose_plan_with_evictions(state, moved)
    if not isinstance(plan, Plan) or not isinstance(default_plan, Plan) or len(evicted) > len(default_evicted):
        return command, None
    if plan.context_tokens < default_plan.context_tokens or not keeps_safeguards(plan, default_plan):
        return command, None
    return moved, f"using {' and '.join(map(state.name_of, plan.node_ids))}, which won in exo bench --tune"


def apply_tuning(state: State, command: PlaceInstance) -> tuple[PlaceInstance, str | None]:
    """Fill a command's unset options with the values that `exo bench --tune` saved for the nodes it would get.

    Return the command, and a note for the user if there are such values. The values are not applied if they would move
    the model to other nodes, or select a speculative decoding method (`draft`) that the model does not support.
    """
    saved = _find_tuning(state, command)
    if saved is None:
        return command, None
    node_ids = set(saved.node_ids)
    options = {key: value for key, value in saved.options if value is not None and getattr(command, key) is None}
    if not _is_one_node_with_integrated_gpu(state, node_ids):
        # `processor` is tuned only on such a node. A saved "cpu" must not leave a newly added discrete GPU idle.
        options.pop("processor", None)
    if not options:
        return command, None
    tuned = copy_with(command, options | {"tuned_keys": (*command.tuned_keys, *options)})
    flags = TunableOptions.model_validate(options).format()
    if draft_problem := validate_draft(tuned.model_card, tuned.draft, tuned.engine):
        return command, f"not using {flags} from exo bench --tune: {draft_problem}"
    if _plan_node_ids(state, tuned) == node_ids:
        return tuned, f"using {flags} from exo bench --tune"
    return command, f"not using {flags} from exo bench --tune, which would not fit on the same nodes now"


def _find_tuning(state: State, command: PlaceInstance) -> Tuning | None:
    """Return the tuning that was saved for a command's model and engine on the nodes that it would get, if any."""
    model_and_engine = command.model_card.model_id, command.engine
    tunings = [tuning for tuning in state.tunings if (tuning.model_id, tuning.engine) == model_and_engine]
    if not tunings or find_existing_instance(state, command):  # An instance that is reused keeps its options.
        return None
    node_ids = _plan_node_ids(state, command)
    return next((tuning for tuning in tunings if set(tuning.node_ids) == node_ids), None)


def _plan_node_ids(state: State, command: PlaceInstance) -> set[str]:
    _, plan = choose_plan_with_evictions(state, command)
    return {*plan.node_ids} if isinstance(plan, Plan) and not plan.missing_bytes else set()
