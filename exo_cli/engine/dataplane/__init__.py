"""Admission, forwarding and streaming of generation requests."""
