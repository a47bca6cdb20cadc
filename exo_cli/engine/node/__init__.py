"""The node process: wiring, event loop, action executor and discovery."""
