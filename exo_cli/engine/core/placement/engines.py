"""Where an engine can run, and on which of a node's processors. `core.engines` describes the engines."""

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.devices import Device
from exo_cli.engine.core.engines import ENGINES as ENGINES
from exo_cli.engine.core.engines import engine_name, engine_profile
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.topology import NodeFacts

LLAMACPP_CPU, LLAMACPP_GPU = "llamacpp_cpu", "llamacpp_gpu"
"""Entries of `NodeFacts.backends`, after those of MLX. Logs of format 1 have neither."""
EMBEDDING_CPU_BATCH_TOKENS = 1024
"""Larger batches are barely faster, and delay other requests for longer."""
AUTO = "auto"
"""Requests automatic selection by `scheduler.placement_request`. Never stored in an instance."""


def reads_model_files(engine: str) -> bool:
    """Return whether an engine needs a model's files, and is limited to what that model can do."""
    return bool(engine_profile(engine).formats)


def install_hint(extra: str) -> str:
    """Return the generic hint to install an extra, which the client adapts to its installation."""
    return f"pip install 'exo-cli[{extra}]'"


def llamacpp_install_hint(machines: str = "", options: str = "") -> str:
    """Return the hint to install llama.cpp's official build, on the named machines or on the user's own."""
    where = f"on {machines}, " if machines else ""
    return Hint(f"exo engine install {options}".strip(), f"{where}then restart the node")


def runs_on(engine: str, node: NodeFacts) -> bool:
    """Return whether a node has the engine, and a backend and a processor for it."""
    profile = engine_profile(engine, [node])
    if profile.is_optional and engine_name(engine) not in node.engines:
        return False
    if profile.backends:
        return not {*profile.backends}.isdisjoint(node.backends)
    needs_gpu = bool(profile.devices) and "cpu" not in profile.devices
    return not needs_gpu or bool(list_usable_gpus(engine, node))


def has_gpu(node: NodeFacts) -> bool:
    """Return whether MLX has a GPU backend on a node."""
    return not {"mlx_metal", "mlx_cuda"}.isdisjoint(node.backends)


def list_usable_gpus(engine: str, node: NodeFacts) -> list[Device]:
    """Return the GPUs of a node on which an engine can compute. A node has probed those of its own engines."""
    profile = engine_profile(engine, [node])
    if profile.memory == "offload":
        return [device for device in node.devices if device.llamacpp_name]
    if profile.memory == "budget":  # Its budget on a GPU that shares the RAM is that of the RAM.
        return [device for device in node.devices if not device.shares_ram]
    if profile.backends:
        return [device for device in node.devices if device.runs_mlx]
    return [device for device in node.devices if device.backend in profile.devices]


def runs_on_cpu(engine: str, node: NodeFacts) -> bool:
    """Return whether an engine is known to compute on a node's CPU."""
    profile = engine_profile(engine, [node])
    if profile.memory == "offload":
        is_apple_silicon = "mlx_metal" in node.backends  # On Apple silicon, llama.cpp is built to use the GPU.
        return not is_apple_silicon and LLAMACPP_GPU not in node.backends
    if profile.backends:
        # A node lists its backends in order of preference, and an engine uses the first one that it supports.
        return next((backend for backend in node.backends if backend in profile.backends), None) == "mlx_cpu"
    return "cpu" in profile.devices and not list_usable_gpus(engine, node)


def is_offloaded(engine: str, card: ModelCard) -> bool:
    """Return whether a shard may span GPUs and RAM. Cards from before format 5 lack the layout for that."""
    return engine_profile(engine).memory == "offload" and card.gguf_layout is not None


def default_device(engine: str, node: NodeFacts) -> Device | None:
    """Return the GPU on which an engine would put a whole shard on a node, or None if the shard stays in RAM.

    That is its largest card. Without a plan of which layers to offload, llama.cpp uses only Metal: no other GPU is
    known to hold the shard.
    """
    memory_model = engine_profile(engine, [node]).memory
    if memory_model in {"budget", "none"}:
        return None
    gpus = list_usable_gpus(engine, node)
    if memory_model == "offload":
        return next((gpu for gpu in gpus if gpu.backend == "metal"), None)
    return max(gpus, key=lambda gpu: (not gpu.shares_ram, gpu.memory_bytes), default=None)
