"""Turn a shard's plan into llama.cpp settings, and those into `llama-server` arguments. Nothing here does I/O."""

import os
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from exo_cli.engine.core.devices import OffloadPlan
from exo_cli.engine.core.engines import ENGINES
from exo_cli.engine.core.instance import Instance, Shard
from exo_cli.engine.core.models.layout import DraftHead, Pooling
from exo_cli.engine.core.placement.gguf_drafts import (
    LOOKUP_DRAFT_TOKENS,
    count_draft_tokens,
    count_head_batch_tokens,
    find_draft_head,
)
from exo_cli.engine.core.placement.offload import CPU_BATCH_TOKENS, MAX_SLOTS, SPLIT_CPU_BATCH_TOKENS
from exo_cli.engine.inference import EngineError

_LOG_LEVEL_ERROR, _LOG_LEVEL_WARNING, _LOG_LEVEL_TRACE = 1, 2, 4
_MIN_DRAFT_PROBABILITY = 0.6
_ALL_LAYERS = 99_999
_MIB = 1 << 20
_GPU_LOGICAL_BATCH_TOKENS = 2048
_CHECKPOINTS, _MIN_CHECKPOINTS_CONTEXT_TOKENS = 3, 16384
"""Without a plan: checkpoints of sliding-window and recurrent layers per slot, and the context that can hold them."""
_CACHE_TYPES = {None: "f16", 8: "q8_0", 4: "q4_0"}


@dataclass(frozen=True, slots=True)
class ServerSettings:
    """The settings of a llama.cpp server.

    Every server also uses a unified KV cache, and has llama.cpp's automatic fitting to memory turned off.

    Attributes:
        context_tokens: The most tokens of one request.
        gpu_layers: The layer count of each device, in layer order. None lets llama.cpp spread all over all devices.
        maps_file: Whether the weights are memory-mapped rather than read.
        speculates: Whether anything drafts: prompt lookup, a draft model or a head.
        pooling: Set for an embedding or reranking model.
        rpc_endpoints: The RPC servers of the other ranks, as `host:port`.
        remote_layers: The layer count of each of their devices. These layers follow those of `gpu_layers`.
        has_lazy_table: Whether a lookup table must stay on disk, because no RAM is reserved for it.
        is_looped: Whether layers run several times. Prefill must then not copy weights from RAM to a GPU, because
            llama.cpp would keep all the copies until their last pass.
    """

    model_path: Path
    threads: int
    context_tokens: int
    plan: OffloadPlan
    gpu_layers: dict[str, int] | None
    cache_type: str
    maps_file: bool
    speculates: bool
    draft_path: Path | None
    projector_path: Path | None
    rpc_endpoints: tuple[str, ...] = ()
    remote_layers: tuple[int, ...] = ()
    draft_head: DraftHead | None = None
    pooling: Pooling | None = None
    has_lazy_table: bool = False
    is_looped: bool = False
    expert_cpu_percent: int | None = None

    @property
    def file_names(self) -> str:
        """The model and any draft file, for an error that either may have caused."""
        return " with ".join(path.name for path in (self.model_path, self.draft_path) if path)

    @property
    def draft_type(self) -> str | None:
        """llama.cpp's name for the source of drafts besides lookup."""
        if self.draft_head is not None:
            return f"draft-{self.draft_head.kind}"
        return "draft-simple" if self.draft_path else None

    @property
    def speculation_types(self) -> list[str]:
        """llama.cpp's names for all sources of drafts. The plans of 0.7.0 may have a head without lookup."""
        has_lookup = self.plan.defaults_to_lookup or not self.plan.defaults_to_mtp
        lookup = ["ngram-simple"] if has_lookup else []
        return [*lookup, self.draft_type] if self.draft_type else lookup

    @property
    def min_draft_probability(self) -> float:
        """The confidence below which a draft ends. A DSpark head without a confidence output refuses any."""
        return 0.0 if self.draft_type == "draft-dspark" else _MIN_DRAFT_PROBABILITY

    @property
    def device_layers(self) -> dict[str, int]:
        """The layer count of each local device and then each remote one, as llama.cpp must be given them.

        llama.cpp counts the output head as a layer of the last device. So in a split, the head's count goes to the last
        remote device, although `tensor_override` keeps the head itself on rank 0.
        """
        counts = dict(self.gpu_layers or {})
        if not self.remote_layers:
            return counts
        if counts and self.plan.has_gpu_head:
            last_local = list(counts)[-1]
            counts[last_local] -= 1  # The plan counted the head here.
        counts |= {f"RPC{index}": count for index, count in enumerate(self.remote_layers)}
        last_remote = list(counts)[-1]
        counts[last_remote] += 1  # llama.cpp counts it here.
        return counts

    @property
    def is_cpu_only(self) -> bool:
        """Whether this node uses no GPU. If `gpu_layers` is None rather than empty, it uses them all."""
        return self.gpu_layers == {}

    @property
    def first_device(self) -> str | None:
        """The device that holds any draft model and projector."""
        return next(iter(self.gpu_layers or ()), None)

    @property
    def logical_batch_tokens(self) -> int:
        """The value of `--batch-size`: the prompt tokens per server step, during which other streams wait.

        A step normally holds one physical batch. Several local GPUs get a larger step, because they can work on the
        step's batches in a pipeline. A single device would gain nothing, since it runs the same batches either way.
        Nor would a split: a step that samples no token does not wait for the last rank, so its steps already overlap.
        """
        # `gpu_layers` has one entry per local GPU. None means that llama.cpp uses all GPUs, however many there are.
        may_have_several_gpus = self.gpu_layers is None or len(self.gpu_layers) >= 2
        # llama.cpp aborts if it must divide an image or an embedding input among the batches of a step.
        has_indivisible_inputs = bool(self.projector_path or self.pooling)
        if may_have_several_gpus and not has_indivisible_inputs and not self.remote_layers:
            return max(self.plan.batch_tokens, _GPU_LOGICAL_BATCH_TOKENS)
        return self.plan.batch_tokens

    @property
    def has_slow_batches(self) -> bool:
        """Whether a batch takes too long for other clients to wait for several."""
        return self.is_cpu_only and self.plan.batch_tokens > SPLIT_CPU_BATCH_TOKENS

    @property
    def uses_kv_rows(self) -> bool:
        """Whether attention reads each sequence's own rows of the KV cache, instead of masking all the others.

        To read rows, Metal reserves a copy of a layer's whole cache for each slot. Another rank may have Metal too, and
        builds before b12931 give wrong text if its GPU cannot read rows.
        """
        if self.gpu_layers is None or self.remote_layers:  # The server picks the GPUs only on a Mac.
            return False
        return not any(name.startswith("MTL") for name in self.gpu_layers)

    @property
    def tensor_override(self) -> str | None:
        """The value of `--override-tensor`: `regex=device` rules that pin tensors to devices. None if there are none.

        The rules keep the experts of `plan.cpu_expert_layers` in RAM. If the model is split across nodes, the rules
        also keep the output head on this node, so that no logits cross the network.
        """
        expert_layers = "|".join(map(str, self.plan.cpu_expert_layers))
        # This matches names such as `blk.3.ffn_up_exps.weight`. GroveMoE also has "chunk experts", named `chexps`.
        rules = [rf"^blk\.({expert_layers})\.ffn_\w+_(ch)?exps\.=CPU"] if expert_layers else []
        is_split = bool(self.remote_layers)
        if is_split and self.gpu_layers and self.plan.has_gpu_head:
            last_gpu_name = list(self.gpu_layers.keys())[-1]
            rules.append(f"^output={last_gpu_name}")
        elif is_split:
            rules.append(r"^(output|token_embd\.)=CPU")  # With tied embeddings, the head is named `token_embd` too.
        return ",".join(rules) or None


def limit_spinning() -> None:
    """Make llama.cpp's OpenMP threads spin for about 1 ms at a barrier and then sleep, unless the user set a policy.

    By default, a waiting thread spins for many milliseconds. When other models keep the cores busy, that spinning takes
    CPU time from the very threads that have yet to reach the barrier. Using fewer threads is no option, because
    llama.cpp fixes its thread count at load. Spinning for less than 1 ms would slow down a model that runs alone.

    Call this before llama.cpp is started.
    """
    if "OMP_WAIT_POLICY" not in os.environ:
        os.environ.setdefault("GOMP_SPINCOUNT", "50000")
        os.environ.setdefault("KMP_BLOCKTIME", "1ms")


def default_plan(instance: Instance, shard: Shard, *, has_gpu: bool) -> OffloadPlan:
    """Return an offload plan for a shard that an older release of exo placed without a plan.

    The sizes match the memory that those releases reserved for such a shard.
    """
    profile = ENGINES["llamacpp"]
    context_tokens = instance.context_tokens
    context_bytes = instance.model_card.kv_bytes(context_tokens, len(shard.layers), bytes_per_number=2)
    return OffloadPlan(
        cache_tokens=2 * context_tokens,  # Room for two requests that each fill a context.
        n_slots=MAX_SLOTS,
        batch_tokens=profile.gpu_batch_tokens if has_gpu else CPU_BATCH_TOKENS,
        # Idle conversations would slow every step if they stayed in the KV cache, so they move to the prompt cache.
        # Its size is later rounded up to whole MiB, so the extra byte leaves some slack around one full context.
        prompt_cache_bytes=context_bytes + 1,
        n_checkpoints=_CHECKPOINTS if context_tokens >= _MIN_CHECKPOINTS_CONTEXT_TOKENS else 1,
    )


def plan_settings(
    instance: Instance,
    shard: Shard,
    model_path: Path,
    *,
    threads: int = 1,
    draft_path: Path | None = None,
    projector_path: Path | None = None,
    has_gpu: bool = False,
    fits_in_ram: bool = True,
    rpc_endpoints: Sequence[str] = (),
) -> ServerSettings:
    """Return the server settings for `shard`, which must be rank 0 of `instance`.

    If the shard has no offload plan and `has_gpu` is true, llama.cpp spreads the whole model over all GPUs.

    Raises:
        EngineError: A reserved device has no name in llama.cpp.
    """
    plan = shard.offload or default_plan(instance, shard, has_gpu=has_gpu)
    layers_by_gpu = _count_gpu_layers(shard)
    layout = instance.model_card.gguf_layout
    remote_devices = [device for other in instance.shards[1:] for device in list_served_devices(other)]
    remote_layer_counts = tuple(n_layers for _name, n_layers in remote_devices)
    server_picks_gpus = shard.offload is None and has_gpu
    has_cpu_weights = not server_picks_gpus and _leaves_weights_on_cpu(shard, plan)
    is_split = bool(remote_devices)
    return ServerSettings(
        model_path=model_path,
        threads=threads,
        context_tokens=instance.context_tokens,
        plan=plan,
        gpu_layers=None if server_picks_gpus else layers_by_gpu,
        cache_type=_CACHE_TYPES[instance.kv_bits],
        maps_file=_should_map_file(plan, is_split=is_split, has_cpu_weights=has_cpu_weights, fits_in_ram=fits_in_ram),
        speculates=instance.effective_draft != "none",  # This is `instance.draft`, or else the engine's default.
        draft_path=draft_path,
        projector_path=projector_path,
        rpc_endpoints=tuple(rpc_endpoints),
        remote_layers=remote_layer_counts,
        draft_head=find_draft_head(instance.model_card, instance.effective_draft),
        pooling=layout.pooling if layout else None,
        has_lazy_table=layout is not None and layout.lazy_bytes > 0,
        is_looped=layout is not None and layout.is_looped,
        expert_cpu_percent=instance.expert_cpu_percent if plan.expert_cache_bytes else None,
    )


def _leaves_weights_on_cpu(shard: Shard, plan: OffloadPlan) -> bool:
    n_layers_with_head = shard.n_layers + 1  # llama.cpp counts the output head as a layer.
    return sum(_count_gpu_layers(shard).values()) < n_layers_with_head or bool(plan.cpu_expert_layers)


def _should_map_file(plan: OffloadPlan, *, is_split: bool, has_cpu_weights: bool, fits_in_ram: bool) -> bool:
    """Whether llama.cpp should memory-map the model file, as it does by default, rather than read the file."""
    if is_split:  # A mapping would page in the layers of other ranks too.
        return False
    if not has_cpu_weights:
        return True
    # llama.cpp repacks CPU weights into a copy, so with a mapping they would be in RAM twice. Accept that only if
    # weights must be paged in on demand: the plan reserves no RAM for some experts, or the model exceeds the RAM.
    return bool(plan.mapped_bytes) or not fits_in_ram


def _count_gpu_layers(shard: Shard) -> dict[str, int]:
    gpu_layers = dict[str, int]()
    for device in shard.devices:
        if device.llamacpp_name is None:
            raise EngineError(f"llama.cpp cannot use the reserved device {device.device_id}", "no_backend")
        gpu_layers[device.llamacpp_name] = device.n_layers
    return gpu_layers


def list_served_devices(shard: Shard) -> list[tuple[str, int]]:
    """Return the name and layer count of each device that a rank's RPC server offers, in layer order."""
    gpu_layers = _count_gpu_layers(shard)
    n_cpu_layers = len(shard.layers) - sum(gpu_layers.values())
    cpu = [("CPU", n_cpu_layers)] if n_cpu_layers else []
    return [*cpu, *gpu_layers.items()]


def server_arguments(settings: ServerSettings) -> list[str]:
    """Return the arguments of `llama-server`, except its address."""
    plan = settings.plan
    values: dict[str, object] = {  # A flag whose value is None is omitted.
        "--model": settings.model_path,
        "--rpc": ",".join(settings.rpc_endpoints) or None,  # It must precede the options that name devices.
        "--threads": settings.threads,
        "--threads-batch": settings.threads,
        "--fit": "off",
        # With `--flash-attn auto`, a single layer on the CPU can disable flash attention for every layer.
        # The attention scores would then take gigabytes.
        "--flash-attn": "on",
        "--ctx-size": plan.cache_tokens,
        "--parallel": plan.n_slots,
        "--batch-size": settings.logical_batch_tokens,
        "--ubatch-size": plan.batch_tokens,
        "--cache-type-k": settings.cache_type,
        "--cache-type-v": settings.cache_type,
        "--cache-ram": 0,  # exo's own prefix cache replaces the server's.
        "--ctx-checkpoints": plan.n_checkpoints,
        "--checkpoint-min-step": 0,  # Thinning would drop the checkpoint at a long turn's start.
        "--override-tensor": settings.tensor_override,
        "--moe-cache-mib": (plan.expert_cache_bytes // _MIB) or None,
        "--moe-cache-cpu-share": settings.expert_cpu_percent / 100 if settings.expert_cpu_percent else None,
        "--mmproj": settings.projector_path,
        "--pooling": settings.pooling,
        "--log-verbosity": _select_log_level(settings),
        "--log-colors": "off",
        # Prompts arrive rendered. The server would refuse to start if it could not parse the model's template.
        "--chat-template": "chatml",
        **_device_flags(settings),
        **(_speculation_values(settings) if settings.speculates else {}),
    }
    arguments = list[str]()
    for flag, value in values.items():
        if value is not None:
            arguments += [flag, str(value)]
    return arguments + _list_switches(settings)


def _list_switches(settings: ServerSettings) -> list[str]:
    # --special emits special tokens as text for the output parser.
    switches = ["--kv-unified", "--special", "--no-jinja", "--no-warmup", "--no-slots", "--no-ui", "--offline"]
    if settings.has_lazy_table:
        switches += ["--lazy-mode", "on"]  # With an integrated GPU, the default would load the table.
    if not settings.maps_file:
        switches += ["--load-mode", "none"]
    if settings.gpu_layers:
        switches.append("--log-prefix")
    if settings.is_looped:
        switches.append("--no-op-offload")
    if settings.pooling:
        switches.append("--embeddings")
    if settings.plan.mapped_bytes:
        switches.append("--no-repack")  # Repacking would copy the mapped experts into RAM.
    if settings.projector_path and settings.is_cpu_only:
        switches.append("--no-mmproj-offload")
    return switches


def _select_log_level(settings: ServerSettings) -> int:
    """Return the lowest level at which the server reports its buffers on GPUs, or that it turned speculation off."""
    if settings.gpu_layers:
        return _LOG_LEVEL_TRACE
    return _LOG_LEVEL_WARNING if settings.speculates else _LOG_LEVEL_ERROR


def _device_flags(settings: ServerSettings) -> dict[str, object]:
    """Return the flags that put the layers on devices. The caller omits a flag whose value is None."""
    server_picks_devices = settings.gpu_layers is None
    if server_picks_devices:
        return {"--gpu-layers": _ALL_LAYERS}
    device_layers = settings.device_layers  # The layer counts in `gpu_layers`, then those of other nodes' devices.
    return {
        "--device": ",".join(device_layers) or "none",
        "--gpu-layers": sum(device_layers.values()),
        "--split-mode": "layer",
        "--tensor-split": ",".join(map(str, device_layers.values())) if len(device_layers) > 1 else None,
    }


def _speculation_values(settings: ServerSettings) -> dict[str, object]:
    """Return the flags for prompt lookup and any draft model or head. Drafts need a long match or high confidence."""
    values: dict[str, object] = {
        "--spec-type": ",".join(settings.speculation_types),
        "--spec-ngram-simple-size-n": LOOKUP_DRAFT_TOKENS,
        "--spec-ngram-simple-size-m": LOOKUP_DRAFT_TOKENS,
    }
    if settings.draft_type is None:
        return values
    draft_device = settings.first_device or "none"  # llama.cpp's name for the CPU alone
    server_picks_devices = settings.gpu_layers is None
    return values | {
        "--spec-draft-model": settings.draft_path,
        "--spec-draft-n-max": count_draft_tokens(settings.draft_head),
        "--spec-draft-n-ubatch": count_head_batch_tokens(settings.draft_head, settings.plan.batch_tokens),
        "--spec-draft-p-min": settings.min_draft_probability,
        "--spec-draft-threads": settings.threads,
        "--spec-draft-threads-batch": settings.threads,
        "--spec-draft-device": None if server_picks_devices else draft_device,
        "--spec-draft-ngl": 0 if settings.is_cpu_only else _ALL_LAYERS,
    }
