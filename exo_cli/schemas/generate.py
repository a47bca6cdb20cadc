"""Generate the JSON Schema of each document kind from its pydantic model."""

import json
from typing import Any, cast

from pydantic import BaseModel, TypeAdapter

from exo_cli.engine.core import state
from exo_cli.engine.core.events import Record
from exo_cli.engine.core.protocol.benchmark import Benchmark
from exo_cli.schemas import ERROR_KIND, SCHEMA_SUFFIX
from exo_cli.schemas.models import (
    Awaited,
    Change,
    Chat,
    Cluster,
    Delta,
    Failure,
    Finding,
    FoundModel,
    Image,
    Instance,
    Invitation,
    JsonObject,
    KindOfPlan,
    Link,
    LogLine,
    Model,
    ModelFit,
    Node,
    NodeModel,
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

ITEM_MODELS = (
    Alignment, Chat, Cluster, Instance, Invitation, Lanes, Model, Node, Parting, Replay, Rerun, Rotation, Runner,
    Status, Task, Trial, Version,
)  # fmt: skip
LIST_MODELS = (
    Awaited, Benchmark, Change, Finding, FoundModel, Instance, KindOfPlan, LogLine, Model, ModelFit, Node, NodeModel,
    Link, Plugin, Image, Reached, Reason, Runner, Setting, Task,
)  # fmt: skip
# Kinds that are printed without an envelope.
UNWRAPPED_KINDS: dict[str, tuple[TypeAdapter[Any], str]] = {
    "Delta": (TypeAdapter(Delta), "A line of --watch -o jsonl."),
    "Record": (TypeAdapter(Record), "A line of exo events."),
    "State": (state.ADAPTER, "Output of exo state."),
}

KINDS = (
    *(model.__name__ for model in ITEM_MODELS),
    *(f"{model.__name__}List" for model in LIST_MODELS),
    ERROR_KIND,
    *UNWRAPPED_KINDS,
)


def render_schema_files() -> dict[str, str]:
    """Return the contents of every schema file, keyed by file name."""
    item_schemas, list_schemas = (
        [_build_document_schema(model, key) for model in models]
        for models, key in ((ITEM_MODELS, "item"), (LIST_MODELS, "items"))
    )
    error = _build_envelope_schema(Failure, {"error": None}, "An error, printed as one line on stderr.")
    unwrapped = [
        _add_schema_header(description, cast("JsonObject", _simplify_schema(adapter.json_schema())))
        for adapter, description in UNWRAPPED_KINDS.values()
    ]
    documents = zip(KINDS, [*item_schemas, *list_schemas, error, *unwrapped], strict=True)
    return {f"{kind}{SCHEMA_SUFFIX}": json.dumps(schema, indent=1) + "\n" for kind, schema in documents}


def _build_document_schema(model: type[BaseModel], key: str) -> JsonObject:
    name = model.__name__ + ("List" if key == "items" else "")
    head: JsonObject = {"kind": {"const": name}, "schema": {"const": 1}, "revision": {"type": ["integer", "null"]}}
    return _build_envelope_schema(model, {**head, key: None}, f"Output of -o json: {name}.")


def _build_envelope_schema(model: type[BaseModel], properties: JsonObject, description: str) -> JsonObject:
    """Build an object schema whose last property holds `model`, or an array of them if it is named `items`."""
    inner = cast("JsonObject", _simplify_schema(model.model_json_schema()))
    definitions = inner.pop("$defs", {})
    key = next(reversed(properties))
    properties = {**properties, key: {"type": "array", "items": inner} if key == "items" else inner}
    envelope: JsonObject = {"type": "object", "properties": properties, "required": list(properties)}
    return _add_schema_header(description, {**envelope, **({"$defs": definitions} if definitions else {})})


def _add_schema_header(description: str, schema: JsonObject) -> JsonObject:
    head = {"$schema": "https://json-schema.org/draft/2020-12/schema", "description": ""}
    return head | schema | {"description": description}


def _simplify_schema(schema: object, *, keys_are_names: bool = False) -> object:
    """Strip titles and defaults from a schema, and allow fields added by newer versions.

    `keys_are_names` means the keys at this level are field or definition names, not schema keywords.
    """
    if isinstance(schema, list):
        return [_simplify_schema(value) for value in cast("list[object]", schema)]
    if not isinstance(schema, dict):
        return schema
    return {
        key: _simplify_schema(value, keys_are_names=key in {"properties", "$defs"} and not keys_are_names)
        for key, value in cast("JsonObject", schema).items()
        if keys_are_names or not (key in {"title", "default"} or (key == "additionalProperties" and value is False))
    }
