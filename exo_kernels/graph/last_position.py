"""Remove the work that feeds only discarded positions, such as most of the last layer's MLP in prefill."""

from itertools import compress

from exo_kernels.graph.matmuls import Projection
from exo_kernels.graph.nodes import Graph, Node, Variable
from exo_kernels.graph.primitives import RESHAPES
from exo_kernels.graph.row_operations import RowOperation
from exo_kernels.graph.scalar_functions import FUNCTIONS
from exo_kernels.graph.views import replace_axis

_ELEMENTWISE = {*FUNCTIONS, "BitwiseBinary", "Copy", "Full", "StopGradient"}
_ALONG_AXIS = {"ArgPartition", "ArgReduce", "ArgSort", "Concatenate", "GatherAxis", "Partition", "ScatterAxis", "Split"}
"""Primitives whose last argument is the only axis along which they mix elements."""


def push_down_slice(graph: Graph) -> Graph:
    """If a graph's output is `x[:, -1:]`, take that slice as early as possible. Otherwise return the graph as is.

    To *narrow* a variable `v` is to replace it with the variable named "v[:, -1:]", which holds only the last position.
    """
    output_node = next((node for node in reversed(graph.nodes) if graph.output in node.outputs), None)
    if output_node is None or not _is_last_position_slice(output_node):
        return graph
    input_masks_by_node = _plan_narrowing(graph, output_node)  # A mask selects the inputs to narrow.
    nodes = []
    has_narrow_version = set[Variable]()
    for node in graph.nodes:
        if id(node) not in input_masks_by_node:  # The node still computes every position.
            nodes.append(node)
            continue
        inputs_to_narrow = list(compress(node.inputs, input_masks_by_node[id(node)]))
        inputs_to_slice = [variable for variable in inputs_to_narrow if variable not in has_narrow_version]
        nodes += [_create_last_position_slice(variable) for variable in inputs_to_slice]
        inputs = [_narrow(variable) if variable in inputs_to_narrow else variable for variable in node.inputs]
        if node is output_node:  # Its input is narrowed now, so there is nothing left to slice.
            nodes.append(Node("Copy", arguments=(), inputs=inputs, outputs=node.outputs))
        else:
            nodes.append(node._replace(inputs=inputs, outputs=list(map(_narrow, node.outputs))))
        has_narrow_version.update(inputs_to_slice, node.outputs)  # The nodes just added compute these.
    return graph._replace(nodes=nodes)


def _is_last_position_slice(node: Node) -> bool:
    if node.name != "Slice":
        return False
    source = node.inputs[0]
    _name, shape, _dtype = source
    has_position_axis = len(shape) >= 2  # Shapes are [batch, positions, ...].
    return has_position_axis and node.arguments == _create_last_position_slice(source).arguments


def _plan_narrowing(graph: Graph, output_slice: Node) -> dict[int, list[bool]]:
    """Find the nodes that can be *narrowed*, which means that they compute only the last position.

    The result maps the `id` of each such node to a flag for each of its inputs. A flag is True if the node needs only
    the last position of that input. `output_slice` is the node that takes `x[:, -1:]` as the graph's output.
    """
    _name, sliced_shape, _dtype = output_slice.inputs[0]
    batch_and_length = sliced_shape[:2]
    new_states = [state for state in graph.new_states if state is not None]
    needed_whole = {name for name, _shape, _dtype in new_states}  # Later forward passes read the recurrent states.
    flags_by_node = {}
    for node in reversed(graph.nodes):  # Visit the readers of a variable before the node that computes it.
        flags: list[bool] | None = None
        if node is output_slice:
            flags = [True]
        elif not any(name in needed_whole for name, _shape, _dtype in node.outputs):
            flags = _select_narrowed_inputs(node, batch_and_length)
        if flags is not None:
            flags_by_node[id(node)] = flags
        for index, (name, _shape, _dtype) in enumerate(node.inputs):
            if flags is None or not flags[index]:
                needed_whole.add(name)
    return flags_by_node


def _narrow(variable: Variable) -> Variable:
    name, shape, dtype = variable
    return f"{name}[:, -1:]", replace_axis(shape, 1, 1), dtype


def _create_last_position_slice(variable: Variable) -> Node:
    _, shape, _ = variable
    starts = replace_axis((0,) * len(shape), 1, shape[1] - 1)
    return Node("Slice", [starts, shape, (1,) * len(shape)], [variable], [_narrow(variable)])


def _select_narrowed_inputs(node: Node, batch_and_length: tuple[int, ...]) -> list[bool] | None:
    """Select the inputs to *narrow* (cut to their last position), so that a node computes only its last position.

    Return a flag for each input, or None if the node must compute all positions. An array counts as having positions
    along axis 1 if its shape starts with `batch_and_length`.
    """
    input_shapes = [shape for _name, shape, _dtype in node.inputs]
    output_shapes = [shape for _name, shape, _dtype in node.outputs]
    output_ndim = len(output_shapes[0])
    if any(shape[:2] != batch_and_length for shape in output_shapes):
        return None
    has_positions = [shape[:2] == batch_and_length for shape in input_shapes]
    if node.name == "Broadcast":
        return _select_broadcast_input(input_shapes[0], output_ndim)
    if node.name == "Gather":  # The first input is the table, which stays whole. The other inputs are indices.
        return [False, *has_positions[1:]] if all(has_positions[1:]) else None
    if isinstance(node.operation, RowOperation):  # Such as RMSNorm, whose weight vector stays whole.
        mixes_positions = output_ndim <= 2  # The operation mixes the last axis, and in 2-D that is axis 1.
        other_inputs_are_vectors = all(len(shape) == 1 for shape in input_shapes[1:])
        return has_positions if other_inputs_are_vectors and not mixes_positions else None
    return has_positions if _keeps_positions_apart(node) and all(has_positions) else None


def _select_broadcast_input(input_shape: tuple[int, ...], output_ndim: int) -> list[bool] | None:
    """Return [True] to cut a Broadcast's input to its last position, [False] to keep it, or None if neither works."""
    n_new_axes = output_ndim - len(input_shape)
    aligned_shape = (1,) * n_new_axes + input_shape
    if aligned_shape[1] == 1:  # All positions get the same values, as from [D] to [B, L, D].
        return [False]
    if n_new_axes == 0:  # The input has its positions on axis 1 too, as from [B, L, 1] to [B, L, D].
        return [True]
    return None  # The input has its positions on another axis, as from [L, D] to [B, L, D].


def _keeps_positions_apart(node: Node) -> bool:
    """Return whether each position (axis 1) of a node's outputs depends only on that position of its inputs.

    The answer is valid only if the shapes of all inputs and outputs start with the same [batch, length]. A reshape can
    then change only the later axes.
    """
    if node.name in _ELEMENTWISE or node.name in RESHAPES:
        return True
    if node.name in _ALONG_AXIS:
        *_, mixed_axis = node.arguments
        return bool(mixed_axis > 1)
    if node.name == "Reduce":
        _kind, reduced_axes = node.arguments
        return bool(min(reduced_axes) > 1)
    if node.name == "Slice":  # The slice keeps all positions, but a step other than 1 could reverse their order.
        _starts, _stops, steps = node.arguments
        return bool(steps[1] == 1)
    if node.name == "Softmax":  # It mixes the last axis, which must not be axis 1.
        _name, shape, _dtype = node.outputs[0]
        return len(shape) > 2
    if isinstance(node.operation, Projection):  # A dense or MoE linear layer, which mixes only the features.
        input_ndims = [len(shape) for _name, shape, _dtype in node.inputs]
        dense_ndims = [3]  # x [batch, length, features]
        moe_ndims = [5, 3]  # x [batch, length, 1 or top_k, 1, features] and expert indices [batch, length, top_k]
        return input_ndims in (dense_ndims, moe_ndims)
    return False
