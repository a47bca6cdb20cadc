"""The part of a node's event log that a test causes.

A node also reports on its machine at times that no test controls: when its speed probe finishes, and when tests that
run beside this one take memory, disk space or CPU time.
"""

import json

_MACHINE_REPORTS = {"NodeGatheredInfo", "ConditionRaised", "ConditionCleared"}


def list_own_records(home):
    """Return the logged records, without the node's reports on its machine."""
    return [record for record in home.records() if record["event"]["type"] not in _MACHINE_REPORTS]


def count_own_bytes(home):
    """Return the size of the lines that hold those records."""
    lines = (json.dumps(record, separators=(",", ":"), ensure_ascii=False) + "\n" for record in list_own_records(home))
    return sum(len(line.encode()) for line in lines)
