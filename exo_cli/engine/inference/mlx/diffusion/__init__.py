"""Image generation and editing with the diffusion pipelines of mlx-vlm."""
