"""An upper bound on how deeply a JSON Schema compiler recurses when it follows `$ref`."""

from collections.abc import Iterator, Mapping


def max_ref_depth(schema: object) -> int:
    """Bound the nesting that references add, given that a compiler expands each target at most once on a path."""
    deepest_use: dict[tuple[int, str], int] = {}  # The greatest depth of each reference, by (base, reference).
    for ref, depth, base, _ in _iter_refs(schema, {}):
        deepest_use[base, ref] = max(depth, deepest_use.get((base, ref), 0))
    # If any target is unknown, assume that all references form one chain.
    total = sum(deepest_use.values())
    targets = {ref: resolve_ref(schema, ref) for _, ref in deepest_use} | {"#": schema}
    if None in targets.values() or any(base != id(schema) for base, _ in deepest_use):
        return total
    # A target has an edge to each reference inside it.
    edges: dict[str, list[str]] = {ref: [] for ref in targets}
    refs_by_id = {id(target): ref for ref, target in targets.items()}
    for ref, _, _, enclosing in _iter_refs(schema, refs_by_id):
        for source in enclosing:
            edges[source].append(ref)
    weights = {"#": 0} | {ref: depth for (_, ref), depth in deepest_use.items()}
    return min(total, _longest_path_bound(edges, weights, "#"))


def _iter_refs(schema: object, refs_by_id: Mapping[int, str]) -> Iterator[tuple[str, int, int, tuple[str, ...]]]:
    """Yield each `$ref` with its depth, the ID of the object that sets its base URI, and the targets around it."""
    stack: list[tuple[object, int, int, tuple[str, ...]]] = [(schema, 1, id(schema), ())]
    while stack:
        value, depth, base, enclosing = stack.pop()
        if isinstance(value, list):
            stack.extend((child, depth, base, enclosing) for child in value)
        elif isinstance(value, dict):
            if isinstance(value.get("$id"), str) or isinstance(value.get("id"), str):
                base = id(value)
            if id(value) in refs_by_id:
                enclosing = (*enclosing, refs_by_id[id(value)])
            if isinstance(ref := value.get("$ref"), str):
                yield ref, depth, base, enclosing
            stack.extend((child, depth + 1, base, enclosing) for child in value.values())


def resolve_ref(schema: object, ref: str) -> object:
    """Return the target of a local pointer made of unescaped object keys, or None for any other reference."""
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
    heights: dict[str, int] = {}
    visited = {root}
    starts = {root}
    stack = [(root, iter(edges[root]))]
    while stack:
        node, children = stack[-1]
        for child in children:
            if child not in visited:
                visited.add(child)
                stack.append((child, iter(edges[child])))
                break
            is_back_edge = child != node and child not in heights
            if is_back_edge:
                starts.add(child)
        else:  # All children are visited, so the node's height is known.
            heights[node] = weights[node] + max((heights.get(child, 0) for child in edges[node]), default=0)
            stack.pop()
    return sum(heights[node] for node in starts)
