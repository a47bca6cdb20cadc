"""Engine capabilities and memory overheads for placement.

Overheads are measured peaks of a runner with a tiny model. Model-dependent costs are in `placement.memory`.
"""

from dataclasses import dataclass

from exo_cli.engine.core.models.capabilities import TEXT_ONLY, Capability
from exo_cli.engine.core.topology import NodeFacts

LLAMACPP_CPU, LLAMACPP_GPU = "llamacpp_cpu", "llamacpp_gpu"
"""Entries of `NodeFacts.backends`, after those of MLX. Nodes of version 0.1.0 report neither."""


@dataclass(frozen=True, slots=True)
class EngineProfile:
    """The requirements, capabilities and memory overheads of an engine.

    Attributes:
        backends: A node needs one of these; empty means any node.
        runner_bytes: Memory of a runner without a model.
        vocab_token_bytes: Extra memory on rank 0 per vocabulary token.
        step_bytes: CPU working memory per attention head and context position.
        capabilities: The kinds of request that the engine serves, given a suitable model.
        extra: The package extra that installs an optional engine.
        shards_known_architectures_only: Whether the strategy must list the architecture.
        can_shard: Whether the engine can split a model across nodes.
        is_optional: Whether the engine runs only on nodes that report it.
        n_contexts: Full-length KV caches held, running or cached.
        cpu_kv_element_bytes: Size of a KV cache element on a CPU.
        cpu_overhead_bytes: Fixed extra memory on a CPU.
        gpu_batch_tokens: Prefill batch size for which GPU buffers are allocated.
    """

    backends: tuple[str, ...]
    runner_bytes: int
    vocab_token_bytes: int = 0
    step_bytes: int = 0
    capabilities: tuple[Capability, ...] = TEXT_ONLY
    extra: str | None = None
    shards_known_architectures_only: bool = False
    can_shard: bool = True
    is_optional: bool = False
    n_contexts: int = 1
    cpu_kv_element_bytes: int = 2
    cpu_overhead_bytes: int = 0
    gpu_batch_tokens: int = 0


EMBEDDING_CPU_BATCH_TOKENS = 1024
"""Larger batches are barely faster, and delay other requests for longer."""
MLX_BACKENDS = ("mlx_metal", "mlx_cuda", "mlx_cpu")
ENGINES: dict[str, EngineProfile] = {
    "mlx-diffusion": EngineProfile(
        backends=MLX_BACKENDS,
        runner_bytes=256 << 20,
        vocab_token_bytes=1280,
        capabilities=("image", "image_edit"),
        extra="multimodal",
        can_shard=False,
        is_optional=True,
        cpu_overhead_bytes=256 << 20,
    ),
    "mlx-embedding": EngineProfile(
        backends=MLX_BACKENDS,
        runner_bytes=160 << 20,
        vocab_token_bytes=1280,
        capabilities=("embedding", "rerank"),
        gpu_batch_tokens=4096,
        extra="multimodal",
        can_shard=False,
        is_optional=True,
        cpu_overhead_bytes=95 << 20,
    ),
    "llamacpp": EngineProfile(
        backends=(),
        runner_bytes=62 << 20,
        vocab_token_bytes=640,
        can_shard=False,
        is_optional=True,
        extra="llamacpp",
        n_contexts=3,
        gpu_batch_tokens=512,
    ),
    "mlx": EngineProfile(
        backends=MLX_BACKENDS,
        capabilities=("completion", "vision"),
        runner_bytes=72 << 20,
        vocab_token_bytes=640,
        step_bytes=1280,
        cpu_kv_element_bytes=4,
        cpu_overhead_bytes=95 << 20,
        shards_known_architectures_only=True,
    ),
    "scripted": EngineProfile(backends=(), runner_bytes=40 << 20, capabilities=("completion", "image", "image_edit")),
}


PLUGIN_PROFILE = EngineProfile(backends=(), runner_bytes=72 << 20, can_shard=False, is_optional=True)
"""The profile assumed for plugin engines, which declare only their capabilities."""

AUTO = "auto"
"""Requests automatic selection by `scheduler.instances.select_engine`. Never stored in an instance."""


def engine_name(engine: str) -> str:
    """Strip the argument from an engine spec, `name[:argument]`."""
    return engine.partition(":")[0]


def engine_profile(engine: str) -> EngineProfile:
    """Return the profile for `name[:argument]`. Unknown engines are treated as plugins."""
    return ENGINES.get(engine_name(engine), PLUGIN_PROFILE)


def runs_on(engine: str, node: NodeFacts) -> bool:
    """Return whether a node has the engine and a backend for it."""
    profile = engine_profile(engine)
    is_installed = not profile.is_optional or engine_name(engine) in node.engines
    return is_installed and (not profile.backends or not {*profile.backends}.isdisjoint(node.backends))


def has_gpu(node: NodeFacts) -> bool:
    """Return whether MLX has a GPU backend on a node."""
    return not {"mlx_metal", "mlx_cuda"}.isdisjoint(node.backends)


def runs_on_cpu(engine: str, node: NodeFacts) -> bool:
    """Whether an engine is known to compute on a node's CPU. The Apple silicon build of llama.cpp uses Metal."""
    if engine == "llamacpp":
        return {LLAMACPP_GPU, "mlx_metal"}.isdisjoint(node.backends)
    return next((backend for backend in node.backends if backend in engine_profile(engine).backends), "") == "mlx_cpu"
