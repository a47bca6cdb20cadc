#!/bin/sh
# Regenerate tests/data/oracle with transformers, for the given model types or all. torch is no dependency of exo or
# its tests, so it gets its own environment, with the locked version of transformers.
set -eu
cd "$(dirname "$0")/.."

env=build/oracle
version=$(.venv/bin/python -c 'from importlib.metadata import version; print(version("transformers"))')
[ -x "$env/bin/pip$(cat .python-version)" ] || .venv/bin/python -m venv --clear "$env"
"$env/bin/pip" install --quiet --disable-pip-version-check torch==2.13.0 "transformers==$version"
exec "$env/bin/python" -m tests.oracle.generate "$@"
