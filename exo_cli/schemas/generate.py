"""Generate the JSON Schema of each document kind from its pydantic model."""

import json
from typing import Any, cast

from pydantic import BaseModel, TypeAdapter

from exo_cli.engine.core import state
from exo_cli.engine.core.events import Record
from exo_cli.schemas import ERROR, SUFFIX
from exo_cli.schemas.models import (
    Awaited,
    Change,
    Chat,
    Cluster,
    Delta,
    Failure,
    Finding,
    FoundModel,
    Instance,
    Invitation,
    KindOfPlan,
    LogLine,
    Model,
    ModelFit,
    Node,
    NodeModel,
    Plain,
    Plugin,
    Reached,
    Reason,
    Rotation,
    Runner,
    Setting,
    Status,
    Task,
    Version,
)
from exo_cli.schemas.replay import Alignment, Lanes, Parting, Replay, Rerun, Trial

SINGLE = (
    Alignment, Chat, Cluster, Instance, Invitation, Lanes, Model, Node, Parting, Replay, Rerun, Rotation, Runner,
    Status, Task, Trial, Version,
)  # fmt: skip
LISTED = (
    Awaited, Change, Finding, FoundModel, Instance, KindOfPlan, LogLine, Model, ModelFit, Node, NodeModel, Plugin,
    Reached, Reason, Runner, Setting, Task,
)  # fmt: skip
# Kinds that are printed without an envelope.
BARE: dict[str, tuple[TypeAdapter[Any], str]] = {
    "Delta": (TypeAdapter(Delta), "A line of --watch -o jsonl."),
    "Record": (TypeAdapter(Record), "A line of exo events."),
    "State": (state.ADAPTER, "Output of exo state."),
}

KINDS = (*(model.__name__ for model in SINGLE), *(f"{model.__name__}List" for model in LISTED), ERROR, *BARE)


def texts() -> dict[str, str]:
    """Return the contents of every schema file, keyed by file name."""
    item_schemas, list_schemas = (
        [_document(model, key) for model in models] for models, key in ((SINGLE, "item"), (LISTED, "items"))
    )
    error = _around(Failure, {"error": None}, "An error, printed as one line on stderr.")
    unwrapped = [
        _headed(description, cast("Plain", _tidy(adapter.json_schema()))) for adapter, description in BARE.values()
    ]
    documents = zip(KINDS, [*item_schemas, *list_schemas, error, *unwrapped], strict=True)
    return {f"{kind}{SUFFIX}": json.dumps(schema, indent=1) + "\n" for kind, schema in documents}


def _document(shape: type[BaseModel], key: str) -> Plain:
    name = shape.__name__ + ("List" if key == "items" else "")
    head: Plain = {"kind": {"const": name}, "schema": {"const": 1}, "revision": {"type": ["integer", "null"]}}
    return _around(shape, {**head, key: None}, f"Output of -o json: {name}.")


def _around(shape: type[BaseModel], properties: Plain, description: str) -> Plain:
    """Build an object schema whose last property holds `model`, or an array of them if it is named `items`."""
    inner = cast("Plain", _tidy(shape.model_json_schema()))
    definitions = inner.pop("$defs", {})
    key = next(reversed(properties))
    properties = {**properties, key: {"type": "array", "items": inner} if key == "items" else inner}
    envelope: Plain = {"type": "object", "properties": properties, "required": list(properties)}
    return _headed(description, {**envelope, **({"$defs": definitions} if definitions else {})})


def _headed(description: str, schema: Plain) -> Plain:
    head = {"$schema": "https://json-schema.org/draft/2020-12/schema", "description": ""}
    return head | schema | {"description": description}


def _tidy(schema: object, *, names: bool = False) -> object:
    """Strip titles and defaults from a schema, and allow fields added by newer versions.

    `keys_are_names` means the keys at this level are field or definition names, not schema keywords.
    """
    if isinstance(schema, list):
        return [_tidy(value) for value in cast("list[object]", schema)]
    if not isinstance(schema, dict):
        return schema
    return {
        key: _tidy(value, names=key in {"properties", "$defs"} and not names)
        for key, value in cast("Plain", schema).items()
        if names or not (key in {"title", "default"} or (key == "additionalProperties" and value is False))
    }
