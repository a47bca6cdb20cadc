"""The host's processors, memory, ports and power state, as the operating system reports them."""
