"""Kernels for recurrent layers: the gated delta rule, Mamba's scans and the causal convolution."""
