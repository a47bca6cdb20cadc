"""Intercept the calls that a model's own forward pass makes to its decoder layers."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

Slot = tuple[list[Any], int]
"""The list in which a model keeps a layer, and the layer's index in it."""
Hook = Callable[[int, Any, list[Any], dict[str, Any]], Any]
"""Called instead of a layer, with its index, the layer, and its positional and keyword arguments."""


def find_layer_slots(model: Any) -> list[Slot]:
    """Return the slot of each of `model.layers`. Raises KeyError if one is not in a list."""
    lists = (value for module in model.modules() for value in module.values() if isinstance(value, list))
    slots = {id(item): (items, index) for items in lists for index, item in enumerate(items)}
    return [slots[id(layer)] for layer in model.layers]


@contextmanager
def hook_layers(slots: Sequence[Slot], indexes: Iterable[int], hook: Hook) -> Iterator[None]:
    """Within a block, make the model call `hook` instead of each layer in `indexes`.

    `slots[index]` says where the model stores a layer: a Python list, and a position in that list. If the model runs
    one stored layer at several of the `indexes`, `hook` receives the last of those indexes for every such call.
    """
    # Read all layers before replacing any, so that a slot that occurs twice is still restored to the real layer.
    original_layers = []
    for index in indexes:
        layer_list, position = slots[index]
        original_layers.append((index, layer_list[position]))
    for index, layer in original_layers:
        layer_list, position = slots[index]
        layer_list[position] = _HookedLayer(index, layer, hook)
    try:
        yield
    finally:
        for index, layer in original_layers:
            layer_list, position = slots[index]
            layer_list[position] = layer


class _HookedLayer:
    __slots__ = ("_hook", "_index", "_layer")

    def __init__(self, index: int, layer: Any, hook: Hook) -> None:
        self._index = index
        self._layer = layer
        self._hook = hook

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self._hook(self._index, self._layer, list(args), kwargs)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._layer, name)

    def __contains__(self, name: str) -> bool:
        return name in self._layer
