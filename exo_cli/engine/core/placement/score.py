"""The score: the ordered criteria that pick one of the candidates, whatever their engines and formats.

Each criterion keeps the best of the candidates that the earlier ones kept. Users find them in
docs/concepts/placement.md.

A format is one published version of a model's weights, such as a GGUF file. A stored format is already downloaded.
A split is a plan on several nodes. `is_auto` means `--strategy auto`, which lets speed choose the strategy.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from exo_cli.engine.core.engines import MLX, engine_profile
from exo_cli.engine.core.placement.capability_match import has_multimodal
from exo_cli.engine.core.placement.common_scale import MIN_SPEED_RATIO, compare_times
from exo_cli.engine.core.placement.disk import downloaded_fraction
from exo_cli.engine.core.placement.engines import runs_on_cpu
from exo_cli.engine.core.placement.impairments import list_impairments
from exo_cli.engine.core.placement.plan import Plan, compare_plans
from exo_cli.engine.core.placement.proposers.contract import CONTEXT_DEFAULT
from exo_cli.engine.core.placement.replicas import Sharing
from exo_cli.engine.core.placement.workloads import AGENT_CONTEXT_TOKENS

LARGE_DOWNLOAD_BYTES = 1 << 30
TIME_TOLERANCE = 1.05
"""Plans this close to the fastest are as good, so a machine that joins slows a request by at most this factor."""
MIN_SPLIT_GAIN = 1.1
"""What a split must gain over fewer nodes, and a tensor split over a pipeline."""
_MAX_GPU_SLOWDOWN, _MIN_GPU_RATIO = 2, 0.9
_MIN_USEFUL_TOKENS = 2048


class Candidate(NamedTuple):
    """A plan, with what only the node that took the request knows about its format.

    Attributes:
        is_placed: Whether a replica already runs in this format and on this engine.
        is_stored: Whether the format is already downloaded.
        is_lossy: Whether the engine would requantize some weights, or ignore the image encoder.
        is_unproven: Whether the engine's CPU kernels are not known to match llama.cpp's speed on some kind of layer.
    """

    plan: Plan
    is_placed: bool = False
    is_stored: bool = False
    is_lossy: bool = False
    is_unproven: bool = False


_Selector = Callable[[Sequence[Candidate]], list[Candidate]]


class Criterion(NamedTuple):
    """`select` returns the candidates that remain, and `reason` says of any other why it lost."""

    reason: str
    select: _Selector


def _least(key: Callable[[Candidate], Any]) -> _Selector:
    """Return a selector of the candidates with the smallest key."""

    def select(candidates: Sequence[Candidate]) -> list[Candidate]:
        keys = [key(candidate) for candidate in candidates]
        best = min(keys)
        return [candidate for candidate, value in zip(candidates, keys, strict=True) if value == best]

    return select


def _on_same_nodes(select: _Selector) -> _Selector:
    """Return a selector that chooses only among plans on the same nodes, which leaves the choice of nodes to time."""

    def select_in_groups(candidates: Sequence[Candidate]) -> list[Candidate]:
        groups = dict[frozenset[str], list[Candidate]]()
        for candidate in candidates:
            groups.setdefault(frozenset(candidate.plan.node_ids), []).append(candidate)
        kept = {id(candidate) for group in groups.values() for candidate in (select(group) if group[1:] else group)}
        return [candidate for candidate in candidates if id(candidate) in kept]

    return select_in_groups


def _has_tiny_context(candidate: Candidate) -> bool:
    return candidate.plan.context_tokens < min(_MIN_USEFUL_TOKENS, candidate.plan.problem.card.context_length)


def _loses_image_input(candidate: Candidate) -> bool:
    """Return whether rank 0 lacks the multimodal extra that a vision model needs, although another node has it."""
    plan = candidate.plan
    problem = plan.problem
    if problem.card.source == "gguf" or not problem.card.supports("vision"):
        return False
    multimodal_ids = [node_id for node_id in problem.node_ids if has_multimodal(problem.state.nodes[node_id].facts)]
    return bool(multimodal_ids) and plan.node_ids[0] not in multimodal_ids


def _lacks_disk(candidate: Candidate) -> bool:
    return bool(candidate.plan.shards_without_disk) and not candidate.is_stored


def _count_impairments(candidate: Candidate) -> int:
    return len(list_impairments(candidate.plan.problem.state, candidate.plan.node_ids))


def _measure_sharing(candidate: Candidate) -> Sharing:
    return candidate.plan.problem.measure_sharing(candidate.plan.node_ids)


def _delays_recovery(candidate: Candidate) -> bool:
    return bool(candidate.plan.problem.scope.former) and candidate.plan.download_bytes > LARGE_DOWNLOAD_BYTES


def _measure_change(candidate: Candidate) -> tuple[float, bool]:
    """Return a sort key that favors the plans that change least about the instances that they replace, if any."""
    plan = candidate.plan
    old_shard_lists = plan.problem.scope.former  # One list of shards for each instance that the plan replaces.
    if not old_shard_lists:
        return 0, False
    layout = [(shard.node_id, shard.layers, shard.share) for shard in plan.shards]
    old_layouts = ([(shard.node_id, shard.layers, shard.share) for shard in shards] for shards in old_shard_lists)
    is_new_layout = layout not in old_layouts
    return plan.download_fraction, is_new_layout


def _create_time_key(candidates: Sequence[Candidate]) -> Callable[[Candidate], float]:
    """Return a function that gives a candidate's seconds per request, for comparison with the other candidates."""
    plans = [candidate.plan for candidate in candidates]
    seconds = dict(zip(map(id, plans), compare_plans(plans), strict=True))
    return lambda candidate: seconds[id(candidate.plan)]


def _select_relying_on_gpus(candidates: Sequence[Candidate]) -> list[Candidate]:
    """Drop the plans that run mostly on CPUs, provided that some GPU plan is faster than those on other nodes."""
    gpu_candidates = [candidate for candidate in candidates if candidate.plan.relies_on_gpus]
    cpu_candidates = [candidate for candidate in candidates if not candidate.plan.relies_on_gpus]
    estimate_seconds = _create_time_key(candidates)
    for candidate in gpu_candidates:
        rivals = (cpu for cpu in cpu_candidates if {*cpu.plan.node_ids} != {*candidate.plan.node_ids})
        if all(estimate_seconds(candidate) < estimate_seconds(rival) for rival in rivals):
            return gpu_candidates
    return list(candidates)


def _select_long_contexts(candidates: Sequence[Candidate]) -> list[Candidate]:
    """Keep the plans with the longest context, counting only up to `CONTEXT_DEFAULT` tokens."""

    def useful_tokens(candidate: Candidate) -> int:
        return min(candidate.plan.context_tokens, CONTEXT_DEFAULT)

    longest = max(map(useful_tokens, candidates))
    longest_stored = max((useful_tokens(candidate) for candidate in candidates if candidate.is_stored), default=0)
    # Unless a download at least doubles the context, settle for the longest context of an already downloaded format.
    is_worth_downloading = longest >= 2 * longest_stored
    min_tokens = longest if is_worth_downloading else longest_stored
    return [candidate for candidate in candidates if useful_tokens(candidate) >= min_tokens]


def _select_agent_contexts(candidates: Sequence[Candidate]) -> list[Candidate]:
    """Drop the plans with less of an agent's context than another node has room for on its GPUs.

    `extend_context` moves a plan of one engine for the same reason. A downloaded format yields only to another.
    """
    rivals = [each for each in candidates if each.plan.gpu_fraction == 1 and len(each.plan.shards) == 1]

    def is_outdone(candidate: Candidate) -> bool:
        return any(
            candidate.plan.context_tokens < min(rival.plan.context_tokens, AGENT_CONTEXT_TOKENS)
            for rival in rivals
            if rival.plan.node_ids != candidate.plan.node_ids and (rival.is_stored or not candidate.is_stored)
        )

    return [candidate for candidate in candidates if not is_outdone(candidate)]


def _select_wholly_on_gpus(candidates: Sequence[Candidate]) -> list[Candidate]:
    """Keep only the plans that are wholly on GPUs, unless all of them are far slower than the fastest plan.

    They get this margin because the speed model is least certain about a model that a GPU and a CPU share.
    """
    on_gpus = [candidate for candidate in candidates if candidate.plan.gpu_fraction == 1]
    if not on_gpus:
        return list(candidates)
    estimate_seconds = _create_time_key(candidates)
    if min(map(estimate_seconds, on_gpus)) <= _MAX_GPU_SLOWDOWN * min(map(estimate_seconds, candidates)):
        return on_gpus
    return list(candidates)


def _select_fast(candidates: Sequence[Candidate]) -> list[Candidate]:
    """Keep the candidates that are not clearly slower than the fastest.

    A slower plan is also kept if it uses the same hardware as a fast plan. Such plans differ mostly in the size of
    their weights, and those sizes are only estimates.
    """
    estimate_seconds = _create_time_key(candidates)
    max_seconds = MIN_SPEED_RATIO * min(map(estimate_seconds, candidates))
    fast = [candidate for candidate in candidates if estimate_seconds(candidate) <= max_seconds]
    fast_hardware = {_identify_hardware(candidate.plan) for candidate in fast}
    return [candidate for candidate in candidates if _identify_hardware(candidate.plan) in fast_hardware]


def _identify_hardware(plan: Plan) -> tuple[frozenset[tuple[str, ...]], float]:
    ranks = ((shard.node_id, *(device.device_id for device in shard.devices)) for shard in plan.shards)
    return frozenset(ranks), plan.gpu_fraction


def _is_subset(candidate: Candidate, other: Candidate) -> bool:
    return {*candidate.plan.node_ids} < {*other.plan.node_ids}


def _create_speed_test(candidates: Sequence[Candidate]) -> Callable[[Candidate, Candidate], bool]:
    """Return a test of whether one of the candidates is enough faster than a simpler one to be preferred.

    A whole request or the decoding of new text must gain `MIN_SPLIT_GAIN`, or `MIN_SPEED_RATIO` if there is more to
    download. Neither may lose more than `MIN_SPLIT_GAIN`.
    """
    estimate_seconds = _create_time_key(candidates)

    def is_faster(candidate: Candidate, simpler: Candidate) -> bool:
        request_gain = estimate_seconds(simpler) / estimate_seconds(candidate)
        if MIN_SPLIT_GAIN * request_gain < 1:
            return False
        plain_time, simpler_time = compare_times([candidate.plan.plain_prediction, simpler.plan.plain_prediction])
        decode_gain = simpler_time.decode_seconds / plain_time.decode_seconds
        if MIN_SPLIT_GAIN * decode_gain < 1:
            return False
        min_gain = MIN_SPEED_RATIO if _downloads_more(candidate, simpler) else MIN_SPLIT_GAIN
        return max(request_gain, decode_gain) >= min_gain

    return is_faster


def _downloads_more(candidate: Candidate, other: Candidate) -> bool:
    needs_other_format = other.is_stored and not candidate.is_stored
    return needs_other_format or candidate.plan.download_fraction > other.plan.download_fraction


def _drop_needless_splits(candidates: Sequence[Candidate]) -> list[Candidate]:
    """Keep a split only if it is faster, and has more on GPUs, than each plan on some of its nodes.

    With `--strategy auto`, speed alone can justify more nodes.
    """
    estimate_seconds = _create_time_key(candidates)
    is_faster = _create_speed_test(candidates)

    def beats(split: Candidate, smaller: Candidate) -> bool:
        if split.plan.may_win_on_speed and is_faster(split, smaller):
            return True
        has_more_on_gpus = split.plan.gpu_fraction > smaller.plan.gpu_fraction
        return has_more_on_gpus and MIN_SPLIT_GAIN * estimate_seconds(split) < estimate_seconds(smaller)

    return [each for each in candidates if all(beats(each, other) for other in candidates if _is_subset(other, each))]


def _drop_subsets(candidates: Sequence[Candidate]) -> list[Candidate]:
    return [each for each in candidates if not any(_is_subset(each, other) for other in candidates)]


def _drop_needless_tensor_splits(candidates: Sequence[Candidate]) -> list[Candidate]:
    """Keep a tensor split only if it is faster than each plan of another strategy."""
    others = [candidate for candidate in candidates if not candidate.plan.shares]
    is_faster = _create_speed_test(candidates)
    return [each for each in candidates if not each.plan.shares or all(is_faster(each, other) for other in others)]


def _list_requested_positions(candidate: Candidate) -> list[int]:
    """Return a sort key that favors the fewest of the requested nodes, and then the first."""
    problem = candidate.plan.problem
    if not problem.command.nodes:
        return []
    return [len(candidate.plan.shards), *sorted(map(problem.command.nodes.index, candidate.plan.node_ids))]


def _download_sort_key(candidate: Candidate) -> tuple[bool, float]:
    """Return a sort key that puts stored formats first, and then the plans whose nodes have more of the files."""
    plan = candidate.plan
    fractions = (
        downloaded_fraction(plan.problem.state, shard.node_id, plan.problem.card) for shard in plan.file_shards
    )
    return not candidate.is_stored, -sum(fractions)


def _has_unwanted_conversion(candidate: Candidate) -> bool:
    """Return whether a plan makes MLX convert a GGUF file when it would be better to run the file on llama.cpp."""
    plan = candidate.plan
    is_gguf_on_mlx = engine_profile(plan.problem.command.engine).converts_gguf and plan.problem.card.source == "gguf"
    if not is_gguf_on_mlx:
        return False
    if candidate.is_lossy:  # MLX would requantize some weights, or ignore the image encoder.
        return True
    if len(plan.shards) > 1:
        return False  # In a split, converting pays off: MLX overlaps the stages, and each rank reads only its weights.
    return not reads_gguf_natively(plan)  # If MLX's kernels can read the GGUF weights directly, nothing is converted.


def _is_unproven_on_cpus(candidate: Candidate) -> bool:
    return candidate.is_unproven and not candidate.plan.uses_gpu


def reads_gguf_natively(plan: Plan) -> bool:
    """Return whether MLX's CPU kernels would take a GGUF file's blocks as they are, on every rank of a plan."""
    nodes = [plan.problem.state.nodes[node_id].facts for node_id in plan.node_ids]
    return not plan.shares and all(facts.gguf_kernels and runs_on_cpu(MLX, facts) for facts in nodes)


def _select_nearly_fastest(candidates: Sequence[Candidate]) -> list[Candidate]:
    """Keep the plans on those nodes where some plan is within `TIME_TOLERANCE` of the fastest."""
    estimate_seconds = _create_time_key(candidates)
    max_seconds = TIME_TOLERANCE * min(map(estimate_seconds, candidates))
    node_sets = [{*each.plan.node_ids} for each in candidates if estimate_seconds(each) <= max_seconds]
    return [candidate for candidate in candidates if {*candidate.plan.node_ids} in node_sets]


def _select_fastest_layouts(candidates: Sequence[Candidate]) -> list[Candidate]:
    """Choose among the ways to use the same nodes. If the user has listed those, their order decides."""
    problem = candidates[0].plan.problem
    estimate_seconds = _create_time_key(candidates)
    max_seconds = TIME_TOLERANCE * min(map(estimate_seconds, candidates))
    return [each for each in candidates if problem.command.nodes or estimate_seconds(each) <= max_seconds]


def _list_positions(candidate: Candidate) -> list[int]:
    return sorted(map(candidate.plan.problem.positions.__getitem__, candidate.plan.node_ids))


_SAFEGUARDS = (
    Criterion("cannot read images", _least(_loses_image_input)),
    Criterion("does not fit on disk", _least(_lacks_disk)),
    Criterion("needs a large download", _least(_delays_recovery)),
    Criterion("uses an impaired node or link", _least(_count_impairments)),
    Criterion("shares a host with a replica", _least(_measure_sharing)),
)
CRITERIA = (
    Criterion("does not fit in memory", _least(lambda each: each.plan.missing_bytes)),
    Criterion("differs from the placed replicas", _least(lambda each: not each.is_placed)),
    Criterion("reads experts from disk", _least(lambda each: each.plan.mapped_bytes)),
    Criterion("has too short a context", _least(_has_tiny_context)),
    *_SAFEGUARDS,
    Criterion("runs mostly on CPUs", _select_relying_on_gpus),
    Criterion("has a shorter context", _select_long_contexts),
    Criterion("has a shorter context", _select_agent_contexts),
    Criterion("runs partly on CPUs", _on_same_nodes(_select_wholly_on_gpus)),
    Criterion("changes more of the former layout", _least(_measure_change)),
    Criterion("uses more nodes for little gain", _drop_needless_splits),
    Criterion("is slower than a split", _drop_subsets),
    Criterion("comes later in --nodes", _least(_list_requested_positions)),
    Criterion("gains too little over a pipeline", _drop_needless_tensor_splits),
    Criterion("is slower than a tensor split", _least(lambda each: not each.plan.shares)),
    Criterion("is slower", _select_fast),
    Criterion("uses no GPU", _on_same_nodes(_least(lambda each: not each.plan.uses_gpu))),
    Criterion("has more to download", _least(_download_sort_key)),
    Criterion("converts the weights", _on_same_nodes(_least(_has_unwanted_conversion))),
    Criterion("may be slower on these layers", _on_same_nodes(_least(_is_unproven_on_cpus))),
    Criterion("is slower", _select_nearly_fastest),
    Criterion("uses more nodes for little gain", _least(lambda each: len(each.plan.shards))),
    Criterion(
        "is no better than mlx", _least(lambda each: not engine_profile(each.plan.problem.command.engine).is_default)
    ),
    Criterion("is no better on these nodes", _least(_list_positions)),
    Criterion("is slightly slower", _select_fastest_layouts),
)


def choose_best(candidates: Sequence[Candidate]) -> Candidate:
    """Return the winner. Of candidates that no criterion tells apart, the first wins."""
    for criterion in CRITERIA:
        if len(candidates) > 1:
            candidates = criterion.select(candidates)
    return candidates[0]


def explain_loss(loser: Candidate, winner: Candidate) -> str:
    """Return the first criterion by which a candidate is worse than the winner."""
    for criterion in CRITERIA:
        kept = criterion.select([winner, loser])
        if not any(candidate is loser for candidate in kept):
            return criterion.reason
        if not any(candidate is winner for candidate in kept):  # It won only beside other candidates.
            break
    return "is no better"


def keeps_safeguards(plan: Plan, baseline: Plan) -> bool:
    """Return whether a plan fits, and is no worse than `baseline` by any criterion in `_SAFEGUARDS`."""
    candidate = Candidate(plan)
    if plan.missing_bytes:
        return False
    for criterion in _SAFEGUARDS:
        kept = criterion.select([Candidate(baseline), candidate])
        if not any(each is candidate for each in kept):
            return False
    return True


def is_nearly_as_good(plan: Plan, baseline: Plan) -> bool:
    """Return whether a plan fits, with nearly as much on GPUs as `baseline` and at least half its useful context."""
    keeps_context = 2 * plan.context_tokens >= min(baseline.context_tokens, CONTEXT_DEFAULT)
    return not plan.missing_bytes and keeps_context and plan.gpu_fraction >= _MIN_GPU_RATIO * baseline.gpu_fraction
