"""A runner that writes `unsalted lookup` to stderr whenever a cache key lacks a salt after one has had it."""

import os
import sys
import traceback
from types import SimpleNamespace

from exo_cli.engine.inference import cache_salt
from exo_cli.engine.runner.child import main

variable, salts = cache_salt._current_salt, set()


def get():
    if salt := variable.get():
        salts.add(salt)
        sys.stderr.write("salted lookup\n")
    elif salts:
        sys.stderr.write(f"unsalted lookup\n{''.join(traceback.format_stack())}")
    return salt


cache_salt._current_salt = SimpleNamespace(get=get, set=variable.set, reset=variable.reset)
os._exit(main(sys.argv[1:]))
