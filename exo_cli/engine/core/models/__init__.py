"""Model architectures and the mapping from layers to weight files."""
