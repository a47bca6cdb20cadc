"""The cluster engine: a pure core, its I/O adapters and the node that wires them together. It has no terminal UI."""
