"""KV caches and the memory tier of the prefix cache."""
