"""The part of a node's event log that a test causes.

A node also reports when other programs take or free memory or disk space, or overload the machine, as tests that run
beside this one do.
"""

import json

_OVERLOAD_CONDITIONS = {"memory_pressure", "cpu_throttled", "disk_slow", "log_lagging"}


def _list_memory_usage(facts):
    host = facts.get("host", {})
    return [facts["memory_available_bytes"], host.get("free_bytes", 0), host.get("overcommit_limit_bytes", 0)]


def _has_other_free_space(old, new):
    if abs(new["free_disk_bytes"] - old["free_disk_bytes"]) > old["free_disk_bytes"] / 32:
        return True
    pairs = zip(_list_memory_usage(old), _list_memory_usage(new), strict=True)
    return any(abs(after - before) > new["memory_bytes"] / 32 for before, after in pairs)


def list_own_records(home):
    """Return the logged records, without reports of an overload, or that the free space changed by a 32nd."""
    records, facts_by_node = [], {}
    for record in home.records():
        event = record["event"]
        if event.get("condition", {}).get("kind") in _OVERLOAD_CONDITIONS:
            continue
        if new := event.get("facts"):
            old = facts_by_node.get(event["node_id"], new)
            facts_by_node[event["node_id"]] = new
            if _has_other_free_space(old, new):
                continue
        records.append(record)
    return records


def count_own_bytes(home):
    """Return the size of the lines that hold those records."""
    lines = (json.dumps(record, separators=(",", ":"), ensure_ascii=False) + "\n" for record in list_own_records(home))
    return sum(len(line.encode()) for line in lines)
