"""Code generation for the CPU kernels: the JIT compiler, its object cache, and helpers that emit LLVM IR."""
