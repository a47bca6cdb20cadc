"""The node's RPC API, served on the local control socket and relayed to remote clients.

Reads are served from the committed state. Writes become commands, each with an ID and exactly one result. Every wait
has a deadline. `methods` builds the dispatch table, and `context` declares what handlers require of the node.
"""
