"""The embedding engine: embedding models and cross-encoders from mlx-vlm."""
