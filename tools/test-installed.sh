#!/bin/sh
# Run "make test" against exo as the README installs it: from a wheel, with the newest dependencies that it allows.
# The tests run in a copy of the checkout that has no source of its own, and fail if they touch the user's exo folders.
set -eu
cd "$(dirname "$0")/.."

root=$PWD
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
trap 'exit 130' INT TERM HUP
copy=$scratch/checkout
venv=$scratch/tools/exo-cli

uv() {
    sh "$root/tools/uv.sh" "$@"
}

UV_TOOL_DIR=$scratch/tools UV_TOOL_BIN_DIR=$scratch/bin PATH=$scratch/bin:$PATH \
    uv tool install --quiet --python .venv/bin/python '.[all]'

# Add the test tools at their locked versions, without changing what users get.
uv pip freeze --quiet --python "$venv" | grep '==' >"$scratch/versions"
awk -F == 'NR == FNR { is_installed[$1]; next } NF > 1 && !($1 in is_installed) { sub(/ *\\$/, ""); print }' \
    "$scratch/versions" requirements/lock.txt >"$scratch/tool-versions"
uv pip install --quiet --python "$venv" --constraints "$scratch/versions" --constraints "$scratch/tool-versions" --group dev
echo "newer than the lock file: $(cut -d ' ' -f 1 requirements/*.txt | grep -Fxvi -f - "$scratch/versions" | xargs)"

git clone --quiet --shared --no-checkout . "$copy"
git -C "$copy" read-tree HEAD
git --git-dir "$copy/.git" --work-tree . add --all # with uncommitted changes
git -C "$copy" checkout-index --all
rm -rf "$copy/exo_cli" "$copy/exo_kernels" "$copy/exo_serve"
site=$("$venv/bin/python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))')
echo "$copy" >"$site/exo_tests.pth"
mkdir -p build
ln -s "$site/exo_cli" "$site/exo_kernels" "$site/exo_serve" "$root/build" "$copy"
ln -s "$venv" "$copy/.venv"
[ ! -e .uv ] || ln -s "$root/.uv" "$copy"

# Guard the real home in every Python process, including those that a test starts with an environment of its own.
accesses=$scratch/home-accesses
cp tests/support/home_guard.py "$site/exo_home_guard.py"
"$venv/bin/python" - "$accesses" >"$scratch/guard" <<'END'
import sys, exo_home_guard
# Some tests list the modules that a command loads, so the guard removes itself from them.
guard = f"sys.modules.pop('exo_home_guard').guard_folders({exo_home_guard.list_real_folders()!a}, {sys.argv[1]!a})"
print(f"import sys, exo_home_guard; {guard}")
END
mv "$scratch/guard" "$site/exo_home_guard.pth"

status=0
${MAKE:-make} --no-print-directory -C "$copy" --old-file ready test || status=$?
if [ -s "$accesses" ]; then
    echo "error: these tests touched the real home:" >&2
    sort -u "$accesses" >&2
    exit 1
fi
exit "$status"
