"""JSON Schemas for `-o json` output, one file per document kind.

`models` and `replay` define the documents, and `generate` renders the files. This module only reads the files, so
commands avoid importing pydantic.
"""

import json
from pathlib import Path
from typing import Any

SCHEMA_DIR = Path(__file__).parent
SCHEMA_SUFFIX = ".schema.json"
ERROR_KIND = "Error"
# The document kinds each command prints. `--fields` and `-o value=PATH` select from their fields.
KINDS_BY_COMMAND = {
    "apply": ("ChangeList",),
    "bench": ("BenchmarkList",),
    "cluster init": ("Invitation",),
    "cluster invite": ("Invitation",),
    "cluster join": ("Cluster",),
    "cluster promote": ("Node",),
    "cluster rotate": ("Rotation",),
    "cluster show": ("Cluster",),
    "cluster topology": ("LinkList",),
    "config explain": ("SettingList",),
    "delete": ("InstanceList",),
    "diff": ("ChangeList",),
    "doctor": ("FindingList",),
    "doctor network": ("ReachedList",),
    "image": ("ImageList",),
    "models": ("ModelList",),
    "models add": ("Model",),
    "models convert": ("Model",),
    "models fit": ("ModelFitList",),
    "models import": ("Model",),
    "models list": ("ModelList", "NodeModelList"),
    "models pull": ("Model",),
    "models rm": ("Model",),
    "models search": ("FoundModelList",),
    "models show": ("Model",),
    "models verify": ("Model",),
    "node drain": ("Node",),
    "node list": ("NodeList",),
    "node logs": ("LogLineList",),
    "node show": ("Node",),
    "node start": ("Node",),
    "node uncordon": ("Node",),
    "place": ("Instance", "KindOfPlanList"),
    "plugin doctor": ("PluginList",),
    "plugin list": ("PluginList",),
    "runners": ("RunnerList", "ReasonList"),
    "runners forget": ("Runner",),
    "runners list": ("RunnerList",),
    "runners restart": ("Instance", "Runner"),
    "runners why": ("ReasonList",),
    "status": ("Status",),
    "tasks": ("TaskList",),
    "tasks cancel": ("Task",),
    "tasks list": ("TaskList",),
    "tasks show": ("Task",),
    "version": ("Version",),
    "wait": ("AwaitedList",),
}


def list_kinds() -> list[str]:
    """Return the names of all document kinds, including `Error`."""
    return sorted(path.name.removesuffix(SCHEMA_SUFFIX) for path in SCHEMA_DIR.glob(f"*{SCHEMA_SUFFIX}"))


def read_schema(kind: str) -> str:
    """Return the JSON Schema text for a document kind."""
    return (SCHEMA_DIR / f"{kind}{SCHEMA_SUFFIX}").read_text(encoding="utf-8")


def get_command_fields(command: str) -> tuple[str, ...]:
    """Return the field names of the items a command prints, or `()` if any field is allowed."""
    fields_per_kind = [get_kind_fields(kind) for kind in KINDS_BY_COMMAND.get(command, ())]
    return tuple(dict.fromkeys(name for names in fields_per_kind for name in names)) if all(fields_per_kind) else ()


def get_kind_fields(kind: str) -> tuple[str, ...]:
    """Return the item field names of a document kind, or `()` if any field is allowed (e.g. plugin kinds)."""
    if kind not in list_kinds():
        return ()
    properties: dict[str, Any] = json.loads(read_schema(kind))["properties"]
    item: dict[str, Any] = properties["items"]["items"] if "items" in properties else properties["item"]
    return () if item.get("additionalProperties") else tuple(item["properties"])
