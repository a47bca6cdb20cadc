"""Generate the JSON Schema of each document kind from its TypedDict."""

import json
from typing import Any, cast

from pydantic import TypeAdapter, create_model

from exo_cli.engine.client.port_probe import PortProbe
from exo_cli.engine.core import state
from exo_cli.engine.core.events import Record
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.options_model import OptionsModel
from exo_cli.engine.core.placement_options import InstanceOptions, PresetOptions
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.rpc.validation import to_pydantic
from exo_cli.engine.core.replay import reports
from exo_cli.schemas import ERROR_KIND, SCHEMA_SUFFIX, documents, format_schema


class Replay(reports.Replay):
    """The state after replaying a log, with any query results."""

    state: state.State  # type: ignore[misc]  # the schema of the JSON object that the report holds


ITEM_TYPES = (
    rpc.Cluster, rpc.Instance, rpc.Invitation, rpc.Model, rpc.Node, rpc.Rotation, rpc.Runner, rpc.SelfTest, rpc.Status,
    rpc.Task, documents.Chat, documents.Conversation, documents.Version,
    Replay, reports.EditCheck, reports.LogComparison, reports.ReducerComparison, reports.Rerun, reports.Timeline,
)  # fmt: skip
LIST_TYPES = (
    rpc.Benchmark, rpc.Instance, rpc.Link, rpc.Model, rpc.ModelFit, rpc.Node, rpc.NodeModel, rpc.PlanOption, rpc.Reason,
    rpc.FinishedTask, rpc.Recommendation, rpc.Runner, rpc.SearchResult, rpc.Task, rpc.TuningTrial, rpc.WaitTarget,
    rpc.Change, rpc.ModelRevision,
    documents.Finding, documents.Image, documents.LogLine, documents.Plugin, PortProbe,
    documents.Conversation, documents.Setting, documents.SkippedFile,
)  # fmt: skip
_OPTIONS_CLASSES: dict[type, type] = {rpc.Instance: InstanceOptions, rpc.Model: PresetOptions}
_RECORD = create_model("Record", __base__=Record, __doc__=Record.__doc__, cursor=(str, None))
# Kinds that are printed without an envelope.
UNWRAPPED_KINDS: dict[str, tuple[TypeAdapter[Any], str]] = {
    "Delta": (TypeAdapter(to_pydantic(documents.Delta)), "A line of --watch -o jsonl."),
    "Record": (TypeAdapter(_RECORD), "A line of exo events."),
    "State": (state.ADAPTER, "Output of exo state."),
}


def render_schema_files() -> dict[str, str]:
    """Return the contents of every schema file, keyed by file name."""
    schemas = [_build_document_schema(item_type, "item") for item_type in ITEM_TYPES]
    schemas += [_build_document_schema(item_type, "items") for item_type in LIST_TYPES]
    by_kind = {schema["properties"]["kind"]["const"]: schema for schema in schemas}
    by_kind[ERROR_KIND] = _build_envelope_schema(rpc.Failure, {}, "error", "An error, printed as one line on stderr.")
    for kind, (adapter, description) in UNWRAPPED_KINDS.items():
        by_kind[kind] = _add_schema_header(description, cast("JsonObject", _simplify_schema(adapter.json_schema())))
    _share_definitions(by_kind)
    return {f"{kind}{SCHEMA_SUFFIX}": format_schema(schema) for kind, schema in by_kind.items()}


def _share_definitions(by_kind: dict[str, JsonObject]) -> None:
    """Deduplicate identical `$defs` in place: the last schema keeps each one, and the others refer to its file."""
    owner_by_definition: dict[tuple[str, str], str] = {}
    for kind, schema in reversed(by_kind.items()):
        definitions = schema.get("$defs", {})
        for name, definition in definitions.items():
            owner = owner_by_definition.setdefault((name, json.dumps(definition)), kind)
            if owner != kind:
                definitions[name] = {"$ref": f"{owner}{SCHEMA_SUFFIX}#/$defs/{name}"}


def _build_document_schema(item_type: type, key: str) -> JsonObject:
    """Build the schema of a `-o json` document that holds one item (`key` is `item`) or a list (`items`)."""
    name = item_type.__name__
    is_list = key == "items"
    suffix = "List" if is_list else ""
    properties = {"kind": {"const": name + suffix}, "schema": {"const": 1}, "revision": {"type": ["integer", "null"]}}
    return _build_envelope_schema(item_type, properties, key, f"Output of -o json: {name}{suffix}.", is_list=is_list)


def _build_envelope_schema(
    item_type: type, header_properties: JsonObject, payload_key: str, description: str, *, is_list: bool = False
) -> JsonObject:
    """Build the schema of an object with a header and a payload. The payload is one item, or an array if `is_list`."""
    item_schema, definitions = _build_item_schema(item_type)
    payload_schema = {"type": "array", "items": item_schema} if is_list else item_schema
    properties = {**header_properties, payload_key: payload_schema}
    envelope: JsonObject = {"type": "object", "properties": properties, "required": list(properties)}
    if definitions:
        envelope["$defs"] = definitions
    return _add_schema_header(description, envelope)


def _build_item_schema(item_type: type) -> tuple[JsonObject, JsonObject]:
    """Return the schema of one item, and separately its `$defs`, which belong at the top of the document."""
    model = to_pydantic(item_type)
    if options_class := _OPTIONS_CLASSES.get(item_type):  # These items also carry placement options as fields.
        model = create_model(model.__name__, __base__=(OptionsModel, options_class, model), __doc__=model.__doc__)
    item_schema = cast("JsonObject", _simplify_schema(model.model_json_schema()))
    definitions = item_schema.pop("$defs", {})
    if item_type is rpc.WaitTarget:  # It also has the fields of the resource that was awaited.
        item_schema["additionalProperties"] = True
    return item_schema, definitions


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
    simplified: JsonObject = {}
    for key, value in cast("JsonObject", schema).items():
        if keys_are_names:
            simplified[key] = _simplify_schema(value)
            continue
        forbids_new_fields = key == "additionalProperties" and value is False
        if key not in {"title", "default"} and not forbids_new_fields:
            simplified[key] = _simplify_schema(value, keys_are_names=key in {"properties", "$defs"})
    return simplified
