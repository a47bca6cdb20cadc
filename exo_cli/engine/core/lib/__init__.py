"""Pure utilities: units and JSON values."""
