"""The published sizes of a GGUF model. The catalog imports this module, so keep its imports light."""

from typing import NamedTuple


class GgufSizes(NamedTuple):
    """The sizes of a GGUF model's parts, for one that mixes types too freely to be estimated from its bits.

    Attributes:
        weight_bytes: All that llama.cpp loads into memory, apart from the projector.
        expert_bytes: The part of that in routed experts.
        lazy_bytes: A lookup table that llama.cpp leaves on disk.
        projector_bytes: The image encoder that is downloaded with the model.
    """

    weight_bytes: int
    expert_bytes: int = 0
    lazy_bytes: int = 0
    projector_bytes: int = 0
