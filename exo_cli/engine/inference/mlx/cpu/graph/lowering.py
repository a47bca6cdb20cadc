"""Turn a traced graph into a schedule of native operations."""

from collections import Counter, defaultdict
from collections.abc import Sequence

from exo_cli.engine.inference.mlx.cpu.graph.matmuls import Projection, project
from exo_cli.engine.inference.mlx.cpu.graph.primitives import RULES
from exo_cli.engine.inference.mlx.cpu.graph.scalar_functions import DTYPES, FLOAT_TYPES, FUNCTIONS
from exo_cli.engine.inference.mlx.cpu.graph.schedule import Call, Schedule
from exo_cli.engine.inference.mlx.cpu.graph.tracing import Graph, Node, Variable
from exo_cli.engine.inference.mlx.cpu.graph.views import Value, View
from exo_cli.engine.inference.mlx.cpu.runtime.operation import CaptureError, Operation


class Lowering:
    """The `calls` that compute a graph's `output` from its `inputs`, and update the recurrent states."""

    def __init__(self, graph: Graph) -> None:
        """Schedule every node that matters, then the stores of the new recurrent states.

        Raises CaptureError if the graph has an unsupported primitive or type.
        """
        self._graph = graph
        self._schedule = Schedule()
        self.calls = self._schedule.calls
        self.inputs = [View.allocate(shape, dtype) for _, shape, dtype in graph.inputs]
        self._values: dict[str, Value] = {
            name: view for (name, *_), view in zip(graph.inputs, self.inputs, strict=True)
        }
        self._projections_by_inputs: defaultdict[tuple[Variable, ...], list[Node]] = defaultdict(list)
        self._overwritable_states: set[str] = set()
        self._new_state_names = {name for name, _, _ in filter(None, graph.new_states)}
        results = [graph.output, *filter(None, graph.new_states)]
        self._use_counts = Counter(name for name, _, _ in results)  # `_drop_unused` adds the uses by nodes.

        nodes = self._drop_unused(graph.nodes)
        self._group_projections(nodes)
        states = self._allocate_states()
        for node in nodes:
            name, _, _ = node.outputs[0]
            if name not in self._values:  # A projection may have been lowered with another of the same input.
                self._lower(node)
        self.output = self._to_own_temporary(self._get_value(graph.output))
        self._store_states(states)

    def _allocate_states(self) -> list[View | None]:
        """Return a view for each recurrent state, or None for an absent one. It holds its old value, then its new."""
        states: list[View | None] = []
        for index, new in enumerate(self._graph.new_states):
            if new is None:
                states.append(None)
            else:
                _, shape, dtype = new
                states.append(View.allocate(shape, dtype, state_index=index))
        for old, view in zip(self._graph.old_states, states, strict=True):
            if old and view:
                name, _, _ = old
                self._values[name] = view
                if self._use_counts[name] == 1:  # Its only reader may update it in place.
                    self._overwritable_states.add(name)
        return states

    def _store_states(self, states: Sequence[View | None]) -> None:
        """Copy each new state to its view, unless it was computed there."""
        new_states = self._graph.new_states
        stores = [(self._get_value(new), view) for new, view in zip(new_states, states, strict=True) if new and view]
        # Move all sources to temporaries first, since a store could overwrite a state that another source reads.
        safe_stores = [(self._to_own_temporary(source), target) for source, target in stores if source != target]
        for source, target in safe_stores:
            self._schedule.store(source, target)

    def _drop_unused(self, nodes: Sequence[Node]) -> list[Node]:
        """Return the nodes that have side effects or feed a result, and add their inputs to `_use_counts`."""
        kept = []
        for node in reversed(nodes):
            has_effects = node.cache_index is not None or (node.operation and node.operation.is_collective)
            # The walk is backward, so every use of this node's outputs has already been counted.
            is_output_used = any(name in self._use_counts for name, _, _ in node.outputs)
            if has_effects or is_output_used:
                kept.append(node)
                self._use_counts.update([name for name, _, _ in node.inputs])
        return kept[::-1]

    def _group_projections(self, nodes: Sequence[Node]) -> None:
        for node in nodes:
            if isinstance(node.operation, Projection):
                self._projections_by_inputs[tuple(node.inputs)].append(node)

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

    def _to_own_temporary(self, value: Value) -> View:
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
        elif node.operation is not None:  # One of exo's own operations, not an MLX primitive.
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
            # A new state that was not computed in a state's buffer waits in a temporary for `_store_states`.
            is_in_place = isinstance(value, View) and value.buffer.state_index is not None and value.fills_buffer
            needs_temporary = name in self._new_state_names and not is_in_place
            self._values[name] = self._to_own_temporary(value) if needs_temporary else value

    def _call_operation(self, node: Node, operation: Operation, values: Sequence[Value]) -> list[View]:
        """Schedule a native operation. It updates a recurrent state in place if nothing else reads the old one."""
        inputs = [self._schedule.contiguous(value, only_rows=operation.accepts_strides) for value in values]
        outputs = [View.allocate(shape, dtype) for _, shape, dtype in node.outputs]
        for output_index, input_index in operation.in_place.items():
            name, input_shape, input_dtype = node.inputs[input_index]
            _, output_shape, output_dtype = node.outputs[output_index]
            if name in self._overwritable_states and (input_shape, input_dtype) == (output_shape, output_dtype):
                outputs[output_index] = inputs[input_index]
        self.calls.append(Call(operation, inputs, outputs, node.cache_index))
        return outputs


def _treats_nans_as_equal(node: Node) -> bool:
    return node.name == "Equal" and any(node.arguments)
