"""The MLX engine. Every engine and one-shot job on MLX imports this package before it computes."""

from exo_cli.engine.inference.mlx.device import configure_backend

configure_backend()
