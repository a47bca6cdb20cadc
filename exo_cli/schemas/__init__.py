"""JSON Schemas for `-o json` output, one file per document kind.

`protocol.rpc`, `documents` and `replay.reports` define the documents, and `make docs` renders the files. This module
only reads the files, so commands avoid importing pydantic. A definition that several schemas share is stored in one
file, to which the others refer.
"""

import json
from functools import cache
from pathlib import Path
from typing import Any

SCHEMA_DIR = Path(__file__).parent
SCHEMA_SUFFIX = ".schema.json"
ERROR_KIND = "Error"
# The document kinds each command prints. `--fields` and `-o value=PATH` select from their fields.
KINDS_BY_COMMAND = {
    "apply": ("ChangeList", "ModelRevisionList"),
    "bench": ("BenchmarkList", "TuningTrialList"),
    "cluster init": ("Invitation",),
    "cluster invite": ("Invitation",),
    "cluster join": ("Cluster",),
    "cluster promote": ("Node",),
    "cluster recover": ("Node",),
    "cluster rotate": ("Rotation",),
    "cluster show": ("Cluster",),
    "cluster topology": ("LinkList",),
    "config explain": ("SettingList",),
    "delete": ("InstanceList",),
    "diff": ("ChangeList",),
    "doctor": ("FindingList", "SelfTest"),
    "doctor network": ("PortProbeList",),
    "history": ("ConversationList",),
    "history list": ("ConversationList",),
    "history search": ("ConversationList",),
    "history show": ("Conversation",),
    "image": ("ImageList",),
    "models": ("ModelList",),
    "models add": ("Model",),
    "models convert": ("Model",),
    "models fit": ("ModelFitList", "RecommendationList"),
    "models import": ("Model",),
    "models list": ("ModelList", "NodeModelList"),
    "models pull": ("Model", "ModelList"),
    "models rm": ("Model", "ModelList"),
    "models search": ("SearchResultList",),
    "models show": ("Model",),
    "models verify": ("Model",),
    "node drain": ("Node",),
    "node list": ("NodeList",),
    "node logs": ("LogLineList",),
    "node show": ("Node",),
    "node start": ("Node",),
    "node uncordon": ("Node",),
    "place": ("Instance", "PlanOptionList"),
    "adopt": ("Instance", "InstanceList"),
    "plugin doctor": ("PluginList",),
    "plugin list": ("PluginList",),
    "ps": ("InstanceList",),
    "runners": ("RunnerList", "ReasonList"),
    "runners forget": ("Runner",),
    "runners list": ("RunnerList",),
    "runners restart": ("Instance", "Runner"),
    "runners why": ("ReasonList",),
    "status": ("Status",),
    "tasks": ("TaskList", "FinishedTaskList"),
    "tasks cancel": ("Task",),
    "tasks list": ("TaskList", "FinishedTaskList"),
    "tasks show": ("Task",),
    "version": ("Version",),
    "wait": ("WaitTargetList",),
}


def list_kinds() -> list[str]:
    """Return the `kind` of every document, including `Error`."""
    return sorted(path.name.removesuffix(SCHEMA_SUFFIX) for path in SCHEMA_DIR.glob(f"*{SCHEMA_SUFFIX}"))


def read_schema(kind: str) -> str:
    """Return the schema of one of `list_kinds()`, with shared definitions inlined."""
    schema = _load_kind(kind)
    load_file_once = cache(_load_file)
    definitions = schema.get("$defs", {})
    for name, definition in definitions.items():
        file_name, _, _ = definition.get("$ref", "").partition("#")  # FILE#/$defs/NAME
        if file_name:
            definitions[name] = load_file_once(file_name)["$defs"][name]
    return format_schema(schema)


def format_schema(schema: dict[str, Any]) -> str:
    """Return the text of a schema, as it is stored and printed."""
    return json.dumps(schema, indent=1) + "\n"


def _load_kind(kind: str) -> dict[str, Any]:
    return _load_file(f"{kind}{SCHEMA_SUFFIX}")


def _load_file(file_name: str) -> dict[str, Any]:
    schema: dict[str, Any] = json.loads((SCHEMA_DIR / file_name).read_text(encoding="utf-8"))
    return schema


def get_command_fields(command: str) -> tuple[str, ...]:
    """Return the field names of the items a command prints, or `()` if any field is allowed."""
    fields_per_kind = [get_kind_fields(kind) for kind in KINDS_BY_COMMAND.get(command, ())]
    if not all(fields_per_kind):
        return ()
    return tuple(dict.fromkeys(name for names in fields_per_kind for name in names))


def get_kind_fields(kind: str) -> tuple[str, ...]:
    """Return the field names of a document kind's items.

    Return `()`, which means that any field is allowed, if the kind is unknown or its items accept additional fields.
    """
    if kind not in list_kinds():
        return ()
    properties: dict[str, Any] = _load_kind(kind)["properties"]
    # A list document has an array `items`, whose element schema is under JSON Schema's keyword `items`.
    item: dict[str, Any] = properties["items"]["items"] if "items" in properties else properties["item"]
    if item.get("additionalProperties"):
        return ()
    return tuple(item["properties"])
