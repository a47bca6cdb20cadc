"""The one-shot jobs of `exo doctor --self-test`. They use stock mlx-lm, and none of our kernels, fixes or loaders."""
