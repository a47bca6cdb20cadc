"""An upper bound on how deeply a JSON Schema compiler recurses when it follows `$ref`.

A reference is resolved against its "base object": the nearest enclosing object with an `$id` key, or else the root.
Dicts are not hashable, so `base_id` identifies the base object by Python's `id()`.
"""

from collections.abc import Iterator, Mapping
from typing import NamedTuple


class _RefUse(NamedTuple):
    """One occurrence of `$ref` in a schema."""

    ref: str
    depth: int  # The number of objects around it.
    base_id: int  # The `id()` of the object that sets its base URI: the root, or the nearest one with an `$id`.
    enclosing_refs: tuple[str, ...]  # The references whose targets contain it.


def max_ref_depth(schema: object) -> int:
    """Return an upper bound on the levels of nesting that following `$ref` adds to a schema.

    Following a `$ref` that lies inside 3 nested objects adds 3 levels. The levels add up along a chain of references,
    and a compiler expands each target at most once in a chain.
    """
    max_depths: dict[tuple[int, str], int] = {}  # The deepest use of each reference, by base object and reference.
    for use in _iter_refs(schema):
        key = (use.base_id, use.ref)
        max_depths[key] = max(use.depth, max_depths.get(key, 0))

    # If any target is unknown, assume the worst: that all references form one chain.
    single_chain_depth = sum(max_depths.values())
    targets = {ref: resolve_ref(schema, ref) for _, ref in max_depths} | {"#": schema}
    # `resolve_ref` starts at the root, so it cannot find the target of a reference with another base object.
    has_other_base = any(base_id != id(schema) for base_id, _ in max_depths)
    if None in targets.values() or has_other_base:
        return single_chain_depth

    # Otherwise, find the chain of references from the root ("#") that adds the most levels.
    levels_by_ref = {ref: depth for (_, ref), depth in max_depths.items()}
    levels_by_ref.setdefault("#", 0)  # The root adds no levels, unless the schema has a `$ref` to the root.
    edges = _build_ref_graph(schema, targets)
    return min(single_chain_depth, _longest_path_bound(edges, weights=levels_by_ref, root="#"))


def _build_ref_graph(schema: object, targets: Mapping[str, object]) -> dict[str, list[str]]:
    """Map each reference in `targets` to the references that occur inside its target."""
    edges: dict[str, list[str]] = {ref: [] for ref in targets}
    refs_by_id = {id(target): ref for ref, target in targets.items()}
    for use in _iter_refs(schema, refs_by_id):
        for source in use.enclosing_refs:
            edges[source].append(use.ref)
    return edges


def _iter_refs(schema: object, refs_by_id: Mapping[int, str] = {}) -> Iterator[_RefUse]:
    """Yield each `$ref` in a schema, with its depth, its base object and the references whose targets contain it.

    `refs_by_id` maps the Python `id()` of each known target to the reference that points to that target.
    """
    # Each entry is (JSON value, depth, Python `id()` of the base object, references whose targets contain the value).
    stack: list[tuple[object, int, int, tuple[str, ...]]] = [(schema, 1, id(schema), ())]
    while stack:
        value, depth, base_id, enclosing_refs = stack.pop()
        if isinstance(value, list):  # Depth counts only objects, because an array like `anyOf` is not itself a schema.
            stack.extend((child, depth, base_id, enclosing_refs) for child in value)
        elif isinstance(value, dict):
            # Old drafts of JSON Schema spell the "$id" key as "id".
            is_base_object = isinstance(value.get("$id"), str) or isinstance(value.get("id"), str)
            if is_base_object:
                base_id = id(value)
            if id(value) in refs_by_id:
                enclosing_refs = (*enclosing_refs, refs_by_id[id(value)])
            if isinstance(ref := value.get("$ref"), str):
                yield _RefUse(ref, depth, base_id, enclosing_refs)
            stack.extend((child, depth + 1, base_id, enclosing_refs) for child in value.values())


def resolve_ref(schema: object, ref: str) -> object:
    """Return the target of a reference such as `#/$defs/item`, or None if it is missing or not supported.

    External references, escaped keys (`%`, `~`) and pointers to or through arrays are not supported.
    """
    uri, *keys = ref.split("/")
    if uri != "#" or "%" in ref or "~" in ref:
        return None
    for key in keys:
        schema = schema.get(key) if isinstance(schema, dict) else None
    return None if isinstance(schema, list) else schema


def _longest_path_bound(edges: Mapping[str, list[str]], weights: Mapping[str, int], root: str) -> int:
    """Bound the weight of a simple path from `root`. The bound is exact for an acyclic graph.

    Removing the back edges of a depth-first search leaves a DAG. A simple path consists of paths in that DAG: one from
    the root, and at most one from each target of a back edge.
    """
    heights: dict[str, int] = {}  # The weight of the heaviest DAG path from each finished node.
    visited = {root}
    path_starts = {root}
    stack = [(root, iter(edges[root]))]
    while stack:
        node, children = stack[-1]
        child = next(children, None)
        if child is None:  # All children are visited, so the node's height is known. A back edge adds nothing to it.
            heights[node] = weights[node] + max((heights.get(target, 0) for target in edges[node]), default=0)
            stack.pop()
        elif child not in visited:
            visited.add(child)
            stack.append((child, iter(edges[child])))
        elif child != node and child not in heights:  # Visited but unfinished: a back edge to an ancestor.
            path_starts.add(child)
    return sum(heights[node] for node in path_starts)
