"""What is installed: this build of exo, engine plugins, model libraries and llama.cpp."""
