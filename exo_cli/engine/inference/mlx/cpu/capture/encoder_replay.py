"""Run an embedding or vision encoder on the CPU kernels, and replay it as native programs.

An encoder's matrices are small and its batches large, so MLX's single-threaded elementwise operations would take as
long as the matmuls. The largest unit that can be captured is: a text encoder's whole pass, or else each layer, because
the code around the layers may read array values. If a layer cannot be captured, such as one whose attention takes
sequence lengths, its parts are tried. Activations stay float32.
"""

from collections.abc import Hashable, Iterator, Sequence
from functools import partial
from typing import Any

import mlx.core as mx
import mlx.nn
from mlx.utils import tree_flatten, tree_map

from exo_cli.engine.core.lib.numerics import RELATIVE_RMS, Tolerance
from exo_cli.engine.inference import patches
from exo_cli.engine.inference.fallbacks import log_note
from exo_cli.engine.inference.mlx.caches.kv_cache import PromptCache
from exo_cli.engine.inference.mlx.cpu import ops
from exo_cli.engine.inference.mlx.cpu.capture.tracing import pause_gc, trace
from exo_cli.engine.inference.mlx.cpu.layers.linear import install_matmul_kernels
from exo_cli.engine.inference.mlx.kernels import (
    Arena,
    CaptureError,
    GraphProgram,
    RowOperation,
    apply,
    attention,
    compile_layer_norm,
    converts_float16,
    encoder_attention,
    numpy_view,
)
from exo_cli.engine.inference.mlx.self_checks import compare_arrays, describe_exception
from exo_cli.engine.system.graph_options import read_graph_options

nn: Any = mlx.nn  # mlx.nn has no type annotations.
_MAX_OPERATIONS = 1 << 15
"""Of all the programs that are kept. A layer has about 15."""
_MIN_FIRST_CALL_ELEMENTS = 1 << 15
"""A capture takes longer than it saves on a smaller input, unless that shape comes again."""
_CHECK_TOLERANCE, _CHECK_ELEMENTS = Tolerance(RELATIVE_RMS, 1e-4), 1 << 14


class EncoderReplayer:
    """Keeps the programs of one encoder. The first program of each class of module is checked against its own code."""

    def __init__(self) -> None:
        self._arena = Arena()
        self._programs: dict[Hashable, GraphProgram | None] = {}
        """An LRU cache by module and arguments. None records a call that has been made once, without a capture."""
        self._matches_model: dict[type, bool] = {}
        self._is_enabled = converts_float16() and read_graph_options().captures
        self._runs_own_code = False  # While a unit that can be captured does, its parts need no programs.

    def install(self, model: Any, threads: int) -> None:
        """Switch a model's modules to the kernels, and make its layers replay programs. It must be evaluated."""
        install_matmul_kernels(model, threads, precompile=False)
        for module in model.modules():
            if type(module) is nn.LayerNorm and "weight" in module:
                patches.override_method(module, "__call__", _layer_norm)
        for layer in _find_layers(model):
            parts = [part for part in layer.values() if isinstance(part, nn.Module) and len(part.modules()) > 1]
            for module in (layer, *parts):
                module.cpu_replayer = self
                patches.override_method(module, "__call__", _replay_module)

    def release(self) -> None:
        """Free the programs and the memory of their activations."""
        self._programs.clear()
        self._arena = Arena()

    def call(self, module: Any, method: patches.Method, arguments: tuple[Any, dict[str, Any]], n_elements: int) -> Any:
        """Return the result of a module's `method`, from a program if there is one or a capture pays.

        `n_elements` is the size of the activations that enter it.
        """
        args, kwargs = arguments
        if self._runs_own_code or not self._is_enabled or self._matches_model.get(type(module)) is False:
            return method(*args, **kwargs)
        leaves = dict[str, Any](tree_flatten(arguments))
        arrays = [leaf for leaf in leaves.values() if isinstance(leaf, mx.array)]
        key = id(module), *((name, _describe(leaf)) for name, leaf in leaves.items())
        is_worth_capturing = key in self._programs or n_elements >= _MIN_FIRST_CALL_ELEMENTS
        if program := self._programs.pop(key, None):
            self._programs[key] = program
            return _run_program(program, arrays)
        self._runs_own_code = True
        try:
            if not is_worth_capturing:
                self._remember(key, None)
                return method(*args, **kwargs)
            program = self._capture(type(module), method, arguments, arrays)
        finally:
            self._runs_own_code = False
        if program is None:
            return method(*args, **kwargs)
        self._remember(key, program)
        return _run_program(program, arrays)

    def _remember(self, key: Hashable, program: GraphProgram | None) -> None:
        """Add an entry to the cache, and evict the oldest ones that exceed its size."""
        self._programs[key] = program
        while sum(len(each.calls) if each else 1 for each in self._programs.values()) > _MAX_OPERATIONS:
            del self._programs[next(iter(self._programs))]

    def _capture(
        self, kind: type, method: patches.Method, arguments: tuple[Any, dict[str, Any]], arrays: Sequence[mx.array]
    ) -> GraphProgram | None:
        """Build the program of a call. If that fails, log why, and leave all modules of this kind to their own code."""
        args, kwargs = arguments
        earlier_memory = self._arena.memory
        try:
            with pause_gc():
                program = GraphProgram(trace(partial(_forward, method, arguments), arrays, caches=[]), self._arena)
            if kind not in self._matches_model:
                _check_output(_run_program(program, arrays), expected=method(*args, **kwargs))
        except Exception as error:  # Models fail in any way on arrays without values.
            log_note(f"{kind.__name__} is not captured as a whole", describe_exception(error))
            self._matches_model[kind] = False
            return None
        self._matches_model[kind] = True
        if self._arena.memory is not earlier_memory:  # The earlier programs would keep the outgrown memory alive.
            self._programs.clear()
        return program


def _find_layers(model: Any) -> Iterator[Any]:
    """Yield the transformer layers: the modules that are in a list and have several matrices."""
    for module in model.modules():
        for layer in (item for value in module.values() if isinstance(value, list) for item in value):
            parts = layer.modules() if isinstance(layer, nn.Module) else []
            if sum(hasattr(part, "cpu_matmul") for part in parts) > 1:
                yield layer


def _is_traceable(argument: object) -> bool:
    """Return whether a layer's program can take an argument. It may read the values of integers, such as lengths."""
    if isinstance(argument, mx.array):
        return argument.size > 0 and argument.dtype in (mx.float32, mx.bool_)
    return argument is None or isinstance(argument, int | float | str)


def _describe(argument: Any) -> Hashable:
    return (argument.shape, argument.dtype) if isinstance(argument, mx.array) else (argument,)


def _run_program(program: GraphProgram, arrays: Sequence[mx.array]) -> mx.array:
    mx.eval(arrays)  # An error during NumPy's implicit evaluation would abort the process.
    kv_offset = 0  # Every program takes one.
    return program.run([*map(numpy_view, arrays), kv_offset], leaves=[], recurrent=[], states=None)


def _check_output(actual: mx.array, expected: mx.array) -> None:
    """Raise CaptureError unless a program's output matches the model's, in a sample of all its rows and columns."""
    step = expected.size // _CHECK_ELEMENTS | 1  # An odd step does not stay in the same few columns.
    comparison = compare_arrays(actual.flatten()[::step], expected.flatten()[::step], _CHECK_TOLERANCE)
    if comparison.reason is not None:
        raise CaptureError(f"a program differs from the model: {comparison.reason}")


def _forward(method: patches.Method, arguments: Any, arrays: Sequence[Any], _caches: PromptCache) -> mx.array:
    """Call `method` during a trace, with `arrays` in place of those in its `arguments`."""
    remaining = iter(arrays)
    args, kwargs = tree_map(lambda leaf: next(remaining) if isinstance(leaf, mx.array) else leaf, arguments)
    with patches.replace_temporarily(mx.fast, "scaled_dot_product_attention", _record_attention):
        out = method(*args, **kwargs)
    if not isinstance(out, mx.array):
        raise CaptureError("it returns more than an array")
    return out


def _record_attention(
    queries: mx.array, keys: mx.array, values: mx.array, *, scale: float, mask: Any = None, sinks: Any = None
) -> mx.array:
    if sinks is not None or isinstance(mask, str):
        return attention(queries, keys, values, scale=scale, mask=mask, sinks=sinks)
    bias = None if mask is None else ops.to_additive_mask(mask, queries.shape[2], keys.shape[2])
    return encoder_attention(queries, keys, values, scale=scale, bias=bias)


def _replay_module(self: Any, inner: patches.Method, *args: Any, **kwargs: Any) -> Any:
    leaves = dict[str, Any](tree_flatten((args, kwargs))).values()
    if not all(map(_is_traceable, leaves)):
        return inner(*args, **kwargs)
    n_elements = sum(leaf.size for leaf in leaves if isinstance(leaf, mx.array))
    return self.cpu_replayer.call(self, inner, (args, kwargs), n_elements)


def _layer_norm(self: Any, _inner: patches.Method, x: mx.array) -> mx.array:
    bias = self.bias if "bias" in self else mx.zeros_like(self.weight)
    inputs = [array.astype(mx.float32) for array in (x, self.weight, bias)]
    operation = RowOperation(f"LayerNorm eps={self.eps:g}", compile_layer_norm(self.eps))
    return apply(operation, inputs, [(x.shape, mx.float32)])[0]
