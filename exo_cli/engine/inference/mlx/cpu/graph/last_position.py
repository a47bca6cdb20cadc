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
    """If a graph's output is `x[:, -1:]`, take that slice as early as possible. Otherwise return the graph as is.

    A *narrowed* node or variable has only the last position. Slices are inserted where a narrowed node reads a whole
    variable.
    """
    output_node = next((node for node in reversed(graph.nodes) if graph.output in node.outputs), None)
    if output_node is None or not _is_last_position_slice(output_node):
        return graph
    flags_by_node = _plan_narrowing(graph, output_node)
    nodes = []
    already_narrowed = set[Variable]()
    for node in graph.nodes:
        input_flags = flags_by_node.get(id(node))
        if not input_flags:  # The node still computes every position.
            nodes.append(node)
            continue
        inputs_to_narrow = list(compress(node.inputs, input_flags))
        nodes += [_slice_last(variable) for variable in inputs_to_narrow if variable not in already_narrowed]
        already_narrowed.update(inputs_to_narrow, node.outputs)
        inputs = [_narrow(variable) if variable in inputs_to_narrow else variable for variable in node.inputs]
        if node is output_node:  # Its input is narrowed now, so there is nothing left to slice.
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
    """Return, by each node's `id`, which of its inputs to narrow. With no entry or [], a node is left unchanged.

    The search runs backwards from the slice `last`. A node is narrowed only if nothing needs one of its outputs whole.
    """
    _, sliced_shape, _ = last.inputs[0]
    batch_and_length = sliced_shape[:2]
    needed_whole = {name for name, _, _ in filter(None, graph.new_states)}  # State is kept for later passes.
    flags_by_node = {id(last): [True]}
    for node in reversed(graph.nodes):
        has_whole_output = any(name in needed_whole for name, _, _ in node.outputs)
        if node is not last and not has_whole_output:
            flags_by_node[id(node)] = _select_narrowed_inputs(node, batch_and_length)
        # Every input that this node does not narrow must be computed whole.
        flags = flags_by_node.get(id(node)) or [False] * len(node.inputs)
        for (name, _, _), is_narrowed in zip(node.inputs, flags, strict=True):
            if not is_narrowed:
                needed_whole.add(name)
    return flags_by_node


def _narrow(variable: Variable) -> Variable:
    name, shape, dtype = variable
    return f"{name}[:, -1:]", replace_axis(shape, 1, 1), dtype


def _slice_last(variable: Variable) -> Node:
    _, shape, _ = variable
    starts = replace_axis((0,) * len(shape), 1, shape[1] - 1)
    return Node("Slice", [starts, shape, (1,) * len(shape)], [variable], [_narrow(variable)])


def _select_narrowed_inputs(node: Node, batch_and_length: tuple[int, ...]) -> list[bool]:
    """Return which inputs to slice along axis 1 in order to slice the outputs, or [] if that is not possible.

    An array counts as having positions along axis 1 if its shape starts with `batch_and_length`.
    """
    shapes = [shape for _, shape, _ in node.inputs]
    _, out_shape, _ = node.outputs[0]
    has_positions = [shape[:2] == batch_and_length for shape in shapes]
    if any(shape[:2] != batch_and_length for _, shape, _ in node.outputs):
        return []
    if node.name == "Broadcast":
        n_new_axes = len(out_shape) - len(shapes[0])
        padded_shape = (1,) * n_new_axes + shapes[0]
        if padded_shape[1] == 1:  # All positions share the input.
            return [False]
        return [] if n_new_axes > 0 else [True]  # New leading axes move the input's positions off axis 1.
    if node.name == "Gather":  # Only the indices are sliced.
        _table, *index_flags = has_positions
        return [False, *index_flags] if all(index_flags) else []
    if isinstance(node.operation, RowOperation):  # Such as RMSNorm, whose weight vector stays whole.
        others_are_vectors = all(len(shape) == 1 for shape in shapes[1:])
        return has_positions if len(out_shape) > 2 and others_are_vectors else []
    return has_positions if _keeps_positions_apart(node) and all(has_positions) else []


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
    if node.name == "Softmax":  # It mixes the last axis.
        _, shape, _ = node.outputs[0]
        return len(shape) > 2
    input_ranks = [len(shape) for _, shape, _ in node.inputs]
    dense_ranks = [3]  # x [B, L, I]
    expert_ranks = [5, 3]  # x [B, L, 1 or K, 1, I] and expert indices [B, L, K]
    return isinstance(node.operation, Projection) and input_ranks in (dense_ranks, expert_ranks)
