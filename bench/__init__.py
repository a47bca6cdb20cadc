"""Benchmarks against a baseline or a reference implementation: `python -m bench [NAME...]`."""
