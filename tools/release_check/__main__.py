"""The entry point of `python -m tools.release_check`."""

import sys

from tools.release_check.cli import main

sys.exit(main(sys.argv[1:]))
