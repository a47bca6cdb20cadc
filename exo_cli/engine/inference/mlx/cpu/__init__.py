"""Patches that make the models of mlx-lm and mlx-vlm run on the CPU kernels."""
