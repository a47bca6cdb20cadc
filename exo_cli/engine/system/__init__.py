"""Operating system access: paths, atomic files, resource limits and log files."""
