#!/bin/sh
# Run uv with the given arguments. If it is not on PATH, install it into .uv/ from PyPI at the version and hash
# in requirements/uv.txt.
set -eu
root=$(cd "$(dirname "$0")/.." && pwd)

install_uv() {
    key=$(cksum <"$root/requirements/uv.txt")
    if [ "$(cat "$root/.uv/key" 2>/dev/null)" = "$key" ] && "$root/.uv/bin/uv" --version >/dev/null 2>&1; then
        return
    fi
    python=$(sh "$root/tools/python.sh")
    rm -rf "$root/.uv"
    if ! output=$("$python" -m venv "$root/.uv" 2>&1); then
        rm -rf "$root/.uv"
        if "$python" -c 'import ensurepip' 2>/dev/null; then
            printf '%s\n' "$output" >&2
        else
            echo "error: $python cannot create a virtual environment: apt install python3-venv (or put uv on PATH)" >&2
        fi
        exit 1
    fi
    "$root/.uv/bin/python" -m pip install --quiet --disable-pip-version-check \
        --require-hashes -r "$root/requirements/uv.txt" >&2
    printf '%s\n' "$key" >"$root/.uv/key"
}

uv=$(command -v uv || true)
if [ -z "$uv" ] || ! "$uv" --version >/dev/null 2>&1; then
    install_uv
    uv=$root/.uv/bin/uv
fi

export UV_PYTHON_DOWNLOADS=never
# Without a home directory, uv has no default cache location.
if [ -z "${HOME:-}" ] || [ ! -d "$HOME" ]; then
    export UV_CACHE_DIR="${UV_CACHE_DIR:-$root/.uv-cache}"
fi
# Use the system trust store if there is one, because a TLS proxy may sit in front of the registry.
if [ -s /etc/ssl/certs/ca-certificates.crt ] || [ -s /etc/pki/tls/certs/ca-bundle.crt ] || [ "$(uname)" = Darwin ]; then
    export UV_SYSTEM_CERTS="${UV_SYSTEM_CERTS:-1}"
fi
exec "$uv" "$@"
