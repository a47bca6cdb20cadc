"""Scaled dot-product attention on the CPU, and the KV cache formats that its kernels read."""
