"""The control surface: what commands can ask of a node, over its socket or from another machine.

Reads are answered from the committed state at once. Wishes become commands with an id and one answer. Waiting looks at
the state whenever it has changed: what comes and goes between two looks is not told. Every wait has a deadline.
`methods` is the table; `alone` answers what needs no node.
"""

TELLING = frozenset(
    {
        "chat",
        "convert_model",
        "drain",
        "events",
        "image",
        "import_model",
        "node_logs",
        "promote",
        "pull_model",
        "runner_logs",
        "verify_model",
        "wait",
        "watch",
    }
)
"""The methods that tell events before their result; the others have nothing to say but that."""
HERE = frozenset({"invite"})
"""The methods that nobody on another machine is answered: who lets somebody in sits at the node."""
