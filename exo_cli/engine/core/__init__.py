"""The sans-IO core: no clock, randomness, files, sockets, threads or inference. Time and IDs are passed in."""
