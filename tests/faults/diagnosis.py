"""Helpers that read what a cluster says about a fault, and apply its remedy."""

import shlex
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from datetime import datetime

from tests.e2e.cluster import Home

DIAGNOSIS_SECONDS = 120.0
"""The limit of a wait for a diagnosis, which only catches a hang. The simulator checks the real deadline."""
RECOVERY_SECONDS = 240.0
"""The limit of a wait that may include loading a model."""


@contextmanager
def combine(*faults: AbstractContextManager) -> Iterator[None]:
    with ExitStack() as stack:
        for fault in faults:
            stack.enter_context(fault)
        yield


def list_incidents(home: Home, *options: str) -> list[dict]:
    """Return replay's incidents, except the clean restarts that are part of some faults and remedies."""
    incidents = home.exo("replay", *options, "-o", "json").ok().item["incidents"]
    # A node that restarts before it has found its peers again logs the restart as a cluster of one.
    return [each for each in incidents if each["kind"] != "node_stopped" and "stopped cleanly" not in each["cause"]]


def paste(home: Home, command: str, shell: str) -> None:
    """Run a command as an interactive shell does. There, zsh does not know comments."""
    flags = {"bash": "--norc -i", "zsh": "-f -i"}[shell]
    home.shell(f"{shell} {flags} -c {shlex.quote(command)}", RECOVERY_SECONDS).ok()


def find_times(records: list[dict], kind: str) -> list[float]:
    """Return the times of the records with an event or runner status of type `kind`."""
    return [
        datetime.fromisoformat(record["at"]).timestamp()
        for record in records
        if record["event"].get("runner_status", record["event"])["type"] == kind
    ]
