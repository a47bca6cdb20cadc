"""Strict validation of `-o json` output against the published schemas."""

import json
from typing import Any

import jsonschema_rs

from exo_cli import schemas


def validate_output(output: str, kind: str | None = None) -> dict[str, Any]:
    """Parse JSON output, assert that it matches its schema with no undeclared fields, and return it.

    Pass `kind` for a document that has no "kind" field.
    """
    document = json.loads(output)
    kind = kind or document.get("kind", schemas.ERROR_KIND)
    schema = forbid_extra_properties(json.loads(schemas.read_schema(kind)))
    errors = [f"{error.instance_path}: {error.message}" for error in jsonschema_rs.iter_errors(schema, document)]
    assert not errors, (kind, errors)
    return document


def forbid_extra_properties(schema: Any) -> Any:
    """Return a copy of `schema` in which objects default to `additionalProperties: false`."""
    if isinstance(schema, list):
        return [forbid_extra_properties(value) for value in schema]
    if not isinstance(schema, dict):
        return schema
    strict = {key: forbid_extra_properties(value) for key, value in schema.items()}
    return {"additionalProperties": False} | strict if isinstance(schema.get("properties"), dict) else strict
