"""JIT-compiled CPU kernels for MLX arrays, and a compiler from traced graphs to native programs."""
