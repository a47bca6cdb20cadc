"""The one table of renamed JSON keys and kinds, which maps each new (standard) name to its old (released) name.

A key's "standard" name is its current one, and its "released" name is the one that earlier releases used.
Code, tables and docs use the standard names. JSON output and RPC results carry both, so scripts and plugins keep
working, and a command can call a node of another version.
"""

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple


class Released(NamedTuple):
    """A released key. `values` maps the standard values that differ to the released ones."""

    key: str
    values: Mapping[str, str] | None = None

    @property
    def standard_values(self) -> dict[str, str]:
        """The standard value for each released one that differs."""
        return {old: new for new, old in (self.values or {}).items()}


RELEASED_KINDS = {
    "EditCheck": "Trial",
    "LogComparison": "Alignment",
    "PlanOption": "KindOfPlan",
    "PortProbe": "Reached",
    "ReducerComparison": "Parting",
    "SearchResult": "FoundModel",
    "Timeline": "Lanes",
    "WaitTarget": "Awaited",
}
"""A document's `kind` keeps the released name, and its `type` has the standard one."""

_MASTER_LINK = {"peer_errors": Released("tried"), "uncontacted_seeds": Released("unmet")}
_NODE = {
    **_MASTER_LINK,
    "isolation_warning": Released("alone"),
    "beacon.peers": Released("heard"),
    "beacon.disabled_reason": Released("off"),
}
_MODEL_COPY = {
    "state": Released("status", {"complete": "whole"}),
    "on_disk_bytes": Released("here_bytes"),
    "source": Released("keeper"),
}
_NOTES = {
    "notes.findings_omitted": Released("findings_left_out"),
    "notes.dominant_entity.entity_type": Released("sort"),
    "notes.dominant_entity": Released("mostly"),
}
RELEASED_KEYS: Mapping[str, Mapping[str, Released]] = {
    "Cluster": {f"nodes.{path}": released for path, released in _NODE.items()},
    "EditCheck": {"removed": Released("vanished"), "fails_check": Released("grave")},
    "Finding": {"status": Released("state", {"ok": "well", "warning": "note", "failed": "wrong"})},
    "Instance": {"request": Released("wish"), "matching_instances": Released("fitting")},
    "LogComparison": {
        **_NOTES,
        "logs.current": Released("kept"),
        "logs.divergence_index": Released("parts_at"),
        "logs.divergence": Released("fate"),
        "last_common_index": Released("agreed_upto"),
        "authoritative_log": Released("history"),
    },
    "Model": {**_MODEL_COPY, "verified": Released("right")},
    "Node": _NODE,
    "NodeModel": _MODEL_COPY,
    "Plugin": {
        "status": Released("standing", {"active": "runs", "invalid name": "not a command's name"}),
        "import_time": Released("import_said"),
        "import_status": Released("health", {"ok": "well", "not checked": "not looked into"}),
    },
    "PortProbe": {
        "service": Released("part"),
        "status": Released(
            "state",
            {
                "ok": "well",
                "unknown host": "unknown name",
                "connection refused": "nobody there",
                "secret mismatch": "other secret",
                "version mismatch": "other version",
                "not an exo node": "no node",
                "no response": "silent",
                "no multicast": "not heard",
            },
        ),
    },
    "ReducerComparison": {
        "diverging_record": Released("parts_at"),
        "first_differences": Released("there"),
        "final_differences": Released("at_end"),
    },
    "Replay": {
        **_NOTES,
        "history.entity_types": Released("sorts"),
        "history.records": Released("moments"),
        "history.records_omitted": Released("left_out"),
        "history.resume_index": Released("left_out_before"),
        "history.final_state": Released("now"),
        "history.journal": Released("refused"),
        "history": Released("story"),
        "statistics.busiest.entity_type": Released("sort"),
        "statistics.busiest.peak_per_minute": Released("most_in_minute"),
        "records": Released("moments"),
        "upstream_differences": Released("compared"),
    },
    "Rerun": {"difference.changes.actual": Released("now")},
    "Rotation": {"unconfirmed": Released("late"), "excluded": Released("outside")},
    "SearchResult": {"local": Released("here")},
    "Status": _MASTER_LINK,
    "Task": {"stage": Released("phase", {"prefill": "reading", "decode": "writing"})},
    "Timeline": {
        "spans_omitted": Released("left_out"),
        "lanes.entity_type": Released("sort"),
        "lanes.instance_id": Released("of"),
        "lanes.rejections": Released("refused"),
    },
}
"""By standard kind, then by the path of the standard key. A path passes through objects and lists.

The keys inside a renamed object come before it.
"""


def kind_fields(kind: str, suffix: str = "") -> dict[str, str]:
    """Return the keys that name a document of the standard `kind`. `suffix` is `List` for a list."""
    released = RELEASED_KINDS.get(kind)
    return {"kind": released + suffix, "type": kind + suffix} if released else {"kind": kind + suffix}


def standard_kind(kind: str) -> str:
    """Return the standard name of a kind, or of a list kind, given either name."""
    for name, released in RELEASED_KINDS.items():
        if kind in {released, f"{released}List"}:
            return kind.replace(released, name)
    return kind


def add_aliases(kind: str, item: Any, within: tuple[str, ...] = ()) -> Any:
    """Return a copy of a JSON `item` of this `kind` in which each renamed key appears under its new and its old name.

    If `item` only wraps the objects of this kind, as in `{"items": [...]}`, `within` lists the wrapping keys.
    """
    for new_key_path, old_name in RELEASED_KEYS.get(kind, {}).items():
        full_paths = [f"{wrapper}.{new_key_path}" for wrapper in within] if within else [new_key_path]
        for full_path in full_paths:
            item = _apply_rename(item, full_path, old_name, include_old_key=True)
    return item


def hide_aliases(kind: str, item: Any, *, keep_values: bool = False) -> Any:
    """Return a copy of an item without its released keys. `keep_values` keeps those whose values were renamed too."""
    for path, released in RELEASED_KEYS.get(kind, {}).items():
        item = _apply_rename(item, path, released, include_old_key=keep_values and released.values is not None)
    return item


def _apply_rename(value: Any, new_key_path: str, old_name: Released, *, include_old_key: bool) -> Any:
    """Return a copy of a JSON `value` in which one renamed key has its new name, and optionally its old name too.

    For example, with the path "beacon.peers" and the old key "heard", `{"beacon": {"heard": 1}}` becomes
    `{"beacon": {"peers": 1}}`. With `include_old_key`, it becomes `{"beacon": {"heard": 1, "peers": 1}}`.
    """
    key, _, subpath = new_key_path.partition(".")
    if isinstance(value, list):
        return [_apply_rename(element, new_key_path, old_name, include_old_key=include_old_key) for element in value]
    if not isinstance(value, Mapping) or (subpath and key not in value):
        return value  # the path does not exist here
    if subpath:
        return {**value, key: _apply_rename(value[key], subpath, old_name, include_old_key=include_old_key)}
    pairs = _with_both_names(value, key, old_name)
    return {name: field for name, field in pairs if include_old_key or name != old_name.key}


def _with_both_names(item: Mapping[str, Any], key: str, released: Released) -> Iterator[tuple[str, Any]]:
    """Yield an item's (name, value) pairs, adding whichever of the standard `key` and the released key is missing.

    The added key comes right after its counterpart, with the value translated if that was renamed too.
    """
    renamed_values = (released.values or {}).items()
    for name, value in item.items():
        yield name, value
        if name == key and released.key not in item:
            released_value = next((old for new, old in renamed_values if new == value), value)
            yield released.key, released_value
        elif name == released.key and key not in item:
            standard_value = next((new for new, old in renamed_values if old == value), value)
            yield key, standard_value
