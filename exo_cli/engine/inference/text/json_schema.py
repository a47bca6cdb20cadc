"""Rewrite a client's JSON schema into one that llguidance can enforce.

Narrowing keeps every output valid: it restates unsupported keywords, and limits objects to their declared keys because
models invent keys endlessly if they may. Relaxing drops constraints, so it never applies to a strict schema.
"""

import json
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from copy import deepcopy
from typing import Any, NamedTuple

from exo_cli.engine.core.lib.schema_refs import resolve_ref
from exo_cli.engine.core.limits import MAX_LLAMACPP_ARRAY_ITEMS
from exo_cli.engine.core.tasks import ChatParams
from exo_cli.engine.core.tools import Tool
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.cache_salt import salted_lru_cache
from exo_cli.engine.inference.text.structured_output import (
    TextChecker,
    check_schema_limits,
    sum_array_bounds,
    validate_schema,
)

Schema = dict[str, Any]
ANY_OBJECT = '{"type": "object"}'
_CACHE_SIZE = 512
_MAP_KEYWORDS = ("$defs", "definitions", "patternProperties", "properties")
_COMBINATORS = ("allOf", "anyOf", "oneOf")
_OBJECT_KEYWORDS = ("$ref", "const", "enum", "maxProperties", "minProperties", "patternProperties", *_COMBINATORS)
_CHILD_KEYWORDS = ("additionalItems", "additionalProperties", "items", "prefixItems", *_COMBINATORS)
_UNSUPPORTED_KEYWORDS = (
    "contains", "dependencies", "dependentRequired", "dependentSchemas", "else", "if", "maxContains", "minContains",
    "not", "propertyNames", "then", "unevaluatedItems", "unevaluatedProperties", "uniqueItems",
)  # fmt: skip
_PATTERNS_BY_LOOKAHEAD = {
    r"^(?!\.)(?!.*\.\.)": r"^[^.]+(\.[^.]+)*$",  # zod's email
    r"^(?!^[-+.]*$)": "[0-9]",  # pydantic's Decimal
}
_UUID4 = "^[0-9a-f]{8}-[0-9a-f]{4}-4[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}$"
_BASE64 = "^([A-Za-z0-9+/]{4})*([A-Za-z0-9+/][AQgw]==|[A-Za-z0-9+/]{2}[AEIMQUYcgkosw048]=)?$"
_PATTERNS_BY_FORMAT = {"uuid4": _UUID4, "base64": _BASE64}
_LEADING_LOOKAHEAD = re.compile(r"\^\(\?=([^()|]*)\)")
_ZOD_DURATION = r"^P(?:(\d+W)|(?!.*W)(?=\d|T\d)(\d+Y)?(\d+M)?(\d+D)?(T(?=\d)(\d+H)?(\d+M)?(\d+([.,]\d+)?S)?)?)$"


def build_response_schema(params: ChatParams) -> str | None:
    """Return the schema to enforce on a response. Raises EngineError if it is invalid, or strict and unsupported."""
    if params.json_schema is None:
        return None
    return _make_enforceable(params.json_schema, (_narrow, _relax) if params.relax_schema else (_narrow,))


def build_argument_schema(tool: Tool) -> str:
    """Return the schema to enforce on a tool's arguments, relaxed as far as needed unless the tool is strict.

    Raises:
        EngineError: The tool is strict and its schema is invalid or unsupported.
    """
    schema = {**(tool.parameters or {"properties": {}}), "type": "object"}
    rewrites = (_narrow,) if tool.strict else (_narrow, _relax, _keep_structure)
    try:
        return _make_enforceable(json.dumps(schema, ensure_ascii=False), rewrites, may_shrink=not tool.strict)
    except EngineError as error:
        if tool.strict:
            raise EngineError(f"strict tool {tool.name!a}: {error}", "bad_request") from error
        return ANY_OBJECT


def matches_argument_schema(tool: Tool, arguments: object) -> bool:
    """Whether the grammar of a tool's arguments would allow `arguments`, with its keys in any order."""
    schema = build_argument_schema(tool)
    if isinstance(arguments, dict):
        # The grammar fixes the order of the keys, so put the declared ones first, in the schema's order.
        declared = json.loads(schema).get("properties", ())
        ordered = {key: arguments[key] for key in declared if key in arguments}
        arguments = ordered | arguments
    checker = TextChecker(schema)
    return checker.accept(json.dumps(arguments, ensure_ascii=False)) and checker.is_accepting


def build_portable_parameters(parameters: Schema, *, relax: bool) -> Schema:
    """Restate a tool's schema for servers that decode it into fixed types. `relax` drops patterns and bounds.

    LM Studio requires an object with `properties`. Ollama rejects boolean schemas, and draft 3's `required: true`.
    """

    def as_object(schema: object) -> object:
        return schema if isinstance(schema, dict) else {}

    root = deepcopy(parameters) | {"type": "object"}
    root["properties"] = root.get("properties") or {}
    for schema in _walk(root):
        if isinstance(properties := schema.get("properties"), dict):
            schema["properties"] = {key: as_object(child) for key, child in properties.items() if child is not False}
        for keyword in _COMBINATORS:
            if isinstance(children := schema.get(keyword), list):
                schema[keyword] = [as_object(child) for child in children if child is not False]
        if schema.get("items") is True:
            schema["items"] = {}
        if not isinstance(schema.get("required"), list):
            schema.pop("required", None)
        if relax:
            for keyword in ("pattern", "format", "minLength", "maxLength", "minItems", "maxItems"):
                schema.pop(keyword, None)
    return root


class Properties(NamedTuple):
    """An object's schema, taken apart so that its keys can come in any order. Each value's schema stands alone."""

    schemas: Mapping[str, Schema]
    required: frozenset[str]


@salted_lru_cache(_CACHE_SIZE)
def split_properties(text: str) -> Properties | None:
    """Split the result of `build_argument_schema` into a standalone schema per property, and the required keys.

    Return None if the object has any constraint that those cannot express.
    """
    root = json.loads(text)
    references = [str(schema["$ref"]) for schema in _walk(root) if "$ref" in schema]
    allows_other_keys = root.get("additionalProperties") is not False
    constrains_whole_object = bool(root.keys() & _OBJECT_KEYWORDS)
    refers_only_to_definitions = all(reference.startswith(("#/$defs/", "#/definitions/")) for reference in references)
    if allows_other_keys or constrains_whole_object or not refers_only_to_definitions:
        return None
    definitions = {key: root[key] for key in ("$defs", "definitions") if key in root}
    schemas = dict[str, Schema]()
    for key, schema in root.get("properties", {}).items():
        if schema is False:  # The schema `false` forbids the key, and `true` allows any value.
            continue
        schemas[key] = ({} if schema is True else schema) | definitions
    required = frozenset(root.get("required", ()))
    return Properties(schemas, required) if required <= schemas.keys() else None


@salted_lru_cache(_CACHE_SIZE)
def _make_enforceable(text: str, rewrites: tuple[Callable[[Schema], None], ...], *, may_shrink: bool = False) -> str:
    """Rewrite the JSON schema `text` so that llguidance can enforce it, and forbid undeclared keys where possible.

    The first of the `rewrites` always runs, and each later one runs only if needed. With `may_shrink`, they may also
    simplify a schema that is too large. Raises EngineError if the rewritten schema is not enforceable.
    """
    try:
        root = json.loads(text)
        if not may_shrink:
            check_schema_limits(text)
    except ValueError, RecursionError:  # Python cannot parse the text, so the schema cannot be rewritten.
        validate_schema(text)  # This raises EngineError unless llguidance can enforce the text as it is.
        return text

    _inline_property_names(root)
    for rewrite in rewrites:
        for schema in _walk(root):
            rewrite(schema)
        if not _is_enforceable(root):
            continue
        must_shrink_arrays = may_shrink and sum_array_bounds(root) > MAX_LLAMACPP_ARRAY_ITEMS
        if not must_shrink_arrays:
            break

    # Check the schema before forbidding undeclared keys, which could make the branches of a oneOf look disjoint.
    open_schema = json.dumps(root, ensure_ascii=False)
    validate_schema(open_schema)
    with suppress(TypeError, AttributeError):  # A malformed definition passes the check above if nothing refers to it.
        _close_objects(root)
    return json.dumps(root, ensure_ascii=False) if _is_enforceable(root) else open_schema


def _inline_property_names(root: object) -> None:
    """Replace a reference in `propertyNames` with its target, because the rewrites do not follow references."""
    for schema in _walk(root):
        names = schema.get("propertyNames")
        if isinstance(names, dict) and names.keys() == {"$ref"}:
            schema["propertyNames"] = resolve_ref(root, str(names["$ref"])) or names


def _is_enforceable(schema: object) -> bool:
    try:
        validate_schema(json.dumps(schema, ensure_ascii=False))
    except EngineError:
        return False
    return True


def _walk(schema: object) -> Iterator[Schema]:
    """Yield a schema and its subschemas, each before its children are read, so that the caller may change it."""
    if isinstance(schema, list):
        for item in schema:
            yield from _walk(item)
    elif isinstance(schema, dict):
        yield schema
        for keyword in _MAP_KEYWORDS:
            if isinstance(children := schema.get(keyword), dict):
                yield from _walk(list(children.values()))
        yield from _walk([schema.get(keyword) for keyword in _CHILD_KEYWORDS])


def _narrow(schema: Schema) -> None:
    """Restate unsupported keywords without allowing any new value."""
    if schema.get("uniqueItems") is False:
        del schema["uniqueItems"]
    if isinstance(branches := schema.get("anyOf"), list):
        matches_nothing: Schema = {"not": {}}  # zod 3 writes this schema for `undefined`.
        schema["anyOf"] = [branch for branch in branches if branch != matches_nothing]
    _narrow_patterns(schema)
    # `propertyNames` is restated as `properties` or `patternProperties`, which must not overwrite existing ones.
    if isinstance(schema.get("propertyNames"), dict) and not schema.keys() & {"properties", "patternProperties"}:
        _narrow_property_names(schema)


def _narrow_patterns(schema: Schema) -> None:
    """Restate lookaheads and some string formats as plain patterns, all of which must match."""
    patterns = _split_lookahead(schema["pattern"]) if isinstance(schema.get("pattern"), str) else []
    format_name = str(schema.get("contentEncoding") or schema.get("format"))
    if format_name in _PATTERNS_BY_FORMAT:
        patterns.append(_PATTERNS_BY_FORMAT[format_name])
    all_of = schema.get("allOf", [])
    if patterns and isinstance(all_of, list):
        schema["pattern"] = patterns[0]
        if len(patterns) > 1:  # A schema has only one `pattern`, so the others go into `allOf`.
            schema["allOf"] = all_of + [{"pattern": pattern} for pattern in patterns[1:]]


def _split_lookahead(pattern: str) -> list[str]:
    """Replace a known lookahead, which llguidance lacks, with plain patterns that together imply `pattern`."""
    if pattern == _ZOD_DURATION:
        without_lookaheads = re.sub(r"\(\?[!=][^)]*\)", "", pattern)
        return [without_lookaheads, "[YMWDHS]$"]  # A duration must end in a unit.
    for lookahead, replacement in _PATTERNS_BY_LOOKAHEAD.items():
        if pattern.startswith(lookahead):
            return [f"^{pattern.removeprefix(lookahead)}", replacement]
    if match := _LEADING_LOOKAHEAD.match(pattern):  # `^(?=A)B` means both `^B` and `^A`.
        return [f"^{pattern[match.end() :]}", f"^{match[1]}"]
    return [pattern]


def _narrow_property_names(schema: Schema) -> None:
    """Restate `propertyNames` with `properties` or `patternProperties`, if its constraints allow that.

    The caller ensures that `schema` has neither `properties` nor `patternProperties` yet.
    """
    annotations = {"title", "description"}
    key_constraints = {key: value for key, value in schema["propertyNames"].items() if key not in annotations}
    if key_constraints.pop("type", "string") != "string":
        return
    if "pattern" in key_constraints:
        key_constraints.pop("format", None)  # zod adds the pattern that defines the format.
    value_schema = schema.get("additionalProperties", True)
    match key_constraints:
        case {"enum": list(keys), **rest} if not rest:
            schema["properties"] = {key: value_schema for key in keys if isinstance(key, str)}
        case {"pattern": str(pattern), **rest} if not rest:
            schema["patternProperties"] = {pattern: value_schema}
        case {"format": "uuid" | "uuid4", **rest} if not rest:
            schema["patternProperties"] = {_UUID4: value_schema}
        case _ if key_constraints and key_constraints.keys() <= {"minLength", "maxLength"}:
            min_length = key_constraints.get("minLength", 0)
            max_length = key_constraints.get("maxLength", "")
            schema["patternProperties"] = {f"^.{{{min_length},{max_length}}}$": value_schema}
        case _ if key_constraints:  # These cannot be restated.
            return
        case _:  # Any string is a valid key.
            pass
    del schema["propertyNames"]
    if key_constraints:
        schema["additionalProperties"] = False


def _relax(schema: Schema) -> None:
    """Drop the constraints that cannot be enforced, or replace them with an approximation that can."""
    for keyword in _UNSUPPORTED_KEYWORDS:
        schema.pop(keyword, None)
    for keyword in ("pattern", "format"):
        if keyword in schema and not _is_enforceable({"type": "string", keyword: schema[keyword]}):
            del schema[keyword]
    key_patterns = schema.get("patternProperties")
    if isinstance(key_patterns, dict) and not _is_enforceable({"patternProperties": dict.fromkeys(key_patterns, True)}):
        # The key patterns do not compile. As an approximation, allow any undeclared key, and require its value to match
        # the value schema of some pattern. This replaces any existing `additionalProperties`, even a looser one.
        del schema["patternProperties"]
        schema["additionalProperties"] = {"anyOf": list(key_patterns.values())}
    if "oneOf" in schema:  # llguidance cannot always enforce that exactly one branch matches, so allow any branch.
        branches = schema.pop("oneOf")
        schema.setdefault("anyOf", branches)  # If the schema already has an `anyOf`, the `oneOf` is simply dropped.


def _keep_structure(schema: Schema) -> None:
    """As the last resort, delete all but the well-formed keywords that describe the structure of a value."""
    # `items` and `additionalProperties` apply only to the values that `prefixItems` and `patternProperties` leave over.
    # The loop deletes `prefixItems` and `patternProperties`, so the rules for the leftover values must go as well.
    must_delete_leftover_rules = bool(schema.keys() & {"prefixItems", "patternProperties"})
    for keyword, value in list(schema.items()):
        match keyword, value:
            case "properties" | "$defs" | "definitions", dict():
                schema[keyword] = {name: _as_schema(item) for name, item in value.items()}
            case "anyOf" | "allOf", list():
                schema[keyword] = list(map(_as_schema, value))
            case "items" | "additionalProperties", _ if not must_delete_leftover_rules:
                schema[keyword] = _as_schema(value)
            case "type", "array" | "boolean" | "integer" | "null" | "number" | "object" | "string" | list():
                pass
            case ("required" | "enum", list()) | ("const", _):
                pass
            case "$ref", str() if value.startswith("#"):
                pass
            case _:
                del schema[keyword]


def _as_schema(value: object) -> object:
    return value if isinstance(value, dict | bool) else {}


def _close_objects(root: object) -> None:
    """Forbid undeclared keys in each object that declares some, unless it explicitly allows or needs other keys.

    A group is an outer schema, followed by the inner schemas for the same value, such as the members of its allOf.
    Only the outer schema forbids keys, because an inner schema would also forbid the keys of the rest of its group.
    """
    groups = [
        _collect_group(schema, root) for schema in _walk(root) if "properties" in schema or _combines_schemas(schema)
    ]
    inner_ids = {id(inner) for _outer, *inner_schemas in groups for inner in inner_schemas}
    for group in groups:
        outer = group[0]
        declared = [key for member in group for key in member.get("properties", ())]
        sets_other_keys = any(member.keys() & {"additionalProperties", "patternProperties"} for member in group)
        needs_other_keys = any(member.get("minProperties", 0) > len(declared) for member in group)
        is_inside_other_group = id(outer) in inner_ids
        if sets_other_keys or needs_other_keys or is_inside_other_group:
            continue
        is_root_with_properties = outer is root and "properties" in outer  # A tool may declare zero parameters.
        if declared or is_root_with_properties:  # Any other object is free-form.
            # `additionalProperties` considers only the `properties` beside it, so list all of the group's keys there.
            properties = outer.setdefault("properties", {})
            required = [key for member in group for key in member.get("required", ())]
            for key in declared + required:
                properties.setdefault(key, True)  # The schema `true` adds no constraint on the value.
            outer["additionalProperties"] = False


def _combines_schemas(schema: Schema) -> bool:
    """Whether a schema combines several schemas for the same value."""
    return len(schema.get("allOf", ())) + len(schema.keys() & {"$ref", "anyOf", "oneOf"}) > 1


def _collect_group(schema: Schema, root: object) -> list[Schema]:
    """Return a schema, followed by those that apply to the same value through combinators and references."""
    group = [schema]
    seen = {id(schema)}
    for member in group:  # The list grows during the loop.
        target = resolve_ref(root, member.get("$ref", ""))
        branches = [item for keyword in _COMBINATORS for item in member.get(keyword, ())]
        for other in (target, *branches):
            if isinstance(other, dict) and id(other) not in seen:
                seen.add(id(other))
                group.append(other)
    return group
