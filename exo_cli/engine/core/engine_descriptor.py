"""What an engine says about itself, so that the core need not know its name. `engines` has the built-in ones."""

from typing import Literal

from pydantic import Field

from exo_cli.engine.core.devices import Backend, Bytes
from exo_cli.engine.core.lib.frozen import FrozenModel

WeightFormat = Literal["safetensors", "gguf"]
MemoryModel = Literal["single_pool", "offload", "budget", "none"]
Splitting = Literal["none", "ring", "star"]


class EngineDescriptor(FrozenModel):
    """What an engine can do, and how placement must count its memory.

    Attributes:
        formats: The model files that it reads.
        devices: What it computes on. It prefers a GPU, and needs one without `cpu`. If empty, it is planned in RAM.
        options: The options that it applies, besides those that come with the `offload` memory model.
        splitting: How it runs on several nodes. In a `star`, rank 0 has all files and dials every other rank.
        can_resume: Whether it continues a begun answer from the tokens in a request's `checkpoint`.
        memory: With `single_pool`, a whole shard is on one GPU or in RAM. With `offload`, it may span both. With
            `budget`, it gets what `servers.toml` grants. With `none`, exo reserves nothing.
        runner_bytes: Memory of a runner without a model.
    """

    formats: tuple[WeightFormat, ...] = ("safetensors", "gguf")
    devices: tuple[Backend | Literal["cpu"], ...] = ()
    options: tuple[Literal["kv_bits", "draft", "adapter"], ...] = ()
    splitting: Splitting = "none"
    can_resume: bool = False
    memory: MemoryModel = "single_pool"
    runner_bytes: Bytes = 72 << 20


class DescribedEngine(FrozenModel):
    """A node's engine plugin, with the descriptor that it has registered."""

    engine: str = Field(max_length=32)
    descriptor: EngineDescriptor
