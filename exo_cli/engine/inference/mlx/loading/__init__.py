"""Build a model from its files and prepare it for one rank."""
