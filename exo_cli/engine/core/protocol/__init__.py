"""Serialized types: commands, peer messages, the log format and pairing."""
