#!/bin/sh
# Compile only the shaders that lavapipe runs, and leave optimizing them to it.
set -eu
for argument; do
    shift
    case $argument in
        */feature-tests/*)
            sed -n 's/^#extension \([A-Za-z0-9_]*\).*/extension not supported: \1/p' "$argument" >&2
            exit 1
            ;;
        -O) ;;
        *) set -- "$@" "$argument" ;;
    esac
done
exec "$VULKAN_SDK/bin/glslc" "$@"
