"""Matrix multiplication on the CPU: the layouts of weights and the kernels that multiply them."""
