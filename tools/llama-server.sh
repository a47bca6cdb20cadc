#!/bin/sh
# Install llama.cpp's programs from conda-forge for the tests, and on Linux the software Vulkan device lavapipe.
# Without micromamba, the tests look for them on PATH.
set -eu
cd "$(dirname "$0")/.."

prefix=$PWD/build/llama.cpp
if [ -f "$prefix/installed" ] || ! command -v micromamba >/dev/null; then
    exit 0
fi
case $(uname -sm) in
    "Linux x86_64") set -- "llama.cpp=*=cpu*" mesa-lavapipe ;; # The CPU build includes Vulkan.
    *) set -- llama.cpp ;;
esac
rm -rf "$prefix"
micromamba create --quiet --yes --root-prefix "$PWD/build/micromamba" --prefix "$prefix" \
    --override-channels --channel conda-forge "$@"
touch "$prefix/installed"
