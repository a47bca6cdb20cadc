"""Installs the replacements for layers whose mlx-lm code is slow on a CPU, or cannot be captured."""

from typing import Any

from exo_cli.engine.inference.mlx.cpu.layers.attention_layers import install_capped_attention
from exo_cli.engine.inference.mlx.cpu.layers.chunked_attention import install_chunked_attention
from exo_cli.engine.inference.mlx.cpu.layers.selective_scan import install_selective_scan


def install_layer_kernels(model: Any) -> None:
    """Switch the layers that have a replacement. `absorb_latent_attention` covers latent and sparse attention."""
    install_capped_attention(model)
    install_chunked_attention(model)
    install_selective_scan(model)
