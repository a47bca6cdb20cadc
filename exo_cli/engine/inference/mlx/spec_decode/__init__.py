"""Speculative decoding: drafters, their costs, and the rollback of rejected tokens."""
