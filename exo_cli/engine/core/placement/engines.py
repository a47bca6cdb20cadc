"""Engine capabilities and memory overheads for placement.

Overheads are measured peaks of a runner with a tiny model. Model-dependent costs are in `placement.memory`.
"""

from dataclasses import dataclass

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.devices import Device
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.models.capabilities import TEXT_ONLY, Capability
from exo_cli.engine.core.topology import NodeFacts

LLAMACPP_CPU, LLAMACPP_GPU = "llamacpp_cpu", "llamacpp_gpu"
"""Entries of `NodeFacts.backends`, after those of MLX. Logs of format 1 have neither."""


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
        stand_in_card: The card of every model on an engine that reads no model files.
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
    stand_in_card: ModelCard | None = None


EMBEDDING_CPU_BATCH_TOKENS = 1024
"""Larger batches are barely faster, and delay other requests for longer."""
MLX_BACKENDS = ("mlx_metal", "mlx_cuda", "mlx_cpu")
_SCRIPTED_CARD = ModelCard(
    model_id="scripted", n_layers=4, hidden_size=64, n_heads=4, n_kv_heads=4, head_dim=16, vocab_size=256,
    storage_bytes=1 << 20, embedding_bytes=1 << 16, context_length=8192, family="scripted", source="scripted",
)  # fmt: skip
ADOPTED = "adopted"
_ADOPTED_CARD = ModelCard(
    model_id=ADOPTED, n_layers=1, hidden_size=1, n_heads=1, n_kv_heads=1, head_dim=1, vocab_size=1,
    storage_bytes=0, embedding_bytes=0, context_length=1, family="unknown", source=ADOPTED,
)  # fmt: skip
ENGINES: dict[str, EngineProfile] = {
    ADOPTED: EngineProfile(backends=(), runner_bytes=0, n_contexts=0, can_shard=False, stand_in_card=_ADOPTED_CARD),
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
        capabilities=("completion", "vision", "embedding", "rerank"),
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
    "scripted": EngineProfile(
        backends=(),
        runner_bytes=40 << 20,
        capabilities=("completion", "image", "image_edit"),
        stand_in_card=_SCRIPTED_CARD,
    ),
}


PLUGIN_PROFILE = EngineProfile(backends=(), runner_bytes=72 << 20, can_shard=False, is_optional=True)
"""The profile assumed for plugin engines, which declare only their capabilities."""

AUTO = "auto"
"""Requests automatic selection by `scheduler.placement_request`. Never stored in an instance."""


def engine_name(engine: str) -> str:
    """Strip the argument from an engine spec, `name[:argument]`."""
    return engine.partition(":")[0]


def engine_profile(engine: str) -> EngineProfile:
    """Return the profile for `name[:argument]`. Unknown engines are treated as plugins."""
    return ENGINES.get(engine_name(engine), PLUGIN_PROFILE)


def reads_model_files(engine: str) -> bool:
    """Return whether an engine needs a model's files, and is limited to what that model can do."""
    return engine_profile(engine).stand_in_card is None


def install_hint(extra: str) -> str:
    """Return the generic hint to install an extra, which the client adapts to its installation."""
    return llamacpp_install_hint() if extra == "llamacpp" else f"pip install 'exo-cli[{extra}]'"


def llamacpp_install_hint(machines: str = "", options: str = "") -> str:
    """Return the hint to install llama.cpp's official build, on the named machines or on the user's own."""
    where = f"on {machines}, " if machines else ""
    return Hint(f"exo engine install {options}".strip(), f"{where}then restart the node")


def runs_on(engine: str, node: NodeFacts) -> bool:
    """Return whether a node has the engine and a backend for it."""
    profile = engine_profile(engine)
    is_installed = not profile.is_optional or engine_name(engine) in node.engines
    return is_installed and (not profile.backends or not {*profile.backends}.isdisjoint(node.backends))


def has_gpu(node: NodeFacts) -> bool:
    """Return whether MLX has a GPU backend on a node."""
    return not {"mlx_metal", "mlx_cuda"}.isdisjoint(node.backends)


def runs_on_cpu(engine: str, node: NodeFacts) -> bool:
    """Return whether an engine is known to compute on a node's CPU."""
    if engine == "llamacpp":
        is_apple_silicon = "mlx_metal" in node.backends  # On Apple silicon, llama.cpp is built to use the GPU.
        return not is_apple_silicon and LLAMACPP_GPU not in node.backends
    # A node lists its backends in order of preference, and an engine uses the first one that it supports.
    engine_backends = engine_profile(engine).backends
    first_backend = next((backend for backend in node.backends if backend in engine_backends), None)
    return first_backend == "mlx_cpu"


def is_offloaded(engine: str, card: ModelCard) -> bool:
    """Return whether a shard may span GPUs and RAM. Cards from before format 5 lack the layout for that."""
    return engine == "llamacpp" and card.gguf_layout is not None


def default_device(engine: str, node: NodeFacts) -> Device | None:
    """Return the GPU on which an engine would put a whole shard on a node, or None if the shard stays in RAM.

    Without a plan of which layers to offload, llama.cpp uses only Metal: no other GPU is known to hold the shard.
    """
    if engine == "llamacpp":
        return next((device for device in node.devices if device.llamacpp_name and device.backend == "metal"), None)
    uses_mlx = bool(engine_profile(engine).backends)
    if not uses_mlx:
        return None
    return next((device for device in node.devices if device.runs_mlx), None)
