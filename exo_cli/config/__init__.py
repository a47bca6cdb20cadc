"""Settings, and the reader for the files that users supply."""
