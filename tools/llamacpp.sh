#!/bin/sh
# Install the llamacpp engine's library for the tests. It goes outside site-packages, so that a checkout
# behaves like an installation without the extra.
set -eu
cd "$(dirname "$0")/.."

target=.venv/llamacpp
sum=$(cksum <requirements/llamacpp.txt)
if [ "$(cat "$target/key" 2>/dev/null || true)" != "$sum" ]; then
    rm -rf "$target"
    sh tools/uv.sh pip install --quiet --python .venv/bin/python --target "$target" --no-deps --require-hashes \
        -r requirements/llamacpp.txt
    printf '%s\n' "$sum" >"$target/key"
fi
