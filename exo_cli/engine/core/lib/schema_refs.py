"""An upper bound on how deeply a JSON Schema compiler recurses when it follows `$ref`."""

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

    A compiler expands each target at most once on a path, and each reference adds the depth at which it occurs.
    """
    max_depths: dict[tuple[int, str], int] = {}  # The deepest use of each reference, by base URI and reference.
    for use in _iter_refs(schema, refs_by_id={}):
        key = (use.base_id, use.ref)
        max_depths[key] = max(use.depth, max_depths.get(key, 0))

    # If any target is unknown, assume the worst: that all references form one chain.
    single_chain_depth = sum(max_depths.values())
    targets = {ref: resolve_ref(schema, ref) for _, ref in max_depths} | {"#": schema}
    has_nested_base = any(base_id != id(schema) for base_id, _ in max_depths)  # `resolve_ref` ignores any `$id`.
    if None in targets.values() or has_nested_base:
        return single_chain_depth

    # Otherwise, the depth is that of the heaviest chain of references from the root ("#"), which weighs nothing.
    weights = {"#": 0} | {ref: depth for (_, ref), depth in max_depths.items()}
    edges = _build_ref_graph(schema, targets)
    return min(single_chain_depth, _longest_path_bound(edges, weights, root="#"))


def _build_ref_graph(schema: object, targets: Mapping[str, object]) -> dict[str, list[str]]:
    """Map each reference in `targets` to the references that occur inside its target."""
    edges: dict[str, list[str]] = {ref: [] for ref in targets}
    refs_by_id = {id(target): ref for ref, target in targets.items()}
    for use in _iter_refs(schema, refs_by_id):
        for source in use.enclosing_refs:
            edges[source].append(use.ref)
    return edges


def _iter_refs(schema: object, refs_by_id: Mapping[int, str]) -> Iterator[_RefUse]:
    """Yield each `$ref` in a schema. `refs_by_id` maps the `id()` of each known target to the reference to it."""
    stack: list[tuple[object, int, int, tuple[str, ...]]] = [(schema, 1, id(schema), ())]
    while stack:
        value, depth, base_id, enclosing_refs = stack.pop()
        if isinstance(value, list):
            stack.extend((child, depth, base_id, enclosing_refs) for child in value)
        elif isinstance(value, dict):
            if isinstance(value.get("$id"), str) or isinstance(value.get("id"), str):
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
