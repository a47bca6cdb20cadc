"""Judges what `-o json` printed by the schema of its kind, and whether that schema knows every field."""

import json
from typing import Any

import jsonschema_rs

from exo_cli import schemas


def judged(written: str, kind: str | None = None) -> dict[str, Any]:
    """The document, which is as its schema says; a field that is not in there is an error here.

    `kind` is of one that does not say it.
    """
    document = json.loads(written)
    kind = kind or document.get("kind", schemas.ERROR_KIND)
    schema = closed(json.loads(schemas.read_schema(kind)))
    faults = [f"{each.instance_path}: {each.message}" for each in jsonschema_rs.iter_errors(schema, document)]
    assert not faults, (kind, faults)
    return document


def closed(schema: Any) -> Any:
    """The schema with no room for what it does not name."""
    if isinstance(schema, list):
        return [closed(each) for each in schema]
    if not isinstance(schema, dict):
        return schema
    inner = {key: closed(each) for key, each in schema.items()}
    return {"additionalProperties": False} | inner if isinstance(schema.get("properties"), dict) else inner
