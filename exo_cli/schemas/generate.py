"""Writing: the JSON Schema of each kind of document, from its shape."""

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
# What is printed as it is, with nothing around it.
BARE: dict[str, tuple[TypeAdapter[Any], str]] = {
    "Delta": (TypeAdapter(Delta), "A line of --watch -o jsonl."),
    "Record": (TypeAdapter(Record), "A line of exo events."),
    "State": (state.ADAPTER, "What exo state prints."),
}

KINDS = (*(each.__name__ for each in SINGLE), *(f"{each.__name__}List" for each in LISTED), ERROR, *BARE)


def texts() -> dict[str, str]:
    """The file of every kind, by its name."""
    single, listed = (
        [_document(each, key) for each in shapes] for shapes, key in ((SINGLE, "item"), (LISTED, "items"))
    )
    error = _around(Failure, {"error": None}, "An error, one line on stderr.")
    bare = [_headed(about, cast("Plain", _tidy(shape.json_schema()))) for shape, about in BARE.values()]
    documents = zip(KINDS, [*single, *listed, error, *bare], strict=True)
    return {f"{kind}{SUFFIX}": json.dumps(each, indent=1) + "\n" for kind, each in documents}


def _document(shape: type[BaseModel], key: str) -> Plain:
    name = shape.__name__ + ("List" if key == "items" else "")
    head: Plain = {"kind": {"const": name}, "schema": {"const": 1}, "revision": {"type": ["integer", "null"]}}
    return _around(shape, {**head, key: None}, f"What is printed with -o json: {name}.")


def _around(shape: type[BaseModel], properties: Plain, description: str) -> Plain:
    """The schema of an object whose last property holds the shape; `items` has many."""
    inner = cast("Plain", _tidy(shape.model_json_schema()))
    parts = inner.pop("$defs", {})
    key = next(reversed(properties))
    properties = {**properties, key: {"type": "array", "items": inner} if key == "items" else inner}
    around: Plain = {"type": "object", "properties": properties, "required": list(properties)}
    return _headed(description, {**around, **({"$defs": parts} if parts else {})})


def _headed(description: str, schema: Plain) -> Plain:
    head = {"$schema": "https://json-schema.org/draft/2020-12/schema", "description": ""}
    return head | schema | {"description": description}


def _tidy(schema: object, *, names: bool = False) -> object:
    """Without what repeats names, and open to fields of newer versions. `names`: the keys are those of fields."""
    if isinstance(schema, list):
        return [_tidy(each) for each in cast("list[object]", schema)]
    if not isinstance(schema, dict):
        return schema
    return {
        key: _tidy(each, names=key in {"properties", "$defs"} and not names)
        for key, each in cast("Plain", schema).items()
        if names or not (key in {"title", "default"} or (key == "additionalProperties" and each is False))
    }
