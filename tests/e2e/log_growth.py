"""The part of a node's event log that a test causes.

A node also reports when other programs take or free memory or disk space, as tests that run beside this one do.
"""

import json

_FREE_SPACE_FACTS = ("memory_available_bytes", "free_disk_bytes")


def list_own_records(home):
    """Return the logged records, without reports that the free memory or disk space changed by a 32nd."""
    records, facts_by_node = [], {}
    for record in home.records():
        event = record["event"]
        if new := event.get("facts"):
            old, facts_by_node[event["node_id"]] = facts_by_node.get(event["node_id"], new), new
            if any(abs(new[name] - old[name]) > old[name] / 32 for name in _FREE_SPACE_FACTS):
                continue
        records.append(record)
    return records


def count_own_bytes(home):
    """Return the size of the lines that hold those records."""
    lines = (json.dumps(record, separators=(",", ":"), ensure_ascii=False) + "\n" for record in list_own_records(home))
    return sum(len(line.encode()) for line in lines)
