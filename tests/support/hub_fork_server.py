"""Start the hub subprocess many times without paying for its imports each time.

The arguments are those of the subprocess. Each line on stdin is `start`, `poll` or `kill`, and is answered with the
child's exit code in JSON, or null while it runs.
"""

import importlib
import json
import multiprocessing
import os
import runpy
import sys

# macOS's system frameworks crash in a process that forked without exec.
START_METHOD = "fork" if sys.platform == "linux" else "spawn"


def run_hub() -> None:
    read_end, _write_end = os.pipe()  # it exits when stdin closes
    sys.stdin = os.fdopen(read_end)
    os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
    runpy.run_module("exo_cli.engine.store.hub", run_name="__main__")


if __name__ == "__main__":
    for module in (
        "exo_cli.engine.store.hub.download",
        "huggingface_hub.hf_api",
        "huggingface_hub.file_download",
        "httpcore2",
        "tokenizers",
    ):
        importlib.import_module(module)
    for command in sys.stdin:
        if command == "start\n":
            child = multiprocessing.get_context(START_METHOD).Process(target=run_hub, daemon=True)
            child.start()
        elif command == "kill\n":
            child.kill()
            child.join()
        os.write(1, f"{json.dumps(child.exitcode)}\n".encode())
