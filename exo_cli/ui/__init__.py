"""Terminal output: console, tables, output formats and views."""
