"""The node's RPC API, served on the local control socket and relayed to remote clients.

Reads are served from the committed state. Writes become commands, each with an ID and exactly one result. Every wait
has a deadline. `methods` builds the dispatch table, and `context` declares what handlers require of the node.
"""

STREAMING_METHODS = frozenset(
    {
        "bench",
        "chat",
        "convert_model",
        "drain",
        "embed",
        "events",
        "image",
        "import_model",
        "node_logs",
        "promote",
        "topology",
        "pull_model",
        "runner_logs",
        "verify_model",
        "wait",
        "watch",
    }
)
"""Methods that emit events before their result."""
LOCAL_ONLY_METHODS = frozenset({"invite"})
"""Methods that remote clients may not call: inviting a machine requires local access to the node."""
