"""What runs the CPU kernels: the thread pool, native operations, and the all-reduce between ranks."""
