"""LoRA adapters (Hu et al., 2021): an adapted layer computes `W x + B A x`.

The update is not merged into W, because it is often smaller than the rounding error of quantized or 16-bit weights.

Shapes: I = input features, O = output features, R = rank, E = experts or heads.
"""
