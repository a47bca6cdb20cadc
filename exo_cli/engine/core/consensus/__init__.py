"""Log replication, master election and failure detection, as sans-IO state machines."""
