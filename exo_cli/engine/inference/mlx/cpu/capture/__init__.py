"""Capture the forward pass of any mlx-lm model once per shape, and replay it as native code."""
