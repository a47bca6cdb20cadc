#!/bin/sh
# Print the interpreter to use: $PYTHON if set, otherwise the version in .python-version on PATH. Fall back to any
# Python, so that the preflight check can report why it is unsupported.
set -eu

version=$(cat "$(dirname "$0")/../.python-version")

if [ -n "${PYTHON:-}" ]; then
    command -v "$PYTHON" && exit 0
    echo "error: PYTHON=$PYTHON is not executable: set it to a Python $version" >&2
    exit 1
fi
for name in "python$version" python3 python; do
    if "$name" --version >/dev/null 2>&1; then
        command -v "$name"
        exit 0
    fi
done
echo "error: no Python found on PATH: install Python $version, or set PYTHON=/path/to/python" >&2
exit 1
