"""The `exo serve` command that a node with `--serve` runs, and a check that it would start.

With `--supervised`, the server prints its `url` and any `api_key_file` and `hints` as a line of JSON once it listens,
and exits at the end of its input. An error is a line of JSON on stderr.
"""

import json
import subprocess
import sys
from contextlib import suppress

from exo_cli.engine.core.errors import ExoError, FailedError, error_class_for_exit_code
from exo_cli.engine.system.home.paths import Paths
from exo_cli.engine.system.node_options import NodeOptions
from exo_cli.engine.system.waits import waiting_for

SERVER_START_TIMEOUT_SECONDS = 60.0


def build_server_argv(options: NodeOptions, paths: Paths) -> list[str]:
    """Return the server's command line. It takes its other options from the config files."""
    argv = [sys.executable, "-P", "-m", "exo_cli", "--output=json", "serve", "--supervised"]
    argv += [f"--listen={options.serve}", f"--endpoint=unix:{paths.control_socket}"]
    if options.api_key_file:
        argv.append(f"--api-key-file={options.api_key_file}")
    return argv


def parse_server_error(exit_code: int, stderr: str, node_command: str) -> ExoError:
    """Return the error with which the server exited: the JSON on its last line of stderr, or else its exit status.

    In the error's hints, `node_command` replaces `exo node start`.
    """
    last_line = stderr.strip().rpartition("\n")[2]
    with suppress(ValueError, KeyError, TypeError):
        error = json.loads(last_line)["error"]
        hints = [hint.replace("exo node start", node_command) for hint in error["hints"]]
        error_class = error_class_for_exit_code(error["exit"])
        return error_class(error["message"], *hints, code=error["code"])
    if exit_code < 0:
        return FailedError(f"it was killed by signal {-exit_code}")
    detail = f": {last_line}" if exit_code and last_line else ""
    return FailedError(f"it exited with code {exit_code}{detail}")


@waiting_for("the HTTP server to be checked")
def check_server(options: NodeOptions, paths: Paths, node_command: str) -> None:
    """Check that the HTTP server can start, by running it once. Raise its error, such as a missing package or key file.

    The server exits when its stdin ends. It gets an empty stdin here, so a healthy server exits as soon as it listens.
    The error's hints suggest `node_command`, such as `exo node start`.
    """
    try:
        result = subprocess.run(
            build_server_argv(options, paths),
            input="",
            capture_output=True,
            errors="replace",
            timeout=SERVER_START_TIMEOUT_SECONDS,
            check=False,
        )
    except subprocess.TimeoutExpired:
        message = f"the HTTP server did not start within {SERVER_START_TIMEOUT_SECONDS:g} s"
        raise FailedError(message, "exo doctor") from None
    if result.returncode:
        raise parse_server_error(result.returncode, result.stderr, node_command)
