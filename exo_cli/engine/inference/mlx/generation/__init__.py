"""Continuous batching and sampling, on rank 0."""
