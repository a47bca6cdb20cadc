"""A node's home: its directory layout, and the files that it keeps there between starts."""
