"""Cut any model into pipeline stages: find what passes between its layers, run a part of it, and verify the result."""
