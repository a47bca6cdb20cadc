"""The engine of a model that another program serves over HTTP: one that the runner hosts, or an adopted one."""
