"""Image input: mlx-vlm encodes images on rank 0, and the mlx-lm language model reads them on all ranks."""
