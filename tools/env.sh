#!/bin/sh
# Sync .venv with the lock file and install this project into it. Does nothing if .venv is up to date.
#
#   env.sh [quiet [chat]]    chat: install only what exo needs to chat, unless .venv already has the development tools
#
# PYTHON selects the interpreter; BACKEND=cuda selects the CUDA lock on Linux. Both default to what .venv already uses.
set -eu
cd "$(dirname "$0")/.."

# .venv/key has three lines: this directory (scripts in .venv embed its path), the lock file, and a checksum of the
# inputs. It is written last, so a .venv without it is incomplete.
read_key_line() {
    sed -n "$1p" .venv/key 2>/dev/null || true
}

installed_lock=$(read_key_line 2)
case "${BACKEND:-}:$installed_lock" in
    cuda:* | :*-cuda.txt) suffix=-cuda ;;
    cpu:* | :*) suffix= ;;
    *) echo "error: unknown BACKEND=$BACKEND: use cpu or cuda" >&2 && exit 2 ;;
esac
case "${2:-}:$installed_lock" in
    chat: | chat:requirements/chat*) lock=requirements/chat$suffix.txt ;;
    *) lock=requirements/lock$suffix.txt ;;
esac
sum=$(cat "$lock" .python-version pyproject.toml tools/env.sh | cksum)

describe_python() {
    "$1" -c 'import sys; print(sys.version_info[:3], sys.base_prefix)' 2>/dev/null || true
}

venv_python_matches() {
    [ "$(read_key_line 1)" = "$PWD" ] && [ -x ".venv/bin/python$(cat .python-version)" ] &&
        { [ -z "${PYTHON:-}" ] || [ "$(describe_python .venv/bin/python)" = "$(describe_python "$PYTHON")" ]; }
}

up_to_date() {
    [ "$(read_key_line 2)" = "$lock" ] && [ "$(read_key_line 3)" = "$sum" ] && venv_python_matches
}

report_up_to_date() {
    [ "${1:-}" = quiet ] || echo "ok  .venv is up to date"
}

if up_to_date; then
    report_up_to_date "$@"
    exit 0
fi

if venv_python_matches; then
    python=.venv/bin/python
else
    python=$(sh tools/python.sh)
fi
"$python" tools/preflight.py

# Serialize concurrent runs with a lock directory.
until mkdir .env-lock 2>/dev/null; do
    holder=$(cat .env-lock/pid 2>/dev/null || true)
    if [ -n "$holder" ] && ! kill -0 "$holder" 2>/dev/null; then
        rm -rf .env-lock
    else
        sleep 1
    fi
done
trap 'rm -rf .env-lock' EXIT
trap 'exit 130' INT TERM HUP
echo $$ >.env-lock/pid
if up_to_date; then
    report_up_to_date "$@"
    exit 0
fi

venv_python_matches || sh tools/uv.sh venv --quiet --clear --no-project --python "$python" .venv
rm -f .venv/key
sh tools/uv.sh pip sync --quiet --python .venv/bin/python --require-hashes "$lock"
# The build backend comes from the lock too.
sh tools/uv.sh pip install --quiet --python .venv/bin/python --no-deps --no-build-isolation --editable .
printf '%s\n' "$PWD" "$lock" "$sum" >.venv/key
echo "ok  .venv is ready: $(.venv/bin/python --version)"
# WSL2 has none of NVIDIA's device files, and gets nvidia-smi from Windows.
if [ -z "${BACKEND:-}$suffix" ] && { [ -e /dev/nvidiactl ] || { [ -e /dev/dxg ] && [ -e /usr/lib/wsl/lib/nvidia-smi ]; }; }; then
    echo "warning: this installs MLX for the CPU, but there is an NVIDIA GPU" >&2
    echo "hint: make chat BACKEND=cuda" >&2
fi
