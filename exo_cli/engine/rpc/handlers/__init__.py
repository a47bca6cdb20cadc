"""RPC handlers, one module per resource."""
