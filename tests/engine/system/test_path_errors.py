"""Folders that the system refuses: what is said is what is so."""

import subprocess
import sys

import pytest

READ_ONLY = """
mount -t tmpfs -o ro none "$1" || exit 99
exec "$2" -c 'import pathlib, sys; from exo_cli.engine.system.paths import made_folder
try: made_folder(pathlib.Path(sys.argv[1]))
except Exception as error: print(error)' "$1"
"""


@pytest.mark.system
def test_a_disk_that_is_read_only(tmp_path):
    own_world = ("unshare", "--map-root-user", "--mount", "sh", "-c", READ_ONLY, "sh", str(tmp_path), sys.executable)
    ended = subprocess.run(own_world, capture_output=True, text=True, timeout=30, check=False)
    if ended.returncode == 99:
        pytest.skip("not run: needs a machine that lets us mount a disk of our own")
    assert ended.stdout == f"cannot write to the folder {tmp_path}: Read-only file system\n", ended
