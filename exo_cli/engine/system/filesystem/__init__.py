"""Reading and writing files: atomic writes, locks, text encodings and rotated logs."""
