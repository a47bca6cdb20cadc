"""Turn a traced graph into a schedule of native operations."""

from collections import Counter, defaultdict
from collections.abc import Sequence

from exo_kernels.graph.matmuls import Projection, project
from exo_kernels.graph.nodes import Graph, Node, Variable
from exo_kernels.graph.primitives import RULES
from exo_kernels.graph.scalar_functions import DTYPES, FLOAT_TYPES, FUNCTIONS
from exo_kernels.graph.schedule import Call, Schedule
from exo_kernels.graph.views import Value, View
from exo_kernels.runtime.operation import CaptureError, Operation


class Lowering:
    """The `calls` that compute a graph's `output` from its `inputs`, and update the recurrent states.

    The graph reads the *old* recurrent states and computes the *new* ones, which then overwrite the old ones.
    A *projection* is a matmul with a layer's weights. Projections of the same input are merged into one call.
    """

    def __init__(self, graph: Graph) -> None:
        """Turn the graph's nodes into `calls`, followed by the calls that store the new recurrent states.

        Raises CaptureError if the graph has an unsupported primitive or type.
        """
        self._graph = graph
        self._schedule = Schedule()
        self.calls = self._schedule.calls
        self.inputs = [View.allocate(shape, dtype) for _name, shape, dtype in graph.inputs]
        self._values: dict[str, Value] = dict(zip(_list_names(graph.inputs), self.inputs, strict=True))
        old_states = [state for state in graph.old_states if state is not None]  # A cache's unused slots are None.
        new_states = [state for state in graph.new_states if state is not None]
        nodes, use_counts = _drop_unused_nodes(graph.nodes, results=[graph.output, *new_states])
        self._projections_by_inputs = _group_projections(nodes)
        self._new_state_names = set(_list_names(new_states))
        # If only one node reads an old state, that node may update the state in place.
        self._overwritable_states = {name for name in _list_names(old_states) if use_counts[name] == 1}

        state_views = self._allocate_states()
        self._bind_old_states(state_views)
        self._lower_nodes(nodes)
        # The output must not share memory with a state, because `_store_states` overwrites the states.
        self.output = self._to_temporary_buffer(self._get_value(graph.output))
        self._store_states(state_views)

    def _allocate_states(self) -> list[View | None]:
        """Allocate one buffer for each recurrent state. Return a view of each buffer, or None for an absent state."""
        views: list[View | None] = []
        for index, state in enumerate(self._graph.new_states):
            if state is None:
                views.append(None)
            else:
                _name, shape, dtype = state
                views.append(View.allocate(shape, dtype, state_index=index))
        return views

    def _bind_old_states(self, state_views: Sequence[View | None]) -> None:
        """Make the graph read each old recurrent state from its view."""
        for old_state, view in zip(self._graph.old_states, state_views, strict=True):
            if old_state is not None and view is not None:
                name, _shape, _dtype = old_state
                self._values[name] = view

    def _store_states(self, states: Sequence[View | None]) -> None:
        """Copy each new state to its view, unless it was computed there."""
        new_states = self._graph.new_states
        stores = [(self._get_value(new), view) for new, view in zip(new_states, states, strict=True) if new and view]
        # Move all sources to temporaries first, since a store could overwrite a state that another source reads.
        safe_stores = [(self._to_temporary_buffer(source), target) for source, target in stores if source != target]
        for source, target in safe_stores:
            self._schedule.store(source, target)

    def _lower_nodes(self, nodes: Sequence[Node]) -> None:
        """Schedule the nodes in order, skipping each projection that was merged into an earlier projection's call."""
        for node in nodes:
            output_name, _shape, _dtype = node.outputs[0]
            is_already_scheduled = output_name in self._values
            if not is_already_scheduled:
                self._lower(node)

    def _get_value(self, variable: Variable) -> Value:
        """Return the value of an array. One that no node has computed is a constant of the graph."""
        name, shape, dtype = variable
        if name not in self._values:
            array = self._graph.constants[name]
            is_float_scalar = array.size == 1 and not shape and dtype in FLOAT_TYPES
            if is_float_scalar:  # It is compiled into the kernels that use it.
                self._values[name] = self._schedule.constant(float(array), dtype, shape)
            else:
                self._values[name] = View.of_constant(array)
        return self._schedule.latest(self._values[name])

    def _to_temporary_buffer(self, value: Value) -> View:
        """Return a value in a temporary of its own, which no update of a state can change."""
        is_own_temporary = isinstance(value, View) and value.buffer.is_temporary and value.fills_buffer
        return self._schedule.evaluate(value) if is_own_temporary else self._schedule.copy(value)

    def _lower(self, node: Node) -> None:
        """Schedule a node, and record the values of its outputs. Projections of one input are scheduled together."""
        inputs = [self._get_value(variable) for variable in node.inputs]
        outputs = node.outputs
        if not DTYPES.issuperset(dtype for _, _, dtype in (*node.inputs, *outputs)):
            raise CaptureError(f"{node.name} has an unsupported type")
        results: Sequence[Value]
        if isinstance(node.operation, Projection):
            siblings = self._projections_by_inputs[tuple(node.inputs)]
            outputs = [sibling.outputs[0] for sibling in siblings]
            results = project(self._schedule, [sibling.operation for sibling in siblings], *inputs)
        elif node.operation is not None:  # A native operation, not an MLX primitive.
            results = self._call_operation(node, node.operation, inputs)
        elif node.name in RULES:  # An MLX primitive with its own lowering, such as a reshape.
            result = RULES[node.name](self._schedule, node, *inputs)
            results = result if isinstance(result, list) else [result]
        elif node.name in FUNCTIONS and not _treats_nans_as_equal(node):
            # An elementwise MLX primitive. The scalar `Equal` has NaN != NaN, so it cannot serve `equal_nan=True`.
            _, _, dtype = outputs[0]
            results = [self._schedule.apply(node.name, dtype, *inputs)]
        else:
            raise CaptureError(f"{node.name} is not supported")
        self._record_results(node, outputs, results)

    def _record_results(self, node: Node, outputs: Sequence[Variable], results: Sequence[Value]) -> None:
        """Bind each output to its value. Raises CaptureError if a shape or type differs from the traced one."""
        for (name, shape, dtype), value in zip(outputs, results, strict=True):
            if (value.shape, value.dtype) != (shape, dtype):
                raise CaptureError(f"{node.name} gives {value.dtype} {value.shape}, not {dtype} {shape}")
            if name in self._new_state_names and not _fills_state_buffer(value):
                # This recurrent state was not updated in place. Keep it in a temporary until `_store_states` runs.
                self._values[name] = self._to_temporary_buffer(value)
            else:
                self._values[name] = value

    def _call_operation(self, node: Node, operation: Operation, values: Sequence[Value]) -> list[View]:
        """Schedule a native operation on the node's input `values`, and return views of its outputs."""
        # An operation that accepts strides needs only the rows (the last axis) of its inputs to be contiguous.
        inputs = [self._schedule.contiguous(value, only_rows=operation.accepts_strides) for value in values]
        outputs = [View.allocate(shape, dtype) for _name, shape, dtype in node.outputs]
        # `in_place` maps an output to the input that it may overwrite. Use that for states that nothing else reads.
        for output_index, input_index in operation.in_place.items():
            input_name, input_shape, input_dtype = node.inputs[input_index]
            _output_name, output_shape, output_dtype = node.outputs[output_index]
            if input_name in self._overwritable_states and (input_shape, input_dtype) == (output_shape, output_dtype):
                outputs[output_index] = inputs[input_index]
        self.calls.append(Call(operation, inputs, outputs, node.cache_index))  # The index names a KV cache to advance.
        return outputs


def _drop_unused_nodes(nodes: Sequence[Node], results: Sequence[Variable]) -> tuple[list[Node], Counter[str]]:
    """Return the nodes that have side effects or contribute to `results`, and each array's number of uses by name."""
    kept = []
    use_counts = Counter(_list_names(results))
    for node in reversed(nodes):
        advances_kv_cache = node.cache_index is not None
        is_collective = node.operation is not None and node.operation.is_collective
        # The walk is backward, so every use of this node's outputs has already been counted.
        is_output_used = any(name in use_counts for name, _shape, _dtype in node.outputs)
        if advances_kv_cache or is_collective or is_output_used:
            kept.append(node)
            use_counts.update(_list_names(node.inputs))
    return kept[::-1], use_counts


def _group_projections(nodes: Sequence[Node]) -> dict[tuple[Variable, ...], list[Node]]:
    projections_by_inputs: defaultdict[tuple[Variable, ...], list[Node]] = defaultdict(list)
    for node in nodes:
        if isinstance(node.operation, Projection):
            projections_by_inputs[tuple(node.inputs)].append(node)
    return projections_by_inputs


def _list_names(variables: Sequence[Variable]) -> list[str]:
    return [name for name, _shape, _dtype in variables]


def _fills_state_buffer(value: Value) -> bool:
    """Return whether a value occupies the whole buffer of a recurrent state. Only such buffers have a `state_index`."""
    return isinstance(value, View) and value.buffer.state_index is not None and value.fills_buffer


def _treats_nans_as_equal(node: Node) -> bool:
    return node.name == "Equal" and any(node.arguments)
