"""JIT-compiled CPU kernels for the MLX engine."""
