"""The engine of an adopted model, which another program serves over HTTP."""
