#!/bin/sh
# Print the interpreter to use: $PYTHON if set, otherwise the first Python 3.11 to 3.14 on PATH. Fall back to any
# Python, so that the preflight check can report why it is unsupported.
set -eu

is_supported() {
    "$1" -c 'import sys; sys.exit(not (3, 11) <= sys.version_info[:2] <= (3, 14))' >/dev/null 2>&1
}

if [ -n "${PYTHON:-}" ]; then
    command -v "$PYTHON" && exit 0
    echo "error: PYTHON=$PYTHON is not executable: set it to a Python 3.11 to 3.14" >&2
    exit 1
fi
for name in python3 python3.13 python3.12 python3.14 python3.11 python; do
    if is_supported "$name"; then
        command -v "$name"
        exit 0
    fi
done
for name in python3 python; do
    if "$name" --version >/dev/null 2>&1; then
        command -v "$name"
        exit 0
    fi
done
echo "error: no Python found on PATH: install Python 3.11 to 3.14, or set PYTHON=/path/to/python" >&2
exit 1
