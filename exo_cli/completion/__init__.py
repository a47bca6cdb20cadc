"""Shell completion. This package imports only the standard library, to start fast."""
