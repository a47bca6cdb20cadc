"""Search a folder, and answer questions from its files. Start with `commands`."""
