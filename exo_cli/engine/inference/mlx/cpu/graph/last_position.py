"""Remove the work that feeds only discarded positions, such as most of the last layer's MLP in prefill."""

from itertools import compress

from exo_cli.engine.inference.mlx.cpu.graph.matmuls import Projection
from exo_cli.engine.inference.mlx.cpu.graph.primitives import RESHAPES
from exo_cli.engine.inference.mlx.cpu.graph.row_operations import RowOperation
from exo_cli.engine.inference.mlx.cpu.graph.scalar_functions import FUNCTIONS
from exo_cli.engine.inference.mlx.cpu.graph.tracing import Graph, Node, Variable
from exo_cli.engine.inference.mlx.cpu.graph.views import replace_axis

_ELEMENTWISE = {*FUNCTIONS, "BitwiseBinary", "Copy", "Full", "StopGradient"}
_ALONG_AXIS = {"ArgPartition", "ArgReduce", "ArgSort", "Concatenate", "GatherAxis", "Partition", "ScatterAxis", "Split"}
"""Primitives whose last argument is the only axis along which they mix elements."""


def push_down_slice(graph: Graph) -> Graph:
    """If a graph's output is `x[:, -1:]`, take that slice as early as possible."""
    last = next((node for node in reversed(graph.nodes) if graph.output in node.outputs), None)
    if last is None or not _is_last_position_slice(last):
        return graph
    narrowed = _plan_narrowing(graph, last)
    nodes = []
    available = set[Variable]()
    for node in graph.nodes:
        flags = narrowed.get(id(node))
        if not flags:
            nodes.append(node)
            continue
        sources = list(compress(node.inputs, flags))
        nodes += [_slice_last(variable) for variable in sources if variable not in available]
        available.update(sources, node.outputs)
        inputs = [_narrow(variable) if variable in sources else variable for variable in node.inputs]
        if node is last:
            nodes.append(Node("Copy", (), inputs, node.outputs))
        else:
            nodes.append(node._replace(inputs=inputs, outputs=list(map(_narrow, node.outputs))))
    return graph._replace(nodes=nodes)


def _is_last_position_slice(node: Node) -> bool:
    if node.name != "Slice":
        return False
    source = node.inputs[0]
    _, shape, _ = source
    return len(shape) >= 2 and node.arguments == _slice_last(source).arguments


def _plan_narrowing(graph: Graph, last: Node) -> dict[int, list[bool]]:
    """Return which inputs of each node to slice, by the node's `id`. A node without flags computes every position.

    The search runs backwards from the slice `last`. A node is narrowed only if nothing needs one of its outputs whole.
    """
    _, sliced_shape, _ = last.inputs[0]
    needed_whole = {name for name, _, _ in filter(None, graph.new_states)}
    narrowed = {id(last): [True]}
    for node in reversed(graph.nodes):
        if node is not last and not any(name in needed_whole for name, _, _ in node.outputs):
            narrowed[id(node)] = _select_narrowed_inputs(node, sliced_shape[:2])
        flags = narrowed.get(id(node)) or [False] * len(node.inputs)
        for (name, _, _), is_narrowed in zip(node.inputs, flags, strict=True):
            if not is_narrowed:
                needed_whole.add(name)
    return narrowed


def _narrow(variable: Variable) -> Variable:
    name, shape, dtype = variable
    return f"{name}[:, -1:]", replace_axis(shape, 1, 1), dtype


def _slice_last(variable: Variable) -> Node:
    _, shape, _ = variable
    starts = replace_axis((0,) * len(shape), 1, shape[1] - 1)
    return Node("Slice", [starts, shape, (1,) * len(shape)], [variable], [_narrow(variable)])


def _select_narrowed_inputs(node: Node, prefix: tuple[int, ...]) -> list[bool]:
    """Return which inputs to slice along axis 1 in order to slice the outputs, or [] if that is not possible.

    `prefix` is the batch size and the length, with which the shape of an array that has positions starts.
    """
    shapes = [shape for _, shape, _ in node.inputs]
    _, out_shape, _ = node.outputs[0]
    has_prefix = [shape[:2] == prefix for shape in shapes]
    if any(shape[:2] != prefix for _, shape, _ in node.outputs):
        return []
    if node.name == "Broadcast":
        aligned = (1,) * (len(out_shape) - len(shapes[0])) + shapes[0]
        if aligned[1] == 1:  # All positions share the input.
            return [False]
        return [True] if aligned == shapes[0] else []
    if node.name == "Gather":  # Only the indices are sliced.
        return [False, *has_prefix[1:]] if all(has_prefix[1:]) else []
    if isinstance(node.operation, RowOperation):
        others_are_vectors = all(len(shape) == 1 for shape in shapes[1:])
        return has_prefix if len(out_shape) > 2 and others_are_vectors else []
    return has_prefix if _keeps_positions_apart(node) and all(has_prefix) else []


def _keeps_positions_apart(node: Node) -> bool:
    """Return whether each position (axis 1) of a node's outputs depends only on that position of its inputs."""
    if node.name in _ELEMENTWISE or node.name in RESHAPES:
        return True
    if node.name in _ALONG_AXIS:
        axis: int = node.arguments[-1]
        return axis > 1
    if node.name == "Reduce":
        axes: list[int] = node.arguments[1]
        return min(axes) > 1
    if node.name == "Slice":
        strides: list[int] = node.arguments[2]
        return strides[1] == 1
    if node.name == "Softmax":
        _, shape, _ = node.outputs[0]
        return len(shape) > 2
    input_ranks = [len(shape) for _, shape, _ in node.inputs]
    return isinstance(node.operation, Projection) and input_ranks in ([3], [5, 3])
