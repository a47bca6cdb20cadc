"""Replacements that run the layers of mlx-lm and mlx-vlm on the CPU kernels."""
