"""Engines, as far as the core has to know them: where one runs, what its runner takes and answers.

The sizes were measured (the high-water mark of a runner with a model of next to no weights); what depends on the model
is in `placement.memory`.
"""

from dataclasses import dataclass

from exo_cli.engine.core.shards import Instance
from exo_cli.engine.core.topology import NodeFacts

LLAMACPP_CPU, LLAMACPP_GPU = "llamacpp_cpu", "llamacpp_gpu"
"""Entries of `NodeFacts.backends`, after those of MLX. Nodes of version 0.1.0 report neither."""


@dataclass(frozen=True, slots=True)
class EngineFacts:
    """One of `backends` has to be on a node (none: any node will do); one that `is_extra` is where a node says so.

    `splits`: whether it can split a model at all. `contexts`: how many whole ones it holds, at work or kept.

    `runner_bytes`: what a runner takes that holds nothing. `token_bytes`: more on rank 0, for each token of the
    vocabulary. `step_bytes`: more on a CPU, for each attention head and position of the context, while it computes.
    `cpu_number_bytes`: what a number in a cache takes there; `cpu_bytes`: what the runner takes more in any case.
    Every engine answers chats; one that `makes_images` answers image requests too. One with `splits_known` splits only
    models whose families its strategies name. `gpu_batch_tokens`: the prefill batch for which it allocates buffers on a
    GPU.
    """

    backends: tuple[str, ...]
    runner_bytes: int
    token_bytes: int = 0
    step_bytes: int = 0
    makes_images: bool = False
    splits_known: bool = False
    splits: bool = True
    is_extra: bool = False
    contexts: int = 1
    cpu_number_bytes: int = 2
    cpu_bytes: int = 0
    gpu_batch_tokens: int = 0


ENGINES: dict[str, EngineFacts] = {
    "llamacpp": EngineFacts(
        backends=(),
        runner_bytes=62 << 20,
        token_bytes=640,
        splits=False,
        is_extra=True,
        contexts=3,
        gpu_batch_tokens=512,
    ),
    "mlx": EngineFacts(
        backends=("mlx_metal", "mlx_cuda", "mlx_cpu"),
        runner_bytes=72 << 20,
        token_bytes=640,
        step_bytes=1280,
        cpu_number_bytes=4,
        cpu_bytes=95 << 20,
        splits_known=True,
    ),
    "scripted": EngineFacts(backends=(), runner_bytes=40 << 20, makes_images=True),
}


OF_OTHERS = EngineFacts(backends=(), runner_bytes=72 << 20, splits=False, is_extra=True)
"""What holds for an engine that another package brings: nobody says more of it."""

AUTO = "auto"
"""What a wish says where nobody has named an engine: see `wishes.with_engine`. No instance has it."""


def engine_name(engine: str) -> str:
    """The name of `name` or `name:argument`."""
    return engine.partition(":")[0]


def engine_facts(engine: str) -> EngineFacts:
    """The facts of `name` or `name:argument`, which may be one that no node has."""
    return ENGINES.get(engine_name(engine), OF_OTHERS)


def runs_on(engine: str, node: NodeFacts) -> bool:
    """Whether a node has what an engine needs."""
    facts = engine_facts(engine)
    is_there = not facts.is_extra or engine_name(engine) in node.engines
    return is_there and (not facts.backends or not {*facts.backends}.isdisjoint(node.backends))


def has_gpu(node: NodeFacts) -> bool:
    """Whether mlx computes on something faster than a processor there."""
    return not {"mlx_metal", "mlx_cuda"}.isdisjoint(node.backends)


def runs_on_cpu(engine: str, node: NodeFacts) -> bool:
    """Whether an engine is known to compute on a node's CPU. The Apple silicon build of llama.cpp uses Metal."""
    if engine == "llamacpp":
        return {LLAMACPP_GPU, "mlx_metal"}.isdisjoint(node.backends)
    return next((each for each in node.backends if each in engine_facts(engine).backends), "") == "mlx_cpu"


def makes_images(instance: Instance) -> bool:
    """Whether an instance answers image requests: a fact of its engine."""
    return engine_facts(instance.engine).makes_images
