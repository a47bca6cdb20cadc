"""The machine's GPUs, and which of them a node may use."""
