"""Remove the work that feeds only discarded positions, such as most of the last layer's MLP in prefill."""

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
    if last is None or last.name != "Slice" or len(shape := last.inputs[0][1]) < 2:
        return graph
    if last.arguments != _slice_last(last.inputs[0]).arguments:
        return graph
    needed_whole = {state[0] for state in graph.new_states if state}
    narrowed = {id(last): [True]}
    for node in reversed(graph.nodes):
        if node is not last and not any(name in needed_whole for name, _, _ in node.outputs):
            narrowed[id(node)] = _select_narrowed_inputs(node, shape[:2])
        flags = narrowed.get(id(node)) or [False] * len(node.inputs)
        needed_whole.update(
            name for (name, _, _), is_narrowed in zip(node.inputs, flags, strict=True) if not is_narrowed
        )
    nodes, available = [], set[Variable]()
    for node in graph.nodes:
        if not (flags := narrowed.get(id(node), [])):
            nodes.append(node)
            continue
        sources = [variable for variable, is_narrowed in zip(node.inputs, flags, strict=True) if is_narrowed]
        nodes += [_slice_last(variable) for variable in sources if variable not in available]
        available.update(sources, node.outputs)
        inputs = [_narrow(variable) if variable in sources else variable for variable in node.inputs]
        outputs = list(map(_narrow, node.outputs))
        nodes.append(
            Node("Copy", (), inputs, node.outputs) if node is last else node._replace(inputs=inputs, outputs=outputs)
        )
    return graph._replace(nodes=nodes)


def _narrow(variable: Variable) -> Variable:
    name, shape, dtype = variable
    return f"{name}[:, -1:]", replace_axis(shape, 1, 1), dtype


def _slice_last(variable: Variable) -> Node:
    shape = variable[1]
    starts = replace_axis((0,) * len(shape), 1, shape[1] - 1)
    return Node("Slice", [starts, shape, (1,) * len(shape)], [variable], [_narrow(variable)])


def _select_narrowed_inputs(node: Node, prefix: tuple[int, ...]) -> list[bool]:
    """Return which inputs to slice along axis 1 in order to slice the outputs, or [] if that is not possible."""
    shapes, out = [shape for _, shape, _ in node.inputs], node.outputs[0][1]
    has_prefix = [shape[:2] == prefix for shape in shapes]
    if any(shape[:2] != prefix for _, shape, _ in node.outputs):
        return []
    if node.name == "Broadcast":
        aligned = (1,) * (len(out) - len(shapes[0])) + shapes[0]
        if aligned[1] == 1:
            return [False]
        return [True] if aligned == shapes[0] else []
    if node.name == "Gather":
        return [False, *has_prefix[1:]] if all(has_prefix[1:]) else []
    if isinstance(node.operation, RowOperation):
        return has_prefix if len(out) > 2 and all(len(shape) == 1 for shape in shapes[1:]) else []
    is_independent = (
        node.name in _ELEMENTWISE
        or node.name in RESHAPES
        or (node.name in _ALONG_AXIS and node.arguments[-1] > 1)
        or (node.name == "Reduce" and min(node.arguments[1]) > 1)
        or (node.name == "Slice" and node.arguments[2][1] == 1)
        or (node.name == "Softmax" and len(out) > 2)
        or (isinstance(node.operation, Projection) and [*map(len, shapes)] in ([3], [5, 3]))
    )
    return has_prefix if is_independent and all(has_prefix) else []
