"""Read and write the arrays in the nested arguments and results of a layer."""

from collections.abc import Iterable, Iterator
from typing import Any

import mlx.core as mx

Path = tuple[int | str, ...]
"""The indexes, keys and attribute names that lead to a node."""


def is_cache(node: object) -> bool:
    """Return whether a node is a cache, or its stand-in during graph capture."""
    return hasattr(node, "is_trimmable")


def iter_nodes(node: Any, path: Path = ()) -> Iterator[tuple[Path, Any]]:
    """Yield a node and all that it contains, parents first. Caches and modules count as leaves."""
    yield path, node
    children: Iterable[tuple[Any, Any]] = ()
    if isinstance(node, list | tuple):
        children = enumerate(node)
    elif not (callable(node) or is_cache(node) or isinstance(node, mx.array)):
        fields = node if isinstance(node, dict) else getattr(node, "__dict__", {})
        children = fields.items()
    for key, child in children:
        yield from iter_nodes(child, (*path, key))


def get_node(node: Any, path: Path) -> Any:
    """Return the node at `path`."""
    for key in path:
        children: Any = node if isinstance(node, list | tuple | dict) else vars(node)
        node = children[key]
    return node


def set_node(node: Any, path: Path, value: object) -> Any:
    """Return `node` with `value` at `path`. Lists, dicts and objects change in place; tuples are rebuilt."""
    if not path:
        return value
    key = path[0]
    rest = path[1:]
    if isinstance(key, int) and not isinstance(node, dict):  # The node is a list, a tuple, or None for a new tuple.
        items: list[Any] = node if isinstance(node, list) else list(node or ())
        items += [None] * (key + 1 - len(items))  # Pad up to `key`.
        items[key] = set_node(items[key], rest, value)
        return items if isinstance(node, list) else tuple(items)
    fields = node if isinstance(node, dict) else vars(node)  # Unlike a tuple, a dict or object must already exist.
    fields[key] = set_node(fields.get(key), rest, value)
    return node
