"""The built-in engines, and the profile of any engine. No other logic in the core depends on an engine's name.

Overheads are measured peaks of a runner with a tiny model. Model-dependent costs are in `placement.memory`.
"""

from collections.abc import Iterable
from functools import lru_cache
from typing import Literal, get_args

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.devices import Backend
from exo_cli.engine.core.engine_descriptor import EngineDescriptor, WeightFormat
from exo_cli.engine.core.fair_share import MLX_SLOTS
from exo_cli.engine.core.hosting import HostedServer
from exo_cli.engine.core.models.capabilities import TEXT_ONLY, Capability
from exo_cli.engine.core.placement_options import Transport
from exo_cli.engine.core.topology import NodeFacts


class EngineProfile(EngineDescriptor):
    """A descriptor, with what exo knows only about its own engines. A plugin has the defaults.

    Attributes:
        backends: The backends of MLX, of which a node needs one. Empty for an engine that is not built on it.
        architectures: Which of exo's records say what models it implements, and what those cost.
        capabilities: The kinds of request that the engine serves, given a suitable model.
        extra: The package extra that installs an optional engine.
        needs_download: Whether `exo engine install` installs it instead.
        is_optional: Whether the engine runs only on nodes that report it.
        is_default: Whether it wins a tie with another engine, and goes without saying.
        transports: How the ranks of a split can exchange activations.
        default_draft: What drafts without `--draft`, unless an offload plan says.
        n_slots: The most requests that run at once, unless an offload plan or a server says.
        renders_own_prompts: Whether exo has no say in how a conversation becomes a prompt.
        has_prefix_cache: Whether it has one that can borrow spare memory and move to another replica.
        has_speed_model: Whether exo can measure, predict and tune its speed.
        vocab_token_bytes: Extra memory on rank 0 per vocabulary token.
        step_bytes: CPU working memory per attention head and context position.
        n_contexts: Full-length KV caches held, running or cached.
        cpu_kv_element_bytes: Size of a KV cache element on a CPU.
        cpu_overhead_bytes: Fixed extra memory on a CPU.
        gpu_batch_tokens: Prefill batch size for which GPU buffers are allocated.
        stand_in_card: The card of every model on an engine that reads no model files.
    """

    backends: tuple[str, ...] = ()
    architectures: Literal["decoder", "embedding", "diffusion"] | None = None
    capabilities: tuple[Capability, ...] = TEXT_ONLY
    extra: str | None = None
    needs_download: bool = False
    is_optional: bool = True
    is_default: bool = False
    transports: tuple[Transport, ...] = ("tcp",)
    default_draft: Literal["lookup", "none"] = "none"
    n_slots: int = 1
    renders_own_prompts: bool = True
    has_prefix_cache: bool = False
    has_speed_model: bool = False
    vocab_token_bytes: int = 0
    step_bytes: int = 0
    n_contexts: int = 1
    cpu_kv_element_bytes: int = 2
    cpu_overhead_bytes: int = 0
    gpu_batch_tokens: int = 0
    stand_in_card: ModelCard | None = None

    @property
    def needs_gguf(self) -> bool:
        """Whether it reads no other format."""
        return self.formats == ("gguf",)

    @property
    def converts_gguf(self) -> bool:
        """Whether it loads a GGUF file into a model of its own, which changes the sizes and may lose precision."""
        return self.architectures is not None and "gguf" in self.formats


ADOPTED, HOSTED, LLAMACPP, MLX = "adopted", "hosted", "llamacpp", "mlx"
"""For defaults, hints and the costs of one program. To decide something about an engine, ask its profile."""
MLX_BACKENDS = ("mlx_metal", "mlx_cuda", "mlx_cpu")
_SCRIPTED_CARD = ModelCard(
    model_id="scripted", n_layers=4, hidden_size=64, n_heads=4, n_kv_heads=4, head_dim=16, vocab_size=256,
    storage_bytes=1 << 20, embedding_bytes=1 << 16, context_length=8192, family="scripted", source="scripted",
)  # fmt: skip
ADOPTED_CARD = ModelCard(
    model_id=ADOPTED, n_layers=1, hidden_size=1, n_heads=1, n_kv_heads=1, head_dim=1, vocab_size=1,
    storage_bytes=0, embedding_bytes=0, context_length=1, family="unknown", source=ADOPTED,
)  # fmt: skip
ENGINES: dict[str, EngineProfile] = {
    ADOPTED: EngineProfile(formats=(), memory="none", runner_bytes=0, is_optional=False, stand_in_card=ADOPTED_CARD),
    HOSTED: EngineProfile(formats=(), memory="budget", is_optional=False, stand_in_card=ADOPTED_CARD),
    "mlx-diffusion": EngineProfile(
        formats=("safetensors",),
        devices=("metal", "cuda", "cpu"),
        runner_bytes=256 << 20,
        backends=MLX_BACKENDS,
        architectures="diffusion",
        capabilities=("image", "image_edit"),
        extra="multimodal",
        vocab_token_bytes=1280,
        cpu_overhead_bytes=256 << 20,
    ),
    "mlx-embedding": EngineProfile(
        formats=("safetensors",),
        devices=("metal", "cuda", "cpu"),
        runner_bytes=160 << 20,
        backends=MLX_BACKENDS,
        architectures="embedding",
        capabilities=("embedding", "rerank"),
        extra="multimodal",
        vocab_token_bytes=1280,
        cpu_overhead_bytes=95 << 20,
        gpu_batch_tokens=4096,
    ),
    MLX: EngineProfile(
        formats=("safetensors", "gguf"),
        devices=("metal", "cuda", "cpu"),
        options=("kv_bits", "draft", "adapter"),
        splitting="ring",
        can_resume=True,
        runner_bytes=72 << 20,
        backends=MLX_BACKENDS,
        architectures="decoder",
        capabilities=("completion", "vision"),
        is_optional=False,
        is_default=True,
        transports=("tls", "tcp", "rdma"),
        default_draft="lookup",
        n_slots=MLX_SLOTS,
        renders_own_prompts=False,
        has_prefix_cache=True,
        has_speed_model=True,
        vocab_token_bytes=640,
        step_bytes=1280,
        cpu_kv_element_bytes=4,
        cpu_overhead_bytes=95 << 20,
    ),
    LLAMACPP: EngineProfile(
        formats=("gguf",),
        devices=(*get_args(Backend), "cpu"),
        options=("kv_bits", "draft"),
        splitting="star",
        can_resume=True,
        memory="offload",
        runner_bytes=62 << 20,
        capabilities=("completion", "vision", "embedding", "rerank"),
        needs_download=True,
        transports=("tls", "tcp"),
        renders_own_prompts=False,
        has_prefix_cache=True,
        has_speed_model=True,
        vocab_token_bytes=640,
        n_contexts=3,
        gpu_batch_tokens=512,
    ),
    "scripted": EngineProfile(
        formats=(),
        splitting="ring",
        can_resume=True,
        runner_bytes=40 << 20,
        capabilities=("completion", "image", "image_edit"),
        is_optional=False,
        renders_own_prompts=False,
        stand_in_card=_SCRIPTED_CARD,
    ),
}
PLUGIN_PROFILE = EngineProfile()
"""The profile of a plugin that has no descriptor."""


def engine_name(engine: str) -> str:
    """Strip the argument from an engine spec, `name[:argument]`."""
    return engine.partition(":")[0]


def engine_profile(engine: str, nodes: Iterable[NodeFacts] = ()) -> EngineProfile:
    """Return the profile for `name[:argument]`. A plugin has the descriptor of the first of `nodes` that reports one.

    `nodes` can be left out to read what no plugin can change: `splitting`, offloading, and the profile's own fields.
    """
    name = engine_name(engine)
    if name in ENGINES:
        return ENGINES[name]
    for node in nodes:
        for plugin in node.plugin_descriptors:
            if plugin.engine == name:
                return _build_plugin_profile(plugin.descriptor)
    return PLUGIN_PROFILE


@lru_cache
def _build_plugin_profile(descriptor: EngineDescriptor) -> EngineProfile:
    return EngineProfile.model_validate(descriptor.model_dump())


def validate_plugin_descriptor(descriptor: EngineDescriptor) -> str | None:
    """Return what a plugin's descriptor claims that only a built-in engine can do, or None."""
    if descriptor.splitting != "none":
        return "a plugin cannot split a model"
    if descriptor.memory == "offload":
        return "a plugin cannot use the offload memory model"
    if not descriptor.formats:
        return "a plugin must read at least one format"
    return None


def weight_format(card: ModelCard) -> WeightFormat:
    """Return the format of a model's files."""
    return "gguf" if card.source == "gguf" else "safetensors"


def server_engine(server: HostedServer) -> str:
    """Return the `--engine` that selects a hosted server."""
    return f"{HOSTED}:{server.name}"


def find_server(engine: str, model_id: str, node: NodeFacts) -> HostedServer | None:
    """Return the server that an engine stands for on a node, if that serves the model."""
    return next((each for each in node.servers if server_engine(each) == engine and model_id in each.model_ids), None)
