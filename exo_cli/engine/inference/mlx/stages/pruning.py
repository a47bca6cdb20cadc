"""Remove the weights of other ranks from a model, keeping the structure that its forward pass reads."""

from collections import deque
from typing import Any

import mlx.core as mx
import mlx.nn
from mlx.utils import tree_flatten, tree_map

from exo_cli.engine.inference.mlx.stages.dataflow import create_zeros_like, get_dataflow

nn: Any = mlx.nn  # mlx.nn is untyped.


class RemoteModule:
    """Stands in for another rank's module. It has that module's attributes, hides its parameters and returns zeros."""

    def __init__(self, module: Any) -> None:
        module.update(tree_map(create_zeros_like, module.parameters()))
        self._module = module
        self.dtype = mx.float32  # Models derive the dtype of masks and scales from the embeddings.

    def __call__(self, *args: Any, **kwargs: Any) -> mx.array:
        return mx.zeros(self._module(*args, **kwargs).shape, self.dtype)

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("_module"), name)

    def __contains__(self, name: str) -> bool:
        return name in self._module


def prune_layers(model: Any, kept: range) -> None:
    """Replace the decoder layers outside `kept`."""
    for index, (items, position) in enumerate(get_dataflow(model).slots):
        if index not in kept:
            items[position] = RemoteModule(items[position])


def prune_outer_modules(model: Any) -> None:
    """Replace the weights outside the decoder layers (embeddings, final norm and LM head) with stand-ins."""
    # Each slot locates one decoder layer: the Python list that stores the layer, and the position in that list.
    layer_list_ids = {id(layer_list) for layer_list, _position in get_dataflow(model).slots}
    to_visit = deque([model])
    while to_visit:
        parent = to_visit.popleft()
        for name, parameters in parent.parameters().items():
            child = parent[name]
            if id(child) in layer_list_ids:  # The child is a list of decoder layers, which must stay.
                continue
            if _is_ancestor_of_layers(child, layer_list_ids):  # Only some parts of this child must be replaced.
                to_visit.append(child)
            elif tree_flatten(parameters):  # The child has weights.
                # Each module is replaced as a whole. `callable` tells modules from the lists and dicts that hold them.
                stand_in = tree_map(_create_stand_in, parent.pop(name), is_leaf=callable)
                vars(parent)[name] = stand_in  # MLX does not count plain attributes among a module's parameters.


def _is_ancestor_of_layers(child: Any, layer_list_ids: set[int]) -> bool:
    """Whether `child` is a module that stores a list of decoder layers, directly or in any submodule."""
    if not isinstance(child, nn.Module):
        return False
    members = (member for module in child.modules() for member in module.values())
    return any(id(member) in layer_list_ids for member in members)


def list_outer_stand_ins(model: Any) -> list[RemoteModule]:
    """Return the modules that `prune_outer_modules` has put in place."""
    return [value for module in model.modules() for value in vars(module).values() if isinstance(value, RemoteModule)]


def _create_stand_in(node: Any) -> Any:
    if isinstance(node, nn.Module):
        return RemoteModule(node)
    return create_zeros_like(node) if isinstance(node, mx.array) else node
