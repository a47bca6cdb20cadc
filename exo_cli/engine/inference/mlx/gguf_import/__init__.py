"""Convert GGUF files to model directories that mlx-lm can load."""
