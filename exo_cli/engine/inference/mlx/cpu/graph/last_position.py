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

    To *narrow* a variable is to replace it with a new variable that holds only its last position.
    """
    output_node = next((node for node in reversed(graph.nodes) if graph.output in node.outputs), None)
    if output_node is None or not _is_last_position_slice(output_node):
        return graph
    plan = _plan_narrowing(graph, output_node)
    nodes = []
    already_narrowed = set[Variable]()
    for node in graph.nodes:
        should_narrow_each_input = plan.get(id(node))
        if should_narrow_each_input is None:  # The node still computes every position.
            nodes.append(node)
            continue
        inputs_to_narrow = list(compress(node.inputs, should_narrow_each_input))
        # Insert a Slice node whose output is `_narrow(variable)`, unless an earlier node already has that output.
        nodes += [_create_slice_node(variable) for variable in inputs_to_narrow if variable not in already_narrowed]
        already_narrowed.update(inputs_to_narrow)
        inputs = [_narrow(variable) if variable in inputs_to_narrow else variable for variable in node.inputs]
        if node is output_node:  # Its input is narrowed now, so there is nothing left to slice.
            nodes.append(Node("Copy", arguments=(), inputs=inputs, outputs=node.outputs))
        else:
            nodes.append(node._replace(inputs=inputs, outputs=list(map(_narrow, node.outputs))))
        already_narrowed.update(node.outputs)  # The new node computes only the last position of its outputs.
    return graph._replace(nodes=nodes)


def _is_last_position_slice(node: Node) -> bool:
    if node.name != "Slice":
        return False
    source = node.inputs[0]
    _, shape, _ = source
    return len(shape) >= 2 and node.arguments == _create_slice_node(source).arguments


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


def _create_slice_node(variable: Variable) -> Node:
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
        n_new_axes = output_ndim - len(input_shapes[0])
        aligned_shape = (1,) * n_new_axes + input_shapes[0]
        is_same_for_all_positions = aligned_shape[1] == 1
        can_narrow = is_same_for_all_positions or n_new_axes == 0  # New leading axes shift the input's axis 1.
        flags = [not is_same_for_all_positions]
    elif node.name == "Gather":  # The first input is the table, which stays whole. The other inputs are indices.
        can_narrow = all(has_positions[1:])
        flags = [False, *has_positions[1:]]
    elif isinstance(node.operation, RowOperation):  # Such as RMSNorm, whose weight vector stays whole.
        mixes_positions = output_ndim <= 2  # The operation mixes the last axis, and in 2-D that is axis 1.
        can_narrow = not mixes_positions and all(len(shape) == 1 for shape in input_shapes[1:])
        flags = has_positions
    else:
        can_narrow = _keeps_positions_apart(node) and all(has_positions)
        flags = has_positions
    return flags if can_narrow else None


def _keeps_positions_apart(node: Node) -> bool:
    """Return whether each position (axis 1) of a node's outputs depends only on that position of its inputs.

    The answer is valid only if the shapes of all inputs and outputs start with the same [batch, length]. A reshape can
    then change only the later axes.
    """
    if node.name in _ELEMENTWISE or node.name in RESHAPES:
        return True
    if node.name in _ALONG_AXIS:
        axis: int = node.arguments[-1]
        return axis > 1
    if node.name == "Reduce":
        axes: list[int] = node.arguments[1]
        return min(axes) > 1
    if node.name == "Slice":  # The length is unchanged, so a slice with step 1 must start at position 0.
        steps: list[int] = node.arguments[2]
        return steps[1] == 1
    if node.name == "Softmax":  # It mixes the last axis, which must not be axis 1.
        _name, shape, _dtype = node.outputs[0]
        return len(shape) > 2
    input_ndims = [len(shape) for _name, shape, _dtype in node.inputs]
    dense_ndims = [3]  # x [batch, length, features]
    moe_ndims = [5, 3]  # x [batch, length, 1 or top_k, 1, features] and expert indices [batch, length, top_k]
    return isinstance(node.operation, Projection) and input_ndims in (dense_ndims, moe_ndims)
