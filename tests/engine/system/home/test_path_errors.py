"""Directory errors report the underlying OS error."""

import subprocess
import sys

import pytest

READ_ONLY = """
mount -t tmpfs -o ro none "$1" || exit 99
exec "$2" -c 'import pathlib, sys; from exo_cli.engine.system.home.paths import ensure_dir
try: ensure_dir(pathlib.Path(sys.argv[1]))
except Exception as error: print(error)' "$1"
"""


@pytest.mark.system
def test_read_only_filesystem_is_reported(tmp_path):
    command = ("unshare", "--map-root-user", "--mount", "sh", "-c", READ_ONLY, "sh", str(tmp_path), sys.executable)
    result = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
    if result.returncode == 99:
        pytest.skip("not run: needs permission to mount a tmpfs")
    assert result.stdout == f"cannot write to directory {tmp_path}: Read-only file system\n", result
