"""Networking: the nng and in-memory transports, multicast discovery, pairing and fault injection."""
