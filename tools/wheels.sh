#!/bin/sh
# Check that every supported installation resolves to wheels at the locked versions.
# This fetches only package metadata.
set -eu
cd "$(dirname "$0")/.."

resolve() {
    sh tools/uv.sh pip compile --quiet --only-binary :all: --python .venv/bin/python \
        --constraints requirements/lock.txt --constraints requirements/lock-cuda.txt \
        --extra multimodal --extra serve --group dev \
        "$@" pyproject.toml >/dev/null
}

# check LABEL UV_OPTION...: try uv's cache first, which is several times faster than revalidating it.
check() {
    label=$1
    shift
    resolve --offline "$@" 2>/dev/null || resolve "$@" ||
        { echo "error: $label does not resolve to wheels" >&2 && exit 1; }
}

for version in 14 15; do
    export MACOSX_DEPLOYMENT_TARGET=$version.0
    check "macOS $version" --python-platform aarch64-apple-darwin
done
for machine in x86_64 aarch64; do
    for extra in cpu cuda cuda13; do
        check "Linux $machine [$extra]" --python-platform $machine-manylinux_2_35 --extra $extra
    done
done
