#!/bin/sh
# Regenerate requirements/ with pinned versions and hashes, without registry URLs. UPGRADE=1 upgrades the pins.
set -eu
cd "$(dirname "$0")/.."

compile() {
    sh tools/uv.sh pip compile --quiet --universal --python-version "$(cat .python-version)" --generate-hashes \
        --no-emit-index-url --no-emit-find-links --no-header --no-annotate ${UPGRADE:+--upgrade} "$@"
}

compile pyproject.toml --extra cpu --extra multimodal --extra serve --group dev --output-file requirements/lock.txt
# Pin the same versions, except for the backend.
compile pyproject.toml --extra cuda --extra multimodal --extra serve --group dev --constraints requirements/lock.txt \
    --output-file requirements/lock-cuda.txt
# What "make chat" installs, at the same versions.
compile pyproject.toml --extra cpu --group build --constraints requirements/lock.txt --output-file requirements/chat.txt
compile pyproject.toml --extra cuda --group build --constraints requirements/lock-cuda.txt \
    --output-file requirements/chat-cuda.txt
echo "uv==$(sh tools/uv.sh --version | cut -d ' ' -f 2)" |
    compile - --output-file requirements/uv.txt

if grep -lE '[a-z]+://' requirements/*.txt; then
    echo "error: the files above contain a package registry URL" >&2
    exit 1
fi
