"""The graph compiler, which turns a traced forward pass into one native program."""
